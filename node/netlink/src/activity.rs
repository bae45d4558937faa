//! A cheap question for a thread that polls: has anything happened? It parses nothing, and its cost does not grow with the host.

use std::io;

use libc::NETLINK_ROUTE;
use netlink_sys::Socket;

use super::nftables::{self, content};
use super::{NetlinkError, raw};

/// Links, traffic control, addresses, routes, routing rules, and the sysctls `forwarding` and `rp_filter`.
const GROUPS: [u32; 10] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_TC,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];
/// Limit of notifications that one call discards. The socket's buffer holds fewer.
const DISCARDED_MAX: usize = 1_024;

/// Notices changes of the network configuration in the namespace of the thread that has opened it.
#[derive(Debug)]
pub struct HostActivity {
    notifications: Socket,
    /// The generation of the ruleset is polled. With a listener for nftables, each commit of any program would allocate a
    /// notification for each of its rules and set elements.
    ruleset: Option<Socket>,
    generation: Option<u32>,
}

impl HostActivity {
    /// Subscribes to the kernel's notifications.
    ///
    /// # Errors
    /// No netlink socket.
    pub fn open() -> Result<Self, NetlinkError> {
        let subscribe = || -> io::Result<Socket> {
            let socket = raw::open(NETLINK_ROUTE)?;
            socket.set_nonblocking(true)?;
            for group in GROUPS {
                socket.add_membership(group)?;
            }
            Ok(socket)
        };
        let failed = |error| NetlinkError::other("open a netlink socket for events", error);
        let mut activity = Self {
            notifications: subscribe().map_err(failed)?,
            ruleset: None,
            generation: None,
        };
        activity.has_changed();
        Ok(activity)
    }

    /// Returns whether any program, also this one, has changed something since the last call.
    pub fn has_changed(&mut self) -> bool {
        // The kernel reports lost notifications as an error.
        let has_one = |_: &usize| {
            let received = self.notifications.recv(&mut [0], 0);
            !received.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        let notifications = (0..DISCARDED_MAX).take_while(has_one).count();
        let generation = self.generation_now();
        std::mem::replace(&mut self.generation, generation) != generation || notifications > 0
    }

    fn generation_now(&mut self) -> Option<u32> {
        // After an error, the socket may hold a late answer.
        let socket = self.ruleset.take().or_else(|| nftables::open().ok())?;
        let generation = content::generation_by(&socket).ok()?;
        self.ruleset = Some(socket);
        Some(generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{in_own_namespace, nft};
    use crate::{connect, set_link, write_sysctl};

    #[test]
    fn a_sysctl_a_commit_and_a_link_are_each_noticed() {
        in_own_namespace(async {
            let mut activity = HostActivity::open().unwrap();
            assert!(!activity.has_changed());
            for value in ["1", "2"] {
                write_sysctl("net/ipv4/conf/lo/rp_filter", value).unwrap();
            }
            assert!(activity.has_changed() && !activity.has_changed());
            nft("add table inet other");
            assert!(activity.has_changed() && !activity.has_changed());
            set_link(&connect().unwrap(), 1, 1_500, false)
                .await
                .unwrap();
            assert!(activity.has_changed());
        });
    }
}

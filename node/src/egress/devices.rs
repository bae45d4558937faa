//! Follows the addresses of network devices that policies name on this gateway.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rtnetlink::Handle;
use tracing::warn;

use crate::base::ticks;
use crate::egress::EgressFeature;
use crate::netlink::{self, NetlinkError};

/// Interval at which the devices are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Follows them. Does not end.
pub(super) async fn follow(egress: Arc<EgressFeature>, netlink: Handle) {
    let mut duties = egress.duty.subscribe();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut told = false;
    loop {
        tokio::select! {
            () = looks.tick() => {}
            Ok(()) = duties.changed() => {}
        }
        let mut is_news = false;
        for device in egress.devices() {
            match first_addresses(&netlink, &device).await {
                Ok(found) => {
                    is_news |= egress.set_device(&device, found);
                    told = false;
                }
                // Its last known addresses stay in use.
                Err(error) if !std::mem::replace(&mut told, true) => {
                    warn!(%error, device, "cannot look up the addresses of an egress gateway's device; retrying");
                }
                Err(_) => {}
            }
        }
        if is_news {
            // The task that follows the records retries what fails.
            tokio::task::block_in_place(|| egress.node.reconciler.round());
        }
    }
}

/// Returns the first address of each family that a device has; none if there is no such device.
async fn first_addresses(netlink: &Handle, device: &str) -> Result<Vec<IpAddr>, NetlinkError> {
    let Some(link) = netlink::link_by_name(netlink, device).await? else {
        return Ok(Vec::new());
    };
    let found = netlink::addresses(netlink, link.index).await?;
    let first = |is_v4: bool| found.iter().copied().find(|ip| ip.is_ipv4() == is_v4);
    Ok([first(true), first(false)].into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    #[test]
    fn a_device_gives_its_first_address_of_each_family() {
        in_own_namespace(async {
            let ip = |line: &str| {
                let mut ip = std::process::Command::new("ip");
                assert!(
                    ip.args(line.split(' ')).status().unwrap().success(),
                    "{line}"
                );
            };
            ip("link add out type bridge");
            ip("link set out up");
            for address in ["198.51.100.7/24", "198.51.100.8/24", "2001:db8::7/64"] {
                ip(&format!("address add {address} dev out"));
            }
            let netlink = netlink::connect().unwrap();
            let found = first_addresses(&netlink, "out").await.unwrap();
            let expected = ["198.51.100.7", "2001:db8::7"].map(|ip| ip.parse::<IpAddr>().unwrap());
            assert_eq!(found, expected);
            let none = first_addresses(&netlink, "eth9").await.unwrap();
            assert!(none.is_empty());
        });
    }
}

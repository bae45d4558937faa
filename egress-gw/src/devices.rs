//! Polls the addresses of the network devices that policies name on this gateway.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_netlink::{self as netlink, NetlinkError};
use clustermesh_process::step::{Purpose, Step};
use rtnetlink::Handle;

use crate::{Gateway, every, pace};

const POLL_EVERY: Duration = Duration::from_secs(1);

/// Does not end.
pub async fn run(gateway: &Gateway, netlink: &Handle) {
    let mut duties = gateway.duty.clone();
    let mut polls = every(POLL_EVERY);
    let step = Step::new(
        Purpose::Task,
        "cannot look up the addresses of an egress gateway's device",
    );
    loop {
        tokio::select! {
            _ = polls.tick() => {}
            Ok(()) = duties.changed() => {}
        }
        let (mut found, mut failed) = (BTreeMap::new(), None);
        let devices = gateway.agent.state().devices;
        pace(
            &mut polls,
            gateway.is_gateway() != Some(false) || !devices.is_empty(),
        );
        for device in devices {
            match first_addresses(netlink, &device).await {
                Ok(addresses) => drop(found.insert(device, addresses)),
                // Its last known addresses stay in use.
                Err(error) => failed = Some((device, error)),
            }
        }
        gateway.agent.set_devices(found);
        match failed {
            Some((device, error)) => step.fail(format_args!("{device}: {error}")),
            None => step.clear(),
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
    use crate::test_support::ip;
    use clustermesh_netlink::test_support::in_own_namespace;

    #[test]
    fn a_device_gives_its_first_address_of_each_family() {
        in_own_namespace(async {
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

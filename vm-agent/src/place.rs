//! By which address other nodes know this machine. The server takes only one under which it sees the machine, one for the tunnel, or
//! one of the networks that its operator names.

use std::net::IpAddr;

use clustermesh_api::address::parse_cidr;
use clustermesh_node::agent;
use clustermesh_node::base::config::Config;
use clustermesh_node::kernel::host::{Underlay, device_with, is_behind_nat, own_addresses};
use clustermesh_node::netlink;
use clustermesh_rpc::v1::EnrolResponse;

use crate::settings::{self, Place};

/// The setting that makes the server accept one of the machine's addresses.
#[derive(Debug, PartialEq, Eq)]
enum Way {
    /// Nothing: it takes the one that the agent finds.
    Plain,
    /// The agent has to look at the device that has this one.
    DeviceWith(IpAddr),
    /// One that is valid in the tunnel only: the machine's own ones say nothing to others.
    Tunnel,
}

fn is_same_network(one: IpAddr, other: IpAddr) -> bool {
    matches!((one, other), (IpAddr::V6(one), IpAddr::V6(other)) if one.to_bits() >> 64 == other.to_bits() >> 64)
}

/// `own` are all addresses of the machine, `found` those that the agent would name. `is_named`: one of these is in a network that the
/// operator has named.
fn way(seen: &str, own: &[IpAddr], found: &[IpAddr], is_named: bool) -> Way {
    let seen_ip = seen.parse::<IpAddr>().map(|ip| ip.to_canonical());
    match seen_ip {
        _ if is_named => Way::Plain,
        _ if is_behind_nat(seen, own) => Way::Tunnel,
        // Something on this machine passes its connections on.
        Ok(seen) if seen.is_loopback() => Way::Tunnel,
        // The agent names the lasting address beside today's.
        Ok(seen) if found.iter().any(|found| is_same_network(*found, seen)) => Way::Plain,
        Ok(seen) if own.contains(&seen) && !found.contains(&seen) => Way::DeviceWith(seen),
        _ => Way::Plain,
    }
}

/// Looks for the machine's place. `config` is what it would have without one. Also says whether others reach it only if encryption is
/// on.
///
/// # Errors
/// The machine has no way to other nodes.
pub async fn find(
    member: &EnrolResponse,
    config: &Config,
    is_roaming: bool,
) -> anyhow::Result<(Place, bool)> {
    let handle = netlink::connect()?;
    let underlay = Underlay::find(&handle, config, &[]).await?;
    let is_named = member
        .machine_networks
        .iter()
        .filter_map(|network| parse_cidr(network).ok())
        .any(|network| underlay.addresses.iter().any(|ip| network.contains(*ip)));
    // The nodes behind an entry point may have no route to this machine, whatever address the server sees.
    let way = if member.by_entry_point && !is_named {
        Way::Tunnel
    } else {
        way(
            &member.seen_address,
            &own_addresses(),
            &underlay.addresses,
            is_named,
        )
    };
    let roams = is_roaming && config.encryption.is_on();
    if let (Way::DeviceWith(seen), false) = (&way, roams) {
        let place = Place {
            device: device_with(*seen),
            ..Place::default()
        };
        let config = agent::parse_config(&settings::text(member, &place)?)?;
        // The kernel programs cannot work on every device.
        let found = Underlay::find(&handle, &config, &[]).await;
        if found.is_ok_and(|found| found.addresses.contains(seen)) {
            return Ok((place, is_roaming));
        }
    }
    let is_hidden = way != Way::Plain;
    // It needs a way out over IPv4. A machine without one keeps its own address.
    let has_tunnel = roams || (is_hidden && underlay.of_family(true).is_some());
    let place = Place {
        tunnel_address: has_tunnel.then(|| settings::tunnel_address(&member.certificate)),
        device: None,
    };
    Ok((place, is_hidden || is_roaming))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_known_by_what_the_server_sees() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let found = [ip("192.0.2.7"), ip("2001:db8::7")];
        let own = [
            &found[..],
            &[ip("127.0.0.1"), ip("198.51.100.7"), ip("2001:db8::1:2:3:4")],
        ]
        .concat();
        for (seen, expected) in [
            ("192.0.2.7", Way::Plain),
            ("::ffff:192.0.2.7", Way::Plain),
            ("2001:db8::7", Way::Plain),
            ("2001:db8::1:2:3:4", Way::Plain),
            ("198.51.100.7", Way::DeviceWith(ip("198.51.100.7"))),
            ("203.0.113.9", Way::Tunnel),
            ("127.0.0.1", Way::Tunnel),
            ("", Way::Plain),
        ] {
            assert_eq!(way(seen, &own, &found, false), expected, "{seen}");
            assert_eq!(way(seen, &own, &found, true), Way::Plain, "{seen}");
        }
    }
}

//! The addresses by which others reach a machine: which of those that it names its record may have.
//!
//! Whatever pods send to an address of the record goes to the machine, so it must not name somebody else's.

use std::net::IpAddr;

use clustermesh_api::address::parse_address;
use clustermesh_api::limits::MAX_OTHER_ADDRESSES_PER_NODE;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_rpc::v1::Hello;

use super::ClaimError;
use crate::draft::Draft;
use crate::holders::clear_endpoints;
use crate::keys;
use crate::members::{guard_machine, member};
use crate::reader::Reader;
use crate::sessions::{is_connected, is_stale};
use crate::settings::ClusterSettings;

/// Whether no other machine can be there.
pub(super) fn is_unusable(address: IpAddr) -> bool {
    address.is_loopback() || address.is_unspecified() || address.is_multicast()
}

/// Whether no network but the tunnel knows the address: a machine has chosen it from a range that nobody uses (240.0.0.0/4 without
/// the broadcast address).
pub(super) fn is_for_tunnels_only(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if (240..255).contains(&v4.octets()[0]))
}

/// Whether a machine that is seen at one address may name the other. Machines often connect from an IPv6 address that they change every
/// day, and keep another one in the same /64.
fn is_same_machine(seen: IpAddr, named: IpAddr) -> bool {
    match (seen, named) {
        (IpAddr::V6(seen), IpAddr::V6(named)) => seen.to_bits() >> 64 == named.to_bits() >> 64,
        _ => seen == named,
    }
}

/// The addresses for the node's record, out of those that its Hello names. `seen` is where its session comes from.
///
/// An operator has issued the certificates of nodes, which are believed. A machine that joined by a token may name only:
/// * the address under which the server sees it, or one for its tunnel,
/// * one of the networks that the operator has named,
/// * what its record has already: that was one of these before, or an older release has taken it.
///
/// # Errors
/// An address cannot be a machine's or is another node's, or the machine may name none of them.
pub(super) fn accepted(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    hello: &Hello,
    named: Vec<IpAddr>,
    seen: Option<IpAddr>,
) -> Result<Vec<IpAddr>, ClaimError> {
    let node = &hello.node;
    check_underlay(reader, settings, node, &named)?;
    if member(reader, node).is_none() {
        return Ok(named);
    }
    let seen = seen.map(|seen| seen.to_canonical());
    let record = reader.get(&keys::node(&settings.name, node));
    let record = record.and_then(|kv| Node::decode(&kv.value).ok());
    let is_held = |address: IpAddr| {
        record.as_ref().is_some_and(|record| {
            record
                .addresses_of(&AddressType::InternalIP)
                .any(|held| held == address)
        })
    };
    let may_name = |address: IpAddr| {
        seen.is_some_and(|seen| is_same_machine(seen, address))
            || (!hello.device_address.is_empty() && is_for_tunnels_only(address))
            || settings.is_machines(address)
            || is_held(address)
    };
    let (taken, left): (Vec<IpAddr>, Vec<IpAddr>) =
        named.into_iter().partition(|address| may_name(*address));
    match left.first() {
        Some(address) if taken.is_empty() => Err(ClaimError::UnderlayUnseen {
            node: node.clone(),
            address: *address,
            seen: seen.map_or_else(|| "nowhere".to_owned(), |seen| seen.to_string()),
        }),
        // Often the one of the other family.
        _ => Ok(taken),
    }
}

/// The nodes whose address the network has given to `node`, as after autoscaling. Their sessions have expired, and the server sees the
/// new one come from that address. A VM replaces nobody, because it may be behind a node's NAT, and it has an expiry of its own.
pub(super) fn predecessors(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    named: &[IpAddr],
    seen: Option<IpAddr>,
) -> Vec<String> {
    let seen = seen.map(|seen| seen.to_canonical());
    let seen = seen.filter(|seen| named.contains(seen) && member(reader, node).is_none());
    let mut found = seen.map_or_else(Vec::new, |seen| holders(reader, settings, seen));
    found.retain(|of| of != node && member(reader, of).is_none() && is_stale(reader, of));
    found
}

/// Takes the addresses that a node names from machines, and returns those for its record. Such a machine stays a member and keeps its
/// pod CIDRs, so it can return at another address.
///
/// A connected machine yields only if the server sees the node at its address. Else one node could cut off every machine. The node then
/// does without that address, if it has another one.
pub(super) fn take_from_machines(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    named: Vec<IpAddr>,
    seen: Option<IpAddr>,
) -> Vec<IpAddr> {
    if member(draft, node).is_some() {
        return named;
    }
    let seen = seen.map(|seen| seen.to_canonical());
    // Otherwise one node could remove the record of every absent machine, Hello after Hello.
    let is_new = draft.get(&keys::node(&settings.name, node)).is_none();
    for &address in &named {
        for holder in holders(draft, settings, address) {
            if member(draft, &holder).is_some()
                && (seen == Some(address) || (is_new && !is_connected(draft, &holder)))
            {
                guard_machine(draft, &holder);
                draft.guard(keys::session(&holder));
                clear_endpoints(draft, &holder, usize::MAX);
                draft.delete(keys::node(&settings.name, &holder));
            }
        }
    }
    let mut left = named.clone();
    left.retain(|address| {
        let holders = holders(draft, settings, *address);
        holders.is_empty() || holders.iter().any(|holder| member(draft, holder).is_none())
    });
    if left.is_empty() { named } else { left }
}

/// The nodes whose records have an underlay address. Only writes that bypass the sessions make them several.
fn holders(reader: &dyn Reader, settings: &ClusterSettings, address: IpAddr) -> Vec<String> {
    let has = |name: &String| {
        let record = reader.get(&keys::node(&settings.name, name));
        let record = record.and_then(|kv| Node::decode(&kv.value).ok());
        record.is_some_and(|of| {
            of.addresses_of(&AddressType::InternalIP)
                .any(|held| held == address)
        })
    };
    let named = reader.nodes_at(&settings.name, address);
    named.into_iter().filter(has).collect()
}

/// The further addresses for a node's record. Those that could not be its underlay addresses are left out.
pub(super) fn others(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    hello: &Hello,
    named: &[String],
    underlay: &[IpAddr],
) -> Vec<IpAddr> {
    let named = named.iter().take(MAX_OTHER_ADDRESSES_PER_NODE);
    named
        .filter_map(|text| Some(parse_address(text).ok()?.to_canonical()))
        .filter(|ip| !underlay.contains(ip))
        .filter(|ip| check_underlay(reader, settings, &hello.node, &[*ip]).is_ok())
        .collect()
}

fn check_underlay(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    underlay: &[IpAddr],
) -> Result<(), ClaimError> {
    for &address in underlay {
        if is_unusable(address) {
            return Err(ClaimError::UnusableUnderlay {
                node: node.to_owned(),
                address,
            });
        }
        let ranges = settings.pod_cidrs.iter().chain(&settings.service_cidrs);
        if let Some(range) = ranges.copied().find(|range| range.contains(address)) {
            return Err(ClaimError::UnderlayInRange {
                node: node.to_owned(),
                address,
                range,
            });
        }
    }
    for &address in underlay {
        // A node keeps what its record has, or a duplicate of that record would lock it out.
        let holders = holders(reader, settings, address);
        if let Some(holder) = holders.first()
            && !holders.iter().any(|of| of == node)
        {
            return Err(ClaimError::UnderlayTaken {
                node: node.to_owned(),
                address,
                holder: holder.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clustermesh_api::records::SessionState;
    use clustermesh_rpc::v1::refused::Reason;

    use super::*;
    use crate::claims::{plan_hello_from, plan_session};
    use crate::enrolment::{Redemption, TokenRecord, plan_create_token, plan_redeem};
    use crate::test_support::{Lab, commit, hello};

    /// Addresses of the machine's own network, of the load balancer before the servers, and of somebody else.
    const OWN: &str = "192.0.2.7";
    const OWN_V6: &str = "2001:db8::7";
    /// One that the machine changes every day.
    const OWN_V6_TODAY: &str = "2001:db8::1:2:3:4";
    const BALANCER: &str = "203.0.113.1";
    const OTHERS: &str = "198.51.100.9";

    /// A cluster with the machine `db-1`, which has joined by a token.
    fn lab() -> Lab {
        let mut lab = Lab::new();
        let token = TokenRecord {
            service_account: None,
            secret_sha256: "5ec1".to_owned(),
            cluster: lab.settings.name.clone(),
            namespace: "shop".to_owned(),
            labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
            expires_unix_ms: i64::MAX,
            uses: 1,
            uses_left: 1,
            group: None,
            made_by: String::new(),
            forget_after_seconds: 0,
        };
        let plan = plan_create_token(&lab.reader, "t1", &token, lab.now_unix_ms).unwrap();
        commit(&mut lab.reader, plan);
        let asked = Redemption {
            cluster: lab.settings.name.clone(),
            token: "t1".to_owned(),
            secret_sha256: "5ec1".to_owned(),
            node: "db-1".to_owned(),
            key_sha256: "k1".to_owned(),
            certificate_expires_unix_ms: i64::MAX,
        };
        let plan = plan_redeem(&lab.reader, &lab.settings, &asked, lab.now_unix_ms).unwrap();
        commit(&mut lab.reader, plan);
        lab
    }

    /// Returns the record's addresses after a Hello that names these, and whether the machine is behind a NAT.
    fn says(lab: &mut Lab, named: &[&str], seen: &str) -> Result<(Vec<String>, bool), ClaimError> {
        let mut asks = hello("db-1", OWN);
        asks.underlay_addresses = named.iter().map(|text| (*text).to_owned()).collect();
        asks.local_addresses = [OWN, OWN_V6, OWN_V6_TODAY].map(str::to_owned).to_vec();
        if named.iter().any(|text| text.starts_with("240.")) {
            asks.device_address = OWN.to_owned();
        }
        let seen = Some(seen.parse().unwrap());
        let plan = plan_hello_from(&lab.reader, &lab.settings, &asks, seen)?;
        commit(&mut lab.reader, plan);
        let kv = lab.reader.get(&keys::node(&lab.settings.name, "db-1"));
        let record = Node::decode(&kv.unwrap().value).unwrap();
        let own = record.addresses_of(&AddressType::InternalIP);
        let own = own.map(|ip| ip.to_string()).collect();
        Ok((own, record.extension.unwrap().behind_nat))
    }

    #[test]
    fn a_machine_draws_traffic_to_its_own_address_only() {
        let mut lab = lab();
        for named in [&[OTHERS][..], &[OWN]] {
            let error = says(&mut lab, named, BALANCER).unwrap_err();
            assert_eq!(error.reason(), Reason::NotOwned, "{error}");
            assert!(error.to_string().contains(BALANCER), "{error}");
        }
        let own = |found: &[&str], behind_nat| -> Result<(Vec<String>, bool), ClaimError> {
            let found = found.iter().map(|text| (*text).to_owned());
            Ok((found.collect(), behind_nat))
        };
        let named = [OWN, OTHERS, OWN_V6];
        assert_eq!(says(&mut lab, &named, OWN), own(&[OWN], false));
        let mapped = format!("::ffff:{OWN}");
        assert_eq!(says(&mut lab, &[OWN], &mapped), own(&[OWN], false));
        // It comes by its other family, and is still there.
        let both = [OWN, OWN_V6];
        assert_eq!(says(&mut lab, &both, OWN_V6), own(&both, false));
        let tunnel = ["240.1.2.3"];
        assert_eq!(says(&mut lab, &tunnel, BALANCER), own(&tunnel, true));
        assert!(says(&mut lab, &[OWN], BALANCER).is_err());
    }

    #[test]
    fn a_node_that_connects_from_the_address_of_a_stale_one_replaces_it() {
        let mut lab = lab();
        lab.node("old", OWN);
        let asks = |lab: &Lab, name: &str, seen: &str| {
            plan_hello_from(
                &lab.reader,
                &lab.settings,
                &hello(name, OWN),
                seen.parse().ok(),
            )
        };
        for state in [SessionState::Connected, SessionState::Stale] {
            assert!(asks(&lab, "new", OWN).is_err());
            let plan = plan_session(&lab.reader, "old", state, "run", 5, 0);
            commit(&mut lab.reader, plan);
        }
        assert!(asks(&lab, "new", OTHERS).is_err() && asks(&lab, "db-1", OWN).is_err());
        lab.node("new", OWN);
        assert!(
            lab.reader
                .get(&keys::node(&lab.settings.name, "old"))
                .is_none()
        );
        assert!(asks(&lab, "old", OWN).is_err());
    }

    #[test]
    fn duplicate_records_lock_no_node_out_and_go_once_they_are_stale() {
        let mut lab = lab();
        lab.node("live", OWN);
        lab.connect("live");
        let cluster = lab.settings.name.clone();
        let key = |name: &str| keys::node(&cluster, name);
        let mut record = Node::decode(&lab.reader.get(&key("live")).unwrap().value).unwrap();
        for name in ["copy-1", "copy-2"] {
            record.name = name.to_owned();
            lab.reader.put(key(name), record.encode());
        }
        lab.node("live", OWN);

        for name in ["copy-1", "copy-2"] {
            lab.connect(name);
            let plan = plan_session(&lab.reader, name, SessionState::Stale, "run", 5, 0);
            commit(&mut lab.reader, plan);
        }
        let asks = hello("new", OWN);
        let refused = plan_hello_from(&lab.reader, &lab.settings, &asks, OWN.parse().ok());
        assert!(
            matches!(refused, Err(ClaimError::UnderlayTaken { holder, .. }) if holder == "live")
        );
        lab.node("live", OWN);
        let left = holders(&lab.reader, &lab.settings, OWN.parse().unwrap());
        assert_eq!(left, ["live"]);
    }

    #[test]
    fn only_a_node_has_further_addresses_on_record_and_none_of_somebody_else() {
        let mut lab = lab();
        for (name, own, expected) in [("db-1", OWN, None), ("n9", BALANCER, Some(OTHERS))] {
            let mut asks = hello(name, own);
            let named = [own, OWN, "127.0.0.1", "no address", OTHERS];
            asks.other_addresses = named.map(str::to_owned).to_vec();
            asks.virtual_addresses.clone_from(&asks.other_addresses);
            let plan = plan_hello_from(&lab.reader, &lab.settings, &asks, own.parse().ok());
            commit(&mut lab.reader, plan.unwrap());
            let kv = lab.reader.get(&keys::node(&lab.settings.name, name));
            let extension = Node::decode(&kv.unwrap().value).unwrap().extension;
            let expected = expected.map(|text| text.parse::<IpAddr>().unwrap());
            let extension = extension.unwrap();
            assert_eq!(extension.other_addresses, Vec::from_iter(expected));
            assert_eq!(extension.virtual_addresses, extension.other_addresses);
        }
    }

    #[test]
    fn labels_by_which_policies_choose_gateways_come_from_the_token() {
        let lab = lab();
        let mut asks = hello("db-1", OWN);
        let zone = "topology.kubernetes.io/zone";
        for (key, value) in [("role", "gateway"), ("app", "gateway"), (zone, "north")] {
            asks.labels.insert(key.to_owned(), value.to_owned());
        }
        let seen = Some(OWN.parse().unwrap());
        let mut reader = lab.reader.clone();
        commit(
            &mut reader,
            plan_hello_from(&lab.reader, &lab.settings, &asks, seen).unwrap(),
        );
        let kv = reader.get(&keys::node(&lab.settings.name, "db-1")).unwrap();
        let record = Node::decode(&kv.value).unwrap();
        assert_eq!(record.labels, [("app".to_owned(), "db".to_owned())].into());
        assert_eq!(record.zone(), Some("north"));
    }

    #[test]
    fn a_machine_keeps_its_lasting_address_while_it_connects_from_one_of_today() {
        let found = says(&mut lab(), &[OWN_V6], OWN_V6_TODAY).unwrap();
        assert_eq!(found, (vec![OWN_V6.to_owned()], false));
        says(&mut lab(), &[OWN_V6], "2001:db8:0:1::7").unwrap_err();
    }

    #[test]
    fn an_operator_names_networks_and_what_an_older_release_took_stays() {
        let mut lab = lab();
        let both = [OWN, OWN_V6];
        let expected: Vec<String> = both.iter().map(|text| (*text).to_owned()).collect();
        let networks = ["192.0.2.0/24", "2001:db8::/64"].iter();
        lab.settings.machine_networks = networks.map(|text| text.parse().unwrap()).collect();
        let found = says(&mut lab, &both, BALANCER).unwrap();
        assert_eq!(found, (expected.clone(), false));
        // The record is now as one of a release that believed everything.
        lab.settings.machine_networks.clear();
        let found = says(&mut lab, &both, BALANCER).unwrap();
        assert_eq!(found, (expected, true));
        assert!(says(&mut lab, &[OTHERS], BALANCER).is_err());
    }
}

//! Endpoints of a machine: address records in its pod CIDRs or pod networks, and their readiness.

use std::net::IpAddr;

use clustermesh_api::limits::{
    MAX_ADDRESSES_PER_ENDPOINT, MAX_EXPORTED_PORTS, MAX_PORTS_PER_ENDPOINT, MAX_PROBLEM_BYTES,
};
use clustermesh_api::manifest::StoredWorkload;
use clustermesh_api::records::{
    AddressType, IpExtension, IpIdentityPair, Node, PortReadiness, Readiness,
    WIREGUARD_ENCRYPTION_KEY,
};
use clustermesh_rpc::v1::{DeleteEndpoint, ReportReadiness, UpsertEndpoint};

use super::{ClaimError, FIRST_POD_INDEX, NodeMemo, ROUTER_INDEX, parse_all, pod_network};
use crate::address::{bounds, number};
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::holders::Holders;
use crate::keys;
use crate::members::{
    MachineRecord, is_displaced, is_of_pod, is_reserved, member, stored_workload,
};
use crate::reader::Reader;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// Protocols of service ports.
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];

/// Plans the record of each address of one endpoint. The identity is that of the endpoint's Workload.
///
/// # Errors
/// An address is not the node's to give, or the Workload is unknown or names another node. One that names
/// no node is refused while another connected node runs it.
pub fn plan_upsert(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    memo: &mut NodeMemo,
    claim: &UpsertEndpoint,
) -> Result<Plan<()>, ClaimError> {
    let key = keys::node(&settings.name, node);
    let record = memo.stored(reader, &key, node)?;
    let mut draft = Draft::new(reader);
    upsert(&mut draft, record, claim)?;
    // The claim was checked against the pod CIDRs in the node's record.
    draft.guard(key);
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

pub(crate) fn upsert(
    draft: &mut Draft<'_>,
    node: &Node,
    claim: &UpsertEndpoint,
) -> Result<Vec<IpAddr>, ClaimError> {
    let (namespace, name) = (&claim.namespace, &claim.name);
    let object = format!("endpoint {namespace}/{name} of node {}", node.name);
    let addresses = parse_all(
        &object,
        "addresses",
        &claim.addresses,
        MAX_ADDRESSES_PER_ENDPOINT,
    )?;
    if let Some(machine) = member(draft, &node.name) {
        check_is_itself(node, &machine, claim, &addresses)?;
        if stored_workload(draft, namespace, name).is_none_or(|stored| is_of_pod(&stored.object)) {
            return Err(ClaimError::Displaced {
                namespace: namespace.clone(),
                name: name.clone(),
            });
        }
    } else {
        for address in &addresses {
            if pod_network::contains(node, *address) {
                pod_network::check(draft, node, *address)?;
            } else {
                check_owned(node, *address)?;
            }
        }
        if is_reserved(draft, namespace, name) && !is_displaced(draft, namespace, name) {
            return Err(ClaimError::WorkloadOfMachine {
                namespace: namespace.clone(),
                name: name.clone(),
            });
        }
    }
    let workload_key = keys::workload(namespace, name);
    let Some(kv) = draft.get(&workload_key) else {
        // The Workload was deleted while its endpoint still runs. Stored records stay, but no new ones are
        // added.
        if addresses
            .iter()
            .all(|address| is_stored(draft, &node.name, namespace, name, *address))
        {
            return Ok(addresses);
        }
        return Err(ClaimError::UnknownWorkload {
            namespace: namespace.clone(),
            name: name.clone(),
        });
    };
    let workload = StoredWorkload::decode(&kv.value).map_err(|error| ClaimError::Damaged {
        object: format!("Workload {namespace}/{name}"),
        reason: error.to_string(),
    })?;
    make_holder(draft, &node.name, &workload)?;
    // A concurrent Apply may give the Workload another identity.
    draft.guard(workload_key);
    for &address in &addresses {
        let key = keys::address(address);
        let stored = draft.get(&key);
        draft.guard(key.clone());
        if let Some(old) = stored.and_then(|kv| IpIdentityPair::decode(&kv.value).ok())
            && let holder = old.node().unwrap_or(&node.name)
            && (&old.k8s_namespace, &old.k8s_pod_name, holder) != (namespace, name, &node.name)
        {
            Holders::remove(
                draft,
                &old.k8s_namespace,
                &old.k8s_pod_name,
                holder,
                address,
            );
            draft.delete(keys::readiness(holder, address));
        }
        draft.put(key, pair(node, &workload, address).encode());
    }
    let held = Holders::read(draft, namespace, name);
    let all_known = held
        .0
        .get(&node.name)
        .is_some_and(|known| addresses.iter().all(|address| known.contains(address)));
    if !all_known {
        held.with(&node.name, &addresses)
            .write(draft, namespace, name);
    }
    Ok(addresses)
}

/// Checks that a node may have the Workload's identity. The node that the Workload names takes it from all others.
fn make_holder(
    draft: &mut Draft<'_>,
    node: &str,
    workload: &StoredWorkload,
) -> Result<(), ClaimError> {
    let metadata = &workload.object.metadata;
    let (namespace, name) = (&metadata.namespace, &metadata.name);
    let held = Holders::read(draft, namespace, name);
    let mut others = held.0.iter().filter(|(holder, _)| *holder != node);
    match workload.object.spec.node.as_deref() {
        Some(placed) if placed != node => Err(ClaimError::PlacedElsewhere {
            node: node.to_owned(),
            namespace: namespace.clone(),
            name: name.clone(),
            placed: placed.to_owned(),
        }),
        Some(_) => {
            for (holder, addresses) in others {
                for address in addresses {
                    // The index may name an address that has another owner by now. That one keeps it.
                    if is_stored(draft, holder, namespace, name, *address) {
                        delete(draft, holder, *address)?;
                    }
                }
            }
            Ok(())
        }
        None => match others.find(|(holder, _)| is_connected(draft, holder)) {
            Some((holder, _)) => Err(ClaimError::NameTaken {
                namespace: namespace.clone(),
                name: name.clone(),
                holder: holder.clone(),
            }),
            None => Ok(()),
        },
    }
}

fn pair(node: &Node, workload: &StoredWorkload, address: IpAddr) -> IpIdentityPair {
    let metadata = &workload.object.metadata;
    // The tunnel takes either family inside, so a node with one underlay family serves both.
    let host_ip = node
        .tunnel_endpoint(address.is_ipv4())
        .or_else(|| node.tunnel_endpoint(!address.is_ipv4()));
    IpIdentityPair {
        k8s_namespace: metadata.namespace.clone(),
        k8s_pod_name: metadata.name.clone(),
        k8s_service_account: workload
            .object
            .spec
            .service_account
            .clone()
            .unwrap_or_default(),
        extension: Some(IpExtension {
            node: node.name.clone(),
            outside_pod_cidr: pod_network::contains(node, address),
        }),
        // Cilium's nodes decide by this field whether to encrypt. Ours decide by the node's record.
        key: if node.wireguard_pub_key.is_empty() {
            0
        } else {
            WIREGUARD_ENCRYPTION_KEY
        },
        ..IpIdentityPair::new(address, workload.status.identity, host_ip)
    }
}

fn is_stored(
    reader: &dyn Reader,
    node: &str,
    namespace: &str,
    name: &str,
    address: IpAddr,
) -> bool {
    reader
        .get(&keys::address(address))
        .and_then(|kv| IpIdentityPair::decode(&kv.value).ok())
        .is_some_and(|pair| {
            pair.node() == Some(node)
                && pair.k8s_namespace == namespace
                && pair.k8s_pod_name == name
        })
}

/// A machine that joined with a token is one Workload, at its own addresses. It runs no others.
fn check_is_itself(
    node: &Node,
    machine: &MachineRecord,
    claim: &UpsertEndpoint,
    addresses: &[IpAddr],
) -> Result<(), ClaimError> {
    let own: Vec<IpAddr> = node.addresses_of(&AddressType::CiliumInternalIP).collect();
    let is_itself = claim.namespace == machine.namespace
        && claim.name == node.name
        && addresses.iter().all(|address| own.contains(address));
    if is_itself {
        return Ok(());
    }
    Err(ClaimError::OnlyItself {
        node: node.name.clone(),
        workload: format!("{}/{}", claim.namespace, claim.name),
    })
}

fn check_owned(node: &Node, address: IpAddr) -> Result<(), ClaimError> {
    let Some(cidr) = node
        .pod_cidrs()
        .map(|cidr| cidr.0)
        .find(|cidr| cidr.contains(address))
    else {
        return Err(ClaimError::NotOwned {
            node: node.name.clone(),
            address,
            cidrs: node
                .pod_cidrs()
                .chain(node.pod_networks())
                .map(|cidr| cidr.to_string())
                .collect::<Vec<_>>()
                .join(", "),
        });
    };
    let (first, last) = bounds(cidr);
    let at = number(address);
    // Another plugin keeps only the router's address free.
    let is_chained = node.extension.as_ref().is_some_and(|own| own.chained);
    let first_pod = if is_chained {
        ROUTER_INDEX + 1
    } else {
        FIRST_POD_INDEX
    };
    if at - first < first_pod || (address.is_ipv4() && at == last) {
        return Err(ClaimError::ReservedAddress {
            node: node.name.clone(),
            address,
            cidr,
        });
    }
    Ok(())
}

/// Plans the deletion of a machine's address records. An address without record is fine: DEL may come twice.
///
/// # Errors
/// An address is malformed or held by another node.
pub fn plan_delete_endpoint(
    reader: &dyn Reader,
    node: &str,
    claim: &DeleteEndpoint,
) -> Result<Plan<()>, ClaimError> {
    let object = format!("endpoint of node {node}");
    let addresses = parse_all(
        &object,
        "addresses",
        &claim.addresses,
        MAX_ADDRESSES_PER_ENDPOINT,
    )?;
    let mut draft = Draft::new(reader);
    for address in addresses {
        delete(&mut draft, node, address)?;
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

pub(super) fn delete(draft: &mut Draft<'_>, node: &str, address: IpAddr) -> Result<(), ClaimError> {
    let key = keys::address(address);
    let Some(kv) = draft.get(&key) else {
        return Ok(());
    };
    let pair = IpIdentityPair::decode(&kv.value).map_err(|error| ClaimError::Damaged {
        object: format!("address {address}"),
        reason: error.to_string(),
    })?;
    if pair.node() != Some(node) {
        return Err(ClaimError::HeldByOther {
            node: node.to_owned(),
            address,
            holder: pair.node().unwrap_or("unknown").to_owned(),
        });
    }
    draft.guard(key.clone());
    draft.delete(key);
    draft.delete(keys::readiness(node, address));
    Holders::remove(
        draft,
        &pair.k8s_namespace,
        &pair.k8s_pod_name,
        node,
        address,
    );
    Ok(())
}

fn beginning(text: &str, bytes_max: usize) -> &str {
    text.get(..text.floor_char_boundary(bytes_max))
        .unwrap_or_default()
}

/// Whether a node reports about exported hosts under this address. A VM's router address is that of its own endpoint.
pub(super) fn is_router(node: &Node, address: IpAddr) -> bool {
    let mut routers = node.addresses_of(&AddressType::CiliumInternalIP);
    node.machine().is_none() && routers.any(|router| router == address)
}

/// Plans the readiness records of a machine's endpoints and router addresses; each replaces the one before.
///
/// # Errors
/// An address is malformed, is not one of the node's endpoints, or has too many ports.
pub fn plan_readiness(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    report: &ReportReadiness,
) -> Result<Plan<()>, ClaimError> {
    let mut draft = Draft::new(reader);
    for endpoint in &report.endpoints {
        let object = format!("readiness of {} on node {node}", endpoint.address);
        let [address] = parse_all(
            &object,
            "addresses",
            std::slice::from_ref(&endpoint.address),
            1,
        )?[..] else {
            continue;
        };
        let mut key = keys::address(address);
        let pair = reader
            .get(&key)
            .and_then(|kv| IpIdentityPair::decode(&kv.value).ok());
        let mut limit = MAX_PORTS_PER_ENDPOINT;
        if pair.is_none_or(|pair| pair.node() != Some(node)) {
            (key, limit) = (keys::node(&settings.name, node), MAX_EXPORTED_PORTS);
            let record = reader.get(&key).and_then(|kv| Node::decode(&kv.value).ok());
            if !record.is_some_and(|record| is_router(&record, address)) {
                return Err(ClaimError::NoEndpoint {
                    node: node.to_owned(),
                    address,
                });
            }
        }
        let count = endpoint.ports.len();
        if count > limit {
            return Err(ClaimError::Count {
                object,
                what: "ports",
                count,
                limit,
            });
        }
        // A report must not outlive its endpoint or node.
        draft.guard(key);
        let mut ports: Vec<_> = endpoint
            .ports
            .iter()
            .filter_map(|port| {
                let number = u16::try_from(port.port).ok()?;
                // A service cannot name other protocols, so they need no record.
                if !PROTOCOLS.contains(&port.protocol.as_str()) {
                    return None;
                }
                Some(PortReadiness {
                    port: number,
                    protocol: port.protocol.clone(),
                    ready: port.ready,
                    hangs: port.hangs && !port.ready,
                    problem: beginning(&port.problem, MAX_PROBLEM_BYTES).to_owned(),
                })
            })
            .collect();
        ports.sort();
        draft.put(keys::readiness(node, address), Readiness { ports }.encode());
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::SessionState;

    use super::*;
    use crate::claims::plan_session;
    use crate::test_support::{Lab, claim, commit, with, workload};

    #[test]
    fn only_the_node_that_a_workload_names_has_its_identity() {
        let mut lab = Lab::new();
        let on = |node: &str| [with(&workload("db-0", &[]), "/spec/node", node.into())];
        lab.node("n1", "192.0.2.1");
        lab.node("n2", "192.0.2.2");
        let plan = plan_session(&lab.reader, "n1", SessionState::Connected, "i", 15, 1);
        commit(&mut lab.reader, plan);
        let refusal = |lab: &Lab, node, address| {
            let (claim, mut memo) = (claim("db-0", &[address]), NodeMemo::default());
            let plan = plan_upsert(&lab.reader, &lab.settings, node, &mut memo, &claim);
            plan.err().map(|error| error.to_string())
        };
        lab.apply(&on("n1"));
        let refused = refusal(&lab, "n2", "10.1.1.4").unwrap();
        assert!(refused.ends_with("its spec.node is n1"), "{refused}");
        lab.endpoint("n1", "db-0", "10.1.0.4");

        // The first node stays connected, and does not give the address up.
        lab.apply(&on("n2"));
        lab.endpoint("n2", "db-0", "10.1.1.4");
        assert!(lab.reader.addresses_of("n1").is_empty());
        assert_eq!(lab.reader.addresses_of("n2").len(), 1);
        assert!(refusal(&lab, "n1", "10.1.0.4").is_some());
    }
}

//! Brings the records of machines into the form that this release writes. Earlier releases trusted a machine with more, and a
//! machine that does not connect again would keep it. This also carries changed labels from a machine's Workload to its node record.

use clustermesh_api::records::Node;

use crate::allocate::Plan;
use crate::claims::rivals;
use crate::draft::Draft;
use crate::holders::{Holders, clear_endpoints};
use crate::keys;
use crate::members::{
    MachineRecord, guard_machine, is_of_pod, mark_as_machine, member, stored_workload,
};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Plans the repair of these machines. The result names those that needed it.
#[must_use]
pub fn plan_repair(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    names: &[String],
) -> Plan<Vec<String>> {
    let mut draft = Draft::new(reader);
    let mut repaired = Vec::new();
    for name in names {
        let Some(machine) = member(reader, name) else {
            continue;
        };
        let before = draft.writes();
        repair_workload(&mut draft, name, &machine);
        repair_node(&mut draft, settings, name, &machine);
        if draft.writes() > before {
            guard_machine(&mut draft, name);
            draft.guard(keys::workload(&machine.namespace, name));
            repaired.push(name.clone());
        }
    }
    Plan {
        txn: draft.into_txn(),
        result: repaired,
    }
}

fn repair_workload(draft: &mut Draft<'_>, name: &str, machine: &MachineRecord) {
    let namespace = &machine.namespace;
    let mut stored = stored_workload(draft, namespace, name);
    if let Some(stored) = &mut stored
        && stored.object.spec.node.is_none()
        && !is_of_pod(&stored.object)
    {
        // A pod may have started under this Workload while the machine was away.
        let holders = Holders::read(draft, namespace, name).0;
        let of_pod = holders.into_keys().find(|holder| holder != name);
        stored.object.spec.node = Some(of_pod.unwrap_or_else(|| name.to_owned()));
        draft.put(keys::workload(namespace, name), stored.encode());
    }
    if stored.is_none_or(|stored| is_of_pod(&stored.object)) {
        // The machine's addresses may have a pod's identity, and keep the pod's node from claiming it.
        clear_endpoints(draft, name, usize::MAX);
    }
}

fn repair_node(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    name: &str,
    machine: &MachineRecord,
) {
    let key = keys::node(&settings.name, name);
    let Some(stored) = draft.get(&key).and_then(|kv| Node::decode(&kv.value).ok()) else {
        return;
    };
    let mut record = stored.clone();
    mark_as_machine(draft, machine, &mut record);
    let is_node = |(cluster, rival): (String, String)| {
        if cluster == settings.name {
            member(draft, &rival).is_none()
        } else {
            // This release has checked the keys of a marked record, so there the peer came later.
            stored.machine().is_none()
        }
    };
    let has_nodes_key = stored
        .wireguard_keys()
        .flat_map(|key| rivals(draft, &stored, key))
        .any(is_node);
    if has_nodes_key {
        record.wireguard_pub_key.clear();
        record.encryption_key = 0;
        if let Some(extension) = &mut record.extension {
            extension.wireguard = None;
        }
    }
    if record != stored {
        draft.guard(key.clone());
        draft.put(key, record.encode());
    }
}

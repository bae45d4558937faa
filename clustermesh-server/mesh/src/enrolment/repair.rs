//! Brings the records of machines into the form that this release writes. Earlier releases trusted a machine with more, and a
//! machine that does not connect again would keep it.

use super::ownership::{is_of_pod, stored_workload};
use super::{MachineRecord, guard_machine, machines};
use crate::allocate::Plan;
use crate::claims::clear_endpoints;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;

/// Plans the repair of as many machines as fit into one step. The result has their names; call it again until that is empty.
#[must_use]
pub fn plan_repair(reader: &dyn Reader) -> Plan<Vec<String>> {
    let mut draft = Draft::new(reader);
    let mut repaired = Vec::new();
    for (name, machine) in machines(reader) {
        if draft.is_full_step() {
            break;
        }
        if machine.revoked {
            continue;
        }
        let before = draft.writes();
        repair_workload(&mut draft, &name, &machine);
        if draft.writes() > before {
            guard_machine(&mut draft, &name);
            draft.guard(keys::workload(&machine.namespace, &name));
            repaired.push(name);
        }
    }
    Plan {
        txn: draft.into_txn(),
        result: repaired,
    }
}

fn repair_workload(draft: &mut Draft<'_>, name: &str, machine: &MachineRecord) {
    let stored = stored_workload(draft, &machine.namespace, name);
    let Some(mut stored) = stored.filter(|stored| !is_of_pod(&stored.object)) else {
        // The machine's addresses may have a pod's identity, and keep the pod's node from claiming it.
        clear_endpoints(draft, name, usize::MAX);
        return;
    };
    if stored.object.spec.node.is_none() {
        stored.object.spec.node = Some(name.to_owned());
        draft.put(keys::workload(&machine.namespace, name), stored.encode());
    }
}

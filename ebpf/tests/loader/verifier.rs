//! The cost of loading: the kernel's verifier walks every path of every program whenever an agent starts.

use std::collections::{BTreeMap, BTreeSet};

use aya::programs::loaded_programs;
use clustermesh_ebpf::{Datapath, Devices, Features, Options};

use crate::node::in_node;

/// Most instructions that the verifier may walk for one program. Its own limit is a million (Linux 5.2 and later).
/// Older kernels prune less. Each hundred thousand costs a fifth of a second at every start.
const WALKED_MAX: u32 = 60_000;
/// The kernel allows 512. The rest is room for a fix, and for another compiler.
const STACK_BYTES_MAX: &str = "448";

#[test]
fn every_call_chain_fits_the_stack_of_older_kernels() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/stack.py");
    let status = std::process::Command::new(script)
        .args([env!("CLUSTERMESH_BPF_OBJECT"), STACK_BYTES_MAX])
        .status();
    assert!(status.unwrap().success());
}

#[test]
fn every_program_is_verified_in_few_steps() {
    verify(false, false);
}

#[test]
fn every_program_is_verified_in_few_steps_with_nat64() {
    verify(true, false);
}

#[test]
fn every_program_is_verified_in_few_steps_with_srv6() {
    verify(false, true);
}

/// The ids of the programs that this process has open. The kernel's list also has those of other tests and labs.
fn open_programs() -> BTreeSet<u32> {
    let files = std::fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
    let ids = files.filter_map(|file| {
        let info = std::fs::read_to_string(file.path()).ok()?;
        let id = info.lines().find_map(|of| of.strip_prefix("prog_id:"))?;
        id.trim().parse().ok()
    });
    ids.collect()
}

fn verify(nat64: bool, srv6: bool) {
    in_node(|node| {
        let before = loaded_programs().flatten().map(|program| program.id());
        let last = before.max().unwrap_or(0);
        let options = Options {
            nat64,
            srv6,
            ..node.options()
        };
        let (mut datapath, _) = Datapath::open(&options).unwrap_or_else(|error| panic!("{error}"));
        datapath.activate(node.cm_net, &[]).unwrap();
        // The loopback device stands in for a pod.
        datapath.attach_chained_pod(1).unwrap();
        // Its driver has no XDP, but the program is loaded.
        assert_eq!(datapath.set_xdp(&[1]).unwrap().len(), 1);
        datapath.set_translator(nat64.then_some(1)).unwrap();
        assert!(datapath.set_vpn_devices(&[1]).unwrap().is_empty());
        let further = Devices {
            ways_in: &[1],
            ..Devices::default()
        };
        assert!(datapath.set_devices(&further).unwrap().is_empty());
        let own = open_programs();
        let walked: BTreeMap<String, u32> = loaded_programs()
            .flatten()
            .filter(|program| program.id() > last && own.contains(&program.id()))
            .filter_map(|program| {
                let name = program.name_as_str()?.to_owned();
                Some((name, program.verified_instruction_count()?))
            })
            // Other threads try the kernel's features meanwhile.
            .filter(|(name, _)| {
                !(name.is_empty() || name == "cm_probe" || name.starts_with("aya_"))
            })
            .collect();
        if walked.is_empty() && !Features::probe().closed_vxlan {
            eprintln!(
                "NOT TESTED: the programs load, but kernels before 5.16 do not count the steps"
            );
            return;
        }
        // Of all programs, both getpeername programs have the same 15 letters.
        assert_eq!(walked.len(), 21 + usize::from(nat64), "{walked:?}");
        println!("{walked:?}");
        for (name, count) in &walked {
            assert!(*count <= WALKED_MAX, "{name}: {count}");
        }
    });
}

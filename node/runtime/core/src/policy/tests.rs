//! These tests read the BTF of the running kernel, and load nothing.

use serde_json::{Value, json};

use super::*;

fn read(kernel: &Kernel<'_>, hook: &Value) -> Fit<Policy> {
    let manifest = json!({"apiVersion": "cilium.io/v1alpha1", "kind": "TracingPolicy", "metadata": {"name": "a"}, "spec": {"kprobes": [hook]}});
    Policy::read(&serde_json::from_value(manifest).unwrap(), kernel)
}

#[test]
fn a_policy_is_exact_approximate_or_refused_by_the_level() {
    let btf = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
    let [base, full] = [false, true].map(|is_full| Kernel::new(&btf, is_full).unwrap());
    let open =
        |action| json!({"call": "security_file_open", "selectors": [{"matchActions": [action]}]});
    let (kill, deny) = (
        open(json!({"action": "Sigkill"})),
        open(json!({"action": "Override", "argError": -1})),
    );
    for hook in [&kill, &deny] {
        let policy = read(&full, hook).unwrap();
        assert!(policy.notes.is_empty());
        assert_eq!(policy.sites[0].point & point::KIND, point::GATE);
    }
    assert!(
        read(&base, &kill)
            .unwrap()
            .notes
            .first()
            .unwrap()
            .contains("io_uring")
    );
    assert!(read(&base, &deny).unwrap_err().contains("use Sigkill"));

    let positive = open(json!({"action": "Override", "argError": 1}));
    let notes = read(&full, &positive).unwrap().notes;
    assert!(notes.iter().any(|note| note.contains("positive argError")));

    let late = json!({"call": "security_file_open", "return": true, "returnArg": {"index": 0, "type": "int"},
        "selectors": [{"matchReturnArgs": [{"operator": "LT", "values": [0]}]}, {"matchActions": [{"action": "Sigkill"}]}]});
    let notes = read(&full, &late).unwrap().notes;
    assert!(notes.iter().any(|note| note.contains("after the call")));

    let reading = |index, kind, resolve| json!({"call": "vfs_read", "args": [{"index": index, "type": kind, "resolve": resolve}]});
    read(&full, &reading(0, "uint32", "f_inode.i_uid")).unwrap();
    for (hook, said) in [
        (json!({"call": "no_such_function"}), "no such function"),
        (json!({"call": "sys_none"}), "no such system call"),
        (reading(0, "sock", ""), "another type"),
        (reading(2, "string", ""), "another type"),
        (reading(9, "int", ""), "no argument 9"),
        (reading(0, "int", "f_none"), "no member f_none"),
    ] {
        let error = read(&full, &hook).unwrap_err();
        assert!(error.contains(said), "{hook}: {error}");
    }
}

#[test]
fn ranges_that_would_fill_the_map_are_refused() {
    let btf = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
    let kernel = Kernel::new(&btf, false).unwrap();
    let with_ranges = |count: usize| {
        // Each takes 126 entries.
        let values = vec!["1:0xfffffffffffffffe"; count];
        json!({"call": "sys_write", "args": [{"index": 2, "type": "uint64"}],
            "selectors": [{"matchArgs": [{"index": 2, "operator": "InRange", "values": values}]}]})
    };
    read(&kernel, &with_ranges(100)).unwrap();
    let error = read(&kernel, &with_ranges(1_000)).unwrap_err();
    assert!(error.contains("use fewer ranges"), "{error}");
}

#[test]
fn a_namespaced_policy_cannot_show_a_pointer_of_the_kernel() {
    let btf = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
    for is_full in [false, true] {
        let kernel = Kernel::new(&btf, is_full).unwrap();
        let read = |kind, call, index| {
            let hook = json!({"call": call, "args": [{"index": index, "type": "uint64"}]});
            let manifest = json!({"apiVersion": "cilium.io/v1alpha1", "kind": kind,
                "metadata": {"namespace": "shop", "name": "a"}, "spec": {"kprobes": [hook]}});
            Policy::read(&serde_json::from_value(manifest).unwrap(), &kernel)
        };
        read("TracingPolicy", "switch_task_namespaces", 0).unwrap();
        read("TracingPolicyNamespaced", "security_mmap_file", 1).unwrap();
        let error = read("TracingPolicyNamespaced", "switch_task_namespaces", 0).unwrap_err();
        assert!(error.contains("pointer of the kernel"), "{error}");
    }
}

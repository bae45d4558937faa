//! The contents of events, compared with `/proc`.

use std::fs;

use clustermesh_api::tetragon::EventType;

use super::sandbox::Sandbox;

#[test]
fn an_exec_and_a_match_have_the_state_of_their_thread() {
    let mut pod = Sandbox::new();
    pod.apply("kprobes: [{call: sys_fadvise64}]");
    let directory = tempfile::tempdir().unwrap();
    let path = directory
        .path()
        .canonicalize()
        .unwrap()
        .display()
        .to_string();
    let ids = "--ruid 4711 --rgid 4712 --egid 4713 --clear-groups --bounding-set -net_raw --inh-caps -all";
    let line = format!(
        "cd {path} && unshare --uts setpriv {ids} sh -pc 'cat /proc/self/status >status; stat -Lc %i /proc/self/ns/uts /proc/self/ns/user >ns'"
    );
    assert_eq!(pod.run(&line).0, 0);
    let [status, inodes] =
        ["status", "ns"].map(|name| fs::read_to_string(directory.path().join(name)).unwrap());
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap()
            .trim()
    };
    let of_cat = pod
        .records
        .iter()
        .filter(|of| of.process.binary.ends_with("/cat"));
    let mut kinds = Vec::new();
    for event in of_cat.flat_map(|record| pod.names.events(record)) {
        println!("{}", event.to_json().unwrap());
        let parts = event.parts().unwrap();
        kinds.push(parts.kind);
        if parts.kind == EventType::ProcessExit {
            continue;
        }
        let process = parts.process;
        assert_eq!(
            (&process.cwd, process.tid),
            (&path, field("Pid:").parse().ok())
        );
        let login = fs::read_to_string("/proc/self/loginuid");
        assert_eq!(
            process.auid,
            Some(login.map_or(u32::MAX, |text| text.parse().unwrap()))
        );
        let of = process.process_credentials.as_ref().unwrap();
        let row = |ids: [Option<u32>; 4]| ids.map(|id| id.unwrap().to_string()).join("\t");
        assert_eq!(row([of.uid, of.euid, of.suid, of.fsuid]), field("Uid:"));
        assert_eq!(row([of.gid, of.egid, of.sgid, of.fsgid]), field("Gid:"));
        let cap = process.cap.as_ref().unwrap();
        for (set, name) in [
            (&cap.effective, "CapEff:"),
            (&cap.permitted, "CapPrm:"),
            (&cap.inheritable, "CapInh:"),
        ] {
            let bits: u64 = set.iter().map(|bit| 1u64 << bit).sum();
            assert_eq!(format!("{bits:016x}"), field(name));
        }
        let ns = process.ns.as_ref().unwrap();
        let (uts, user) = (ns.uts.unwrap(), ns.user.unwrap());
        assert_eq!(format!("{}\n{}\n", uts.inum, user.inum), inodes);
        // Only the initial user namespace may load these programs.
        assert!(!uts.is_host && user.is_host);
    }
    kinds.dedup();
    assert_eq!(
        kinds,
        [
            EventType::ProcessExec,
            EventType::ProcessKprobe,
            EventType::ProcessExit
        ]
    );
}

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

#[test]
fn an_exec_has_the_called_path_its_caller_and_the_properties_of_its_file() {
    let mut pod = Sandbox::new();
    pod.apply("kprobes: [{call: sys_sync}]");
    let files = "chmod 755 .; mkdir fs; mount -t tmpfs none fs; cd fs; cp /bin/true root; chmod 4755 root; cp /bin/true gone; ln -s /bin/busybox echo";
    assert_eq!(pod.outside(files), 0);
    let line = "cd fs; env ../fs/echo a; setpriv --reuid 7 ./root; exec 3<gone; rm gone; /dev/fd/3; cd ..; umount -l fs";
    assert_eq!(pod.run(line).0, 0);
    let events = Vec::from_iter(
        pod.records
            .iter()
            .flat_map(|record| pod.names.events(record)),
    );
    let of = |end: &str| {
        Vec::from_iter(
            events
                .iter()
                .filter_map(|event| event.parts())
                .filter(|of| of.process.binary.ends_with(end)),
        )
    };
    let echo = of(&format!("{}/fs/echo", pod.directory().display()));
    assert_eq!(echo.len(), 2, "{events:?}");
    for parts in echo {
        assert!(parts.process.resolved_binary.ends_with("/busybox"));
        assert_eq!(
            (&*parts.process.arguments, &*parts.parent.arguments),
            ("a", "../fs/echo a")
        );
        assert_eq!(parts.process.binary_properties, None);
    }
    let root = of("/root")[0].process;
    let properties = root.binary_properties.as_ref().unwrap();
    assert_eq!(
        (
            root.uid,
            properties.setuid,
            &properties.privileges_changed[..]
        ),
        (Some(0), Some(0), &[2][..])
    );
    let gone = of("/dev/fd/3")[0]
        .process
        .binary_properties
        .clone()
        .unwrap();
    assert_eq!(gone.file.unwrap().inode.unwrap().links, Some(0));
}

#[test]
fn functions_show_the_buffers_of_their_callers() {
    let mut pod = Sandbox::new();
    let state = pod.apply(
        "kprobes:
            - call: vfs_write
              args: [{index: 1, type: char_buf, sizeArgIndex: 3}]
            - call: pipe_write
              args: [{index: 1, type: iov_iter, maxData: true}]",
    );
    assert_eq!(state.starts_with("refused"), !pod.is_full, "{state}");
    if pod.is_full {
        let line = r#"/usr/bin/python3 -Sc 'import os; w = os.pipe()[1]; os.write(w, b"one"); os.writev(w, [b"t", b"wo"])'"#;
        pod.expect(
            line,
            0,
            &[
                "Post vfs_write one",
                "Post pipe_write one",
                "Post pipe_write two",
            ],
        );
    }
    pod.apply("kprobes: [{call: do_execve, args: [{index: 0, type: filename}], selectors: [{matchActions: [{action: Sigkill, argError: -1}]}]}]");
    pod.expect("/bin/true", super::KILLED, &["Sigkill do_execve /bin/true"]);
}

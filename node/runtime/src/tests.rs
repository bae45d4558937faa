//! TracingPolicies in the running kernel, at whichever level it has. `make kernels` runs them at the full level.

mod ancestry;
mod containers;
mod events;
mod sandbox;
mod sockets;
mod syscalls;
mod tetragon;
mod types;

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use sandbox::Sandbox;

const KILLED: i32 = 137;
const SHIPPED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/tracing-policies");

#[test]
fn every_call_chain_fits_the_stack_of_older_kernels() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../ebpf/stack.py");
    let status = std::process::Command::new(script)
        .arg(env!("CLUSTERMESH_BPF_OBJECT"))
        .status();
    assert!(status.unwrap().success());
}

#[test]
fn a_file_is_guarded_by_its_resolved_path_even_without_the_process() {
    let mut pod = Sandbox::new();
    pod.outside("echo text >secret; ln -s secret link; echo >public");
    let guard = |action: &str| {
        format!(
            "lsmhooks:
            - hook: file_open
              args: [{{index: 0, type: file}}]
              selectors:
              - matchArgs: [{{index: 0, operator: Prefix, values: [DIR/secret]}}]
                matchBinaries: [{{operator: NotPostfix, values: [/head]}}]
                matchActions: [{action}]"
        )
    };
    let kill = guard("{action: Sigkill}");
    assert_eq!(pod.apply(&kill) == "exact", pod.is_full);
    pod.expect("cat link >copy", KILLED, &["Sigkill file_open DIR/secret"]);
    pod.expect(
        "test ! -s copy && cat public >copy && head secret >copy",
        0,
        &[],
    );
    assert_eq!(pod.outside("cat secret >copy"), 0);
    pod.expect(
        r"true >$(printf 'secret\033\377')",
        KILLED,
        &[r"Sigkill file_open DIR/secret\x1b\xff"],
    );
    // The beginning of a path of more than 4,095 bytes is unknown, so it might be the forbidden one.
    let deep = |levels| {
        format!(
            "for i in $(seq {levels}); do mkdir -p {0} && cd -P {0}; done; true >file",
            "d".repeat(250)
        )
    };
    assert_eq!((pod.run(&deep(15)).0, pod.run(&deep(17)).0), (0, KILLED));

    pod.stop();
    assert_eq!(pod.run("cat secret").0, KILLED);
    pod.start();
    assert_eq!(pod.run("cat secret").0, KILLED);
    pod.apply(&kill);
    assert_eq!(pod.run("cat secret").0, KILLED);

    let deny = guard("{action: Override, argError: -13}");
    let state = pod.apply(&deny);
    if pod.is_full {
        pod.expect(
            "LC_ALL=C cat link 2>&1 | grep -q 'Permission denied'",
            0,
            &["Override file_open DIR/secret"],
        );
        pod.expect(
            "true >secret; test -s secret",
            0,
            &["Override file_open DIR/secret"],
        );
    } else {
        assert!(
            state.starts_with("refused") && state.contains("Override"),
            "{state}"
        );
    }
    pod.apply(&format!(
        "options: [{{name: policy-mode, value: monitor}}]\n            {deny}"
    ));
    pod.expect(
        "cat secret >copy",
        0,
        &["Monitored Override file_open DIR/secret"],
    );
}

#[test]
fn selectors_compare_arguments_and_processes() {
    let mut pod = Sandbox::new();
    pod.apply(
            "kprobes:
            - call: security_file_permission
              return: true
              returnArg: {index: 0, type: int}
              args: [{index: 0, type: file}, {index: 1, type: int}]
              selectors:
              - matchArgs: [{index: 0, operator: Prefix, values: [DIR/log]}, {index: 1, operator: Mask, values: [2]}]
                matchActions: [{action: Post, rateLimit: 1h}]
            - call: sys_write
              args: [{index: 0, type: fd}, {index: 1, type: char_buf, sizeArgIndex: 3}, {index: 2, type: size_t}]
              selectors:
              - matchArgs: [{index: 0, operator: Equal, values: [DIR/note]}, {index: 2, operator: GT, values: [3]}]
            - call: sys_chdir
              return: true
              returnArg: {type: int}
              args: [{index: 0, type: string}]
              selectors:
              - matchBinaries: [{operator: Postfix, values: [/timeout], followChildren: true}]
                matchActions: [{action: NoPost}]
              - matchReturnArgs: [{operator: LT, values: [0]}]
              - matchPIDs: [{operator: In, isNamespacePID: true, values: [1]}]
                matchNamespaces: [{namespace: Pid, operator: NotIn, values: [host_ns]}]
              - matchCapabilities: [{operator: NotIn, values: [CAP_NET_RAW]}]
                matchActions: [{action: Signal, argSig: 15}]
            - call: commit_creds
              args: [{index: 0, type: cred}, {index: 0, type: uint32, resolve: euid.val}]
              selectors:
              - matchArgs: [{args: [1], operator: Equal, values: [4711]}]
                matchActions: [{action: Sigkill}]
            - call: security_bprm_check
              args: [{index: 0, type: linux_binprm}]
              selectors:
              - matchArgs: [{index: 0, operator: Prefix, values: [DIR]}]
                matchBinaries: [{operator: Postfix, values: [/env]}]
                matchActions: [{action: Sigkill}]",
    );
    let written = [
        "Post security_file_permission DIR/log1 2 0",
        "Post security_file_permission DIR/log2 2 0",
    ];
    pod.expect(
        "echo >log1; echo >log1; echo >log2; read line <log1",
        0,
        &written,
    );
    pod.expect(
        "printf abc >note; printf abcd >note",
        0,
        &["Post sys_write DIR/note abcd 4"],
    );
    pod.expect(
        "env -C / true; env -C none true",
        125,
        &["Post sys_chdir none -2"],
    );
    pod.expect("timeout 600 env -C none true", 125, &[]);
    pod.expect("unshare -fp env -C / true", 0, &["Post sys_chdir / 0"]);
    pod.expect(
        "setpriv --bounding-set -net_raw --inh-caps -all env -C / true",
        143,
        &["Signal sys_chdir / 0"],
    );
    pod.expect(
        "setpriv --euid 4712 true && setpriv --euid 4711 true",
        KILLED,
        &["Sigkill commit_creds euid 4711 4711"],
    );
    pod.outside("echo '#!/bin/true' >script; chmod +x script");
    pod.expect(
        "./script && env ./script",
        KILLED,
        &["Sigkill security_bprm_check DIR/script"],
    );
}

#[test]
fn connections_have_their_addresses_and_their_process() {
    let mut pod = Sandbox::new();
    pod.apply(
            "lists: [{name: ends, values: [tcp_connect, tcp_close]}]
            kprobes:
            - call: list:ends
              args: [{index: 0, type: sock}]
              selectors:
              - matchArgs: [{operator: DAddr, values: [127.0.0.0/9, '::1']}, {operator: DPort, values: ['79:81']}]
            - {call: inet_csk_accept, return: true, returnArg: {type: sock}}
            - call: security_socket_connect
              args: [{index: 1, type: sockaddr}]
              selectors:
              - matchArgs: [{index: 1, operator: NotSPort, values: [80]}]
                matchActions: [{action: Sigkill}]",
    );
    let talk = |family: &str, host: &str, port: u16| {
        format!(
            "unshare -n sh -c 'ip link set lo up; /usr/bin/python3 -Sc \"$0\"' \"from _socket import *; socket(AF_UNIX).connect_ex('none'); \
         s = socket({family}); s.bind(('{host}', {port})); s.listen(); c = socket({family}); c.connect(('{host}', {port})); s._accept(); c.close()\""
        )
    };
    for (family, host, server) in [
        ("AF_INET", "127.0.0.2", "127.0.0.2:80"),
        ("AF_INET6", "::1", "[::1]:80"),
        ("AF_INET6", "::ffff:127.0.0.2", "127.0.0.2:80"),
    ] {
        let (status, matches) = pod.run(&talk(family, host, 80));
        let record = pod
            .records
            .iter()
            .find(|of| of.connection.is_some())
            .unwrap();
        assert!(status == 0 && record.process.binary.contains("python"));
        let mut others = pod.records.iter().filter(|of| of.connection.is_none());
        let python = others
            .find(|of| of.process.binary == record.process.binary)
            .unwrap();
        assert_eq!(record.process.facts.pid, python.process.facts.pid);
        assert_eq!(python.process.cgroup, "/container");
        let connection = record.connection.unwrap();
        assert_eq!(connection.destination.to_string(), server);
        let client = connection.source;
        let begin = if pod.is_full {
            format!("Post tcp_connect {client}")
        } else {
            "Post tcp_connect".to_owned()
        };
        assert!(
            matches[0].starts_with(&begin) && matches[0].ends_with(server),
            "{matches:?}"
        );
        assert_eq!(
            matches[1..],
            [
                format!("Post inet_csk_accept {server} -> {client}"),
                format!("Post tcp_close {client} -> {server}")
            ]
        );
    }
    pod.expect(
        &talk("AF_INET", "127.0.0.2", 82),
        KILLED,
        &["Sigkill security_socket_connect 127.0.0.2:82"],
    );
}

#[test]
fn a_connection_is_denied_at_both_levels() {
    let mut pod = Sandbox::new();
    pod.apply(
        "kprobes:
            - call: security_socket_connect
              args: [{index: 0, type: socket}, {index: 1, type: sockaddr}]
              selectors:
              - matchArgs:
                - {index: 0, operator: Protocol, values: [IPPROTO_TCP]}
                - {index: 1, operator: SAddr, values: [127.0.0.2, '::1']}
                - {index: 1, operator: SPort, values: [80]}
                matchActions: [{action: Override, argError: -1}]",
    );
    let (denied, refused) = ("not permitted", "refused");
    for (target, said) in [
        ("127.0.0.2/80", denied),
        ("::1/80", denied),
        ("127.0.0.3/80", refused),
        ("::1/81", refused),
    ] {
        let line = format!(
            "LC_ALL=C unshare -n bash -c 'ip link set lo up; true >/dev/tcp/{target}' 2>&1 | grep '{said}'"
        );
        let (status, matches) = pod.run(&line);
        assert_eq!(
            (status, matches.len()),
            (0, usize::from(said == denied)),
            "{target}"
        );
    }
}

#[test]
fn the_shipped_policies_only_report_until_they_are_enforced() {
    let mut pod = Sandbox::new();
    let files = fs::read_dir(SHIPPED).unwrap();
    let texts = Vec::from_iter(files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()));
    pod.outside(
        "echo 'not a module' >text; mkdir own; cp /bin/true own/nmap; cp /bin/true own/apk; ln -s /bin/true own/nc",
    );
    let call = |number, arguments: &str| format!("perl -e 'syscall({number}, {arguments})' <text");
    // Each of these sees the test's own directory in place of the machine's.
    let within = |directory: &str, line: &str| {
        format!("unshare -m sh -c 'mount --bind own {directory} && {line}'")
    };
    let mut cases = vec![
        // The kernel grants all capabilities within a new user namespace.
        (
            "setpriv --bounding-set -net_raw --inh-caps -all unshare --user true".to_owned(),
            "sys_exit_unshare",
        ),
        (within("/mnt", "/mnt/nmap"), "security_bprm_check /mnt/nmap"),
        (within("/mnt", "/mnt/nc"), "sys_execve /mnt/nc"),
        (within("/mnt", "/mnt/apk"), "security_bprm_check /mnt/apk"),
        (
            within("/var/tmp", "cp /bin/true /var/tmp && /var/tmp/true"),
            "security_bprm_check /var/tmp/true",
        ),
        (
            within("/etc", "true >>/etc/shadow-test"),
            "security_file_open /etc/shadow-test",
        ),
        (
            within("/etc", "echo >>/etc/passwd-test"),
            "security_file_permission /etc/passwd-test 2",
        ),
        (
            call(nix::libc::SYS_finit_module, "0, $none = q(), 0"),
            "security_kernel_read_file DIR/text 2",
        ),
        (
            call(nix::libc::SYS_ptrace, "16, 0, 0, 0"),
            "sys_ptrace 16 0",
        ),
    ];
    // The test hands its own UTS namespace to a process that has left it. In a container, that is not the host's.
    const HOST_UTS: u64 = 0xefff_fffe;
    let reenter = "unshare --uts nsenter --uts=/dev/fd/3 true 3</proc/self/ns/uts";
    let mut harmless = "unshare --uts --net true && setpriv --reuid 4711 true".to_owned();
    match fs::metadata("/proc/self/ns/uts").unwrap().ino() {
        HOST_UTS => cases.push((reenter.to_owned(), "sys_exit_setns")),
        _ => harmless = format!("{harmless} && {reenter}"),
    }
    for (mode, status, action) in [
        ("value: monitor", 0, "Monitored Sigkill"),
        ("value: enforce", KILLED, "Sigkill"),
    ] {
        let states = pod.apply_all(&Vec::from_iter(
            texts
                .iter()
                .map(|text| text.replace("value: monitor", mode)),
        ));
        assert!(!states.concat().contains("refused"), "{states:?}");
        for (line, hook) in &cases {
            let seen = pod.run(line);
            println!("{line}: {seen:?}");
            assert!(seen.0 == status && seen.1.contains(&format!("{action} {hook}")));
        }
        let (status, matches) = pod.run(&harmless);
        assert_eq!(status, 0);
        assert!(
            matches.contains(&"Post commit_creds euid 4711".to_owned()),
            "{matches:?}"
        );
        assert!(
            matches.iter().all(|line| line.contains("commit_creds")),
            "{matches:?}"
        );
    }
}

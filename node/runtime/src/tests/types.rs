//! The types of arguments, `data`, and bad input.

use clustermesh_api::tetragon::kprobe_argument::Arg;
use clustermesh_api::tetragon::{KprobeBpfAttr, KprobeBpfMap};
use nix::libc::{SYS_bpf, SYS_capset, SYS_perf_event_open, SYS_read, SYS_setxattr, SYS_writev};

use super::KILLED;
use super::sandbox::{Sandbox, check_verifier_steps};

#[test]
fn each_type_is_compared_and_shown() {
    let mut pod = Sandbox::new();
    pod.outside("printf abc >text; mkdir own");
    let state = pod.apply(
        r#"fentries:
            - call: sys_chdir
              return: true
              args: [{index: 0, type: string}]
              returnArg: {type: int}
              data: [{source: current_task, type: uint32, resolve: cred.euid.val}, {source: current_task, type: string, resolve: comm}]
              selectors:
              - matchArgs: [{index: 0, operator: Equal, values: ["a\0"]}]
                matchData: [{index: 1, operator: Equal, values: [perl]}]
                matchReturnActions: [{action: Post, rateLimit: 1h}]
              - matchArgs: [{index: 0, operator: Prefix, values: ["b\0"]}]
            - {call: no_such_function, ignore: {callNotFound: true}}
            kprobes:
            - call: sys_writev
              args: [{index: 1, type: char_iovec, sizeArgIndex: 3}]
              selectors: [{matchArgs: [{index: 1, operator: Prefix, values: [abc]}]}]
            - call: sys_read
              args: [{index: 0, type: fd}, {index: 1, type: char_buf, returnCopy: true}]
              selectors: [{matchArgs: [{index: 0, operator: Equal, values: [DIR/text]}]}]
            - call: security_file_open
              args: [{index: 0, type: dentry, resolve: f_path.dentry}]
              selectors: [{matchArgs: [{index: 0, operator: Equal, values: [/a/leaf]}]}]
            - call: commit_creds
              args: [{index: 0, type: cap_effective, resolve: cap_effective}]
              selectors: [{matchArgs: [{index: 0, operator: NotMask, values: ["CAP_CHOWN,CAP_KILL"]}]}]
            - call: do_execveat_common
              args: [{index: 1, type: filename}]
              selectors: [{matchArgs: [{index: 1, operator: Equal, values: [/bin/./true]}]}]"#,
    );
    assert!(state.contains("no_such_function is left out"), "{state}");
    pod.expect(
        "perl -e 'chdir $_ for qw(a a aa b bb)'; cd a; true",
        0,
        &["Post sys_chdir a 0 perl -2", "Post sys_chdir b 0 perl -2"],
    );
    pod.expect(
        &format!(
            "perl -e '@parts = qw(ab cd ef); $all = pack q((PQ)*), map {{ $_, 2 }} @parts; syscall {SYS_writev}, 1, $all, $_ for 1, 2; \
             $old = q(x) x 9; syscall {SYS_read}, 0, $old, 9' <text >copy"
        ),
        0,
        &["Post sys_writev abcd", "Post sys_read DIR/text abc"],
    );
    pod.expect(
        "unshare -m sh -c 'mount -t tmpfs none own; mkdir own/a; true >own/a/leaf >own/leaf'",
        0,
        &["Post security_file_open /a/leaf"],
    );
    pod.expect(
        "perl -e '$> = 4711; $> = 0'",
        0,
        &["Post commit_creds 0000000000000000"],
    );
    assert!(matches!(pod.arguments[..], [Arg::CapEffectiveArg(_)]));
    pod.expect("/bin/./true", 0, &["Post do_execveat_common /bin/./true"]);
    check_verifier_steps();
}

#[test]
fn the_full_level_shows_what_a_process_gives_to_the_kernel() {
    let mut pod = Sandbox::new();
    let state = pod.apply(
        "kprobes:
            - {call: security_bpf, args: [{index: 0, type: bpf_cmd}]}
            - {call: security_bpf_map_alloc, args: [{index: 0, type: bpf_map}]}
            - {call: bpf_check, args: [{index: 1, type: bpf_attr}]}
            - {call: security_bpf_prog, args: [{index: 0, type: bpf_prog}]}
            - {call: security_perf_event_alloc, args: [{index: 0, type: perf_event}]}
            - {call: security_socket_bind, args: [{index: 1, type: sockaddr}]}
            - call: security_inode_copy_up_xattr
              args: [{index: 0, type: string}]
              selectors:
              - matchArgs: [{index: 0, operator: Equal, values: [trusted.kept]}]
                matchActions: [{action: Override, argError: -1}]
            - call: generic_write_checks
              args: [{index: 0, type: kiocb}]
              selectors: [{matchArgs: [{index: 0, operator: Postfix, values: [/note]}]}]
            lsmhooks:
            - hook: capset
              args: [{index: 2, type: kernel_cap_t}]
              selectors:
              - matchArgs: [{index: 2, operator: Capability, values: [CAP_KILL]}]
                matchActions: [{action: Override, argError: -1}]",
    );
    if !pod.is_full {
        return assert!(state.contains("attach to functions"), "{state}");
    }
    assert!(
        state == "exact" || state.ends_with("the indexes skip"),
        "{state}"
    );
    // A map, a socket filter that returns 0, and a counter of page faults. None is attached to anything.
    pod.expect(
        &format!(
            "perl -e 'sub call {{ my ($number, @all) = @_; syscall($number, @all) >= 0 or die $! }} \
             call {SYS_bpf}, 0, pack(q(L7 a16), 1, 4, 8, 16, 0, 0, 0, q(table)), 44; \
             ($code, $licence) = (pack(q(Q2), 0xb7, 0x95), q(GPL)); \
             call {SYS_bpf}, 5, pack(q(L2 p p x24 a16), 1, 2, $code, $licence, q(filter)), 64; \
             call {SYS_perf_event_open}, pack(q(L2 Q x56), 1, 72, 2), 0, -1, -1, 0'"
        ),
        0,
        &[
            "Post security_bpf BPF_MAP_CREATE",
            "Post security_bpf_map_alloc BPF_MAP_TYPE_HASH table",
            "Post security_bpf BPF_PROG_LOAD",
            "Post bpf_check BPF_PROG_TYPE_SOCKET_FILTER filter",
            "Post security_bpf_prog BPF_PROG_TYPE_SOCKET_FILTER filter",
            "Post security_perf_event_alloc PERF_TYPE_SOFTWARE 2",
        ],
    );
    assert!(matches!(
        pod.arguments[..4],
        [
            _,
            Arg::BpfMapArg(KprobeBpfMap {
                key_size: 4,
                value_size: 8,
                max_entries: 16,
                ..
            }),
            _,
            Arg::BpfAttrArg(KprobeBpfAttr { insn_cnt: 2, .. })
        ]
    ));
    pod.expect(
        "unshare -m sh -c 'mount -t tmpfs none /mnt; echo >/mnt/note'",
        0,
        &["Post generic_write_checks /mnt/note"],
    );
    pod.expect(
        &format!(
            "unshare -m sh -c 'mount -t tmpfs none /mnt; cd /mnt; mkdir low up work all; true >low/file; \
             perl -e \"@all = qw(low/file trusted.kept x); syscall {SYS_setxattr}, @all, 1, 0\" && \
             mount -t overlay none -o lowerdir=low,upperdir=up,workdir=work all && ! (true >>all/file)'"
        ),
        0,
        &["Override security_inode_copy_up_xattr trusted.kept"],
    );
    pod.expect(
        "unshare -n perl -e 'socket S, 10, 2, 0; bind S, substr pack(q(S n x4 n8), 10, 80, 1..8), 0, $_ for 24, 12'",
        0,
        &[
            "Post security_socket_bind [1:2:3:4:5:6:7:8]:80",
            "Post security_socket_bind [1:2::]:80",
        ],
    );
    pod.expect(
        &format!(
            "perl -e 'sub set {{ my @all = (pack(q(L2), 0x20080522, 0), pack(q(L3 x12), $_[0], 33, 0)); syscall {SYS_capset}, @all }} \
             exit !(set(33) == -1 && set(1) == 0)'"
        ),
        0,
        &["Override capset 0000000000000021"],
    );
}

#[test]
fn a_bad_policy_is_refused_and_the_others_stay_in_force() {
    let mut pod = Sandbox::new();
    let policy = |name: &str, call: &str, kind: &str, operator: &str, value: &str, count: usize| {
        let selector = format!(
            "{{matchArgs: [{{index: 0, operator: {operator}, values: [{value}]}}], matchActions: [{{action: Sigkill}}]}}"
        );
        format!(
            "{{apiVersion: cilium.io/v1alpha1, kind: TracingPolicy, metadata: {{name: {name}}}, spec: {{kprobes: [
            {{call: {call}, args: [{{index: 0, type: {kind}}}], selectors: [{}]}}]}}}}",
            vec![selector; count].join(", ")
        )
    };
    let long = "l".repeat(4_096);
    let states = pod.apply_all(&[
        policy("a", "vfs_none", "string", "Prefix", "other", 1),
        policy("b", "sys_chdir", "strign", "Prefix", "other", 1),
        policy("c", "sys_chdir", "string", "Suffix", "other", 1),
        policy("d", "sys_chdir", "string", "Prefix", "other", 1_000),
        policy("e", "sys_chdir", "string", "Prefix", &long, 1),
        policy("f", "sys_chdir", "string", "Prefix", "bad", 1),
    ]);
    let reasons = [
        "no such function",
        "use nop, int",
        "use Equal, Prefix",
        "at most 64",
        "240 bytes",
    ];
    for (state, reason) in states.iter().zip(reasons) {
        assert!(
            state.starts_with("refused") && state.contains(reason),
            "{state}"
        );
    }
    pod.expect("perl -e 'chdir q(other); chdir q(l) x 4096'", 0, &[]);
    pod.expect(
        r#"perl -e 'chdir "bad\e[2J\xff"'"#,
        KILLED,
        &[r"Sigkill sys_chdir bad\x1b[2J\xff"],
    );
    let shown = format!("Sigkill sys_chdir bad{}...{}", &long[..253], &long[..255]);
    pod.expect("perl -e 'chdir q(bad) . q(l) x 4093'", KILLED, &[&shown]);
}

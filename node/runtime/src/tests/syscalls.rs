//! `raw_syscalls`, enforcers, and `Override` on system calls.

use nix::libc;

use super::KILLED;
use super::sandbox::Sandbox;

#[test]
fn an_enforcer_kills_at_the_listed_system_calls() {
    let mut pod = Sandbox::new();
    let (fchdir, fsync) = (libc::SYS_fchdir, libc::SYS_fsync);
    let spec = "lists: [{name: moves, type: syscalls, values: [sys_fchdir, __ia32_sys_fchdir]}]
            enforcers: [{calls: ['list:moves']}]
            tracepoints:
            - subsystem: raw_syscalls
              event: sys_enter
              args: [{index: 4, type: syscall64}, {index: 5}]
              selectors:
              - matchArgs: [{index: 0, operator: InMap, values: ['list:moves']}]
                matchActions: [{action: NotifyEnforcer, argSig: 9, argError: -1}]
            - subsystem: raw_syscalls
              event: sys_exit
              args: [{index: 4}, {index: 5}]
              selectors: [{matchArgs: [{index: 4, operator: Equal, values: [FSYNC]}]}]
            - subsystem: sched
              event: sched_process_fork
              selectors: [{matchBinaries: [{operator: Postfix, values: [/timeout]}]}]";
    let state = pod.apply(&spec.replace("FSYNC", &fsync.to_string()));
    assert!(
        state.contains("finishes first") && state.contains("32-bit"),
        "{state}"
    );
    pod.expect(
        &format!("perl -e 'syscall {fsync}, 77; syscall {fchdir}, 77, 1..5'"),
        KILLED,
        &[
            &format!("Post sys_exit {fsync} -9"),
            &format!("Sigkill sys_enter {fchdir} 77 1 2 3 4 5"),
        ],
    );
    pod.expect("timeout 600 true", 0, &["Post sched_process_fork"]);
}

/// A call for each check, with arguments in Perl with which it would succeed or get further than that check.
const CALLS: [(&str, libc::c_long, &str); 21] = [
    ("socket", libc::SYS_socket, "2, 1"),
    ("connect", libc::SYS_connect, "fileno(S), $address, 16"),
    ("bind", libc::SYS_bind, "fileno(S), $address, 16"),
    ("listen", libc::SYS_listen, "fileno(S), 1"),
    ("openat", libc::SYS_openat, "-100, q(new), 0101"),
    ("openat", libc::SYS_openat, "-100, q(file), 01001"),
    ("read", libc::SYS_read, "fileno(F), q(xx), 1"),
    ("write", libc::SYS_write, "fileno(F), q(xx), 1"),
    ("linkat", libc::SYS_linkat, "-100, q(file), -100, q(new)"),
    ("symlinkat", libc::SYS_symlinkat, "q(file), -100, q(new)"),
    ("unlinkat", libc::SYS_unlinkat, "-100, q(file)"),
    ("unlinkat", libc::SYS_unlinkat, "-100, q(empty), 0x200"),
    ("mkdirat", libc::SYS_mkdirat, "-100, q(new)"),
    (
        "renameat2",
        libc::SYS_renameat2,
        "-100, q(file), -100, q(new)",
    ),
    ("fchmodat", libc::SYS_fchmodat, "-100, q(file)"),
    ("fchownat", libc::SYS_fchownat, "-100, q(file), 7"),
    ("chroot", libc::SYS_chroot, "q(empty)"),
    ("mount", libc::SYS_mount, "q(none), q(empty), q(tmpfs)"),
    ("execve", libc::SYS_execve, "q(/bin/false)"),
    ("setuid", libc::SYS_setuid, "7"),
    ("bpf", libc::SYS_bpf, "11, qq(\\0) x 8, 8"),
];

#[test]
fn override_denies_a_system_call_before_it_has_an_effect() {
    let mut pod = Sandbox::new();
    let mut names = Vec::from(CALLS.map(|(name, ..)| format!("sys_{name}")));
    let denied = Vec::from_iter(names.iter().map(|name| format!("Override {name} 4711")));
    names.dedup();
    // None of these calls uses its sixth register, so that one marks the calls of the test.
    let state = pod.apply(&format!(
        r#"lists: [{{name: all, values: [{}]}}]
            enforcers: [{{calls: [sys_symlinkat]}}]
            kprobes:
            - call: list:all
              args: [{{index: 5, type: int}}]
              selectors:
              - matchArgs: [{{index: 5, operator: Equal, values: [4712]}}]
              - matchArgs: [{{index: 5, operator: InRange, values: ['4711:4712']}}]
                matchActions: [{{action: Override, argError: -66}}]
            - call: sys_symlinkat
              args: [{{index: 0, type: string}}]
              selectors:
              - matchArgs: [{{index: 0, operator: Equal, values: ["secret\0"]}}]
                matchActions: [{{action: NotifyEnforcer, argError: 13}}]"#,
        names.join(", ")
    ));
    if !pod.is_full || state.contains("5.15") {
        return assert!(
            state.starts_with("refused") && state.contains("use Sigkill"),
            "{state}"
        );
    }
    assert!(state.contains("security check"), "{state}");
    pod.outside("mkdir -p own/empty; echo text >own/file; ls -l own >before");
    let script = |calls: &str| {
        format!(
            "cd own; unshare -mn perl -e 'sub call {{ my ($mark, $number, @all) = @_; push @all, 0 while @all < 5; \
             my $error = syscall($number, @all, $mark) == -1 ? $! + 0 : 0; syscall {}, (0) x 6; $error }} \
             socket S, 2, 1, 0; open F, q(+<file); $address = pack q(S n N x8), 2, 80, 0x7f000001; {calls}'",
            libc::SYS_getpid
        )
    };
    let calls = CALLS.map(|(name, number, arguments)| {
        format!("call(4711, {number}, {arguments}) == 66 or die q({name});")
    });
    let denied = Vec::from_iter(denied.iter().map(String::as_str));
    pod.expect(&script(&calls.concat()), 0, &denied);
    assert_eq!(
        pod.outside("ls -l own | cmp before && grep -qx text own/file"),
        0
    );
    pod.expect(
        &script(&format!(
            "exit call 4712, {}, -100, q(new)",
            libc::SYS_mkdirat
        )),
        0,
        &["Post sys_mkdirat 4712"],
    );
    pod.expect(
        "LC_ALL=C ln -s secret link 2>&1 | grep -q 'Permission denied' && ln -s secrets link",
        0,
        &["Override sys_symlinkat secret"],
    );
}

#[test]
fn empty_values_and_an_argument_of_a_wrong_type_load_with_a_note() {
    let mut pod = Sandbox::new();
    for (condition, status) in [
        ("matchBinaries: [{operator: NotIn, values: []}]", KILLED),
        ("matchParentBinaries: [{operator: NotPrefix}]", KILLED),
        (
            "matchArgs: [{index: 0, operator: NotPrefix, values: []}]",
            KILLED,
        ),
        ("matchArgs: [{index: 0, operator: Postfix, values: []}]", 0),
    ] {
        let state = pod.apply(&format!(
            "kprobes:
            - call: sys_chdir
              args: [{{index: 0, type: string}}, {{index: 1, type: sock}}]
              selectors: [{{{condition}, matchActions: [{{action: Sigkill}}]}}]"
        ));
        assert!(
            state.contains("without values") && state.contains("args[1]"),
            "{state}"
        );
        assert_eq!(pod.run("cd /").0, status, "{condition}");
    }
}

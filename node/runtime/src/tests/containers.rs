//! Policies apply to a pod's containers, and not to the runtime's processes beside them.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Child, Stdio};

use nix::poll::poll;
use serde_json::json;

use super::KILLED;
use super::sandbox::Sandbox;
use crate::datapath::monotonic_ns;

const SANDBOX: &str = "5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a";
const MONITOR: &str = "crio-conmon-c0de.scope";
const READ: &str = "head -c0 /etc/passwd";
const NO_PASSWD: &str = "kprobes:
            - call: security_file_open
              args: [{index: 0, type: file}]
              selectors:
              - matchArgs: [{index: 0, operator: Equal, values: [/etc/passwd]}]
                matchActions: [{action: Sigkill}]";

/// A hook that acts on each path outside `/app`.
fn allowlist(call: &str, kind: &str, action: &str) -> String {
    format!(
        "
            - call: {call}
              args: [{{index: 0, type: {kind}}}]
              selectors:
              - matchArgs: [{{index: 0, operator: NotPrefix, values: [/app/]}}]
                matchActions: [{{action: {action}}}]"
    )
}

/// Returns a line that moves its shell into a cgroup of the pod, and then becomes the command.
fn enter(cgroup: &str, command: &str) -> String {
    format!("mkdir -p $POD/{cgroup} && echo $$ >$POD/{cgroup}/cgroup.procs && exec {command}")
}

/// Writes the bundle of a container with a hook, which reads the host's `/etc/passwd` from the container's cgroup.
fn bundle(pod: &Sandbox, cgroup: &str, command: &[&str]) {
    let config = json!({
        "ociVersion": "1.0.2",
        "root": {"path": "root"},
        "process": {"cwd": "/", "user": {"uid": 7, "gid": 7}, "args": command},
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"}],
        "hooks": {"createContainer": [{"path": "/bin/sh", "args": ["sh", "-c", format!("cat >/dev/null && {READ}")]}]},
        "linux": {
            "cgroupsPath": format!("/{cgroup}"),
            "namespaces": [{"type": "pid"}, {"type": "mount"}, {"type": "network"}]}});
    fs::write(pod.directory().join("config.json"), config.to_string()).unwrap();
}

/// The runtime takes the pod's cgroup for the root, so it changes no other.
fn invoke(runtime: &str, line: &str) -> String {
    format!(
        "unshare -m sh -c 'mount --bind $POD /sys/fs/cgroup && {runtime} --root $PWD/state {line}' </dev/null"
    )
}

/// The container's program is outside the pod's allowlist, so its status shows the plan of its first instruction.
fn check_hold(pod: &mut Sandbox, runtime: &str) {
    pod.apply(&format!(
        "kprobes:{}",
        allowlist("security_bprm_check", "linux_binprm", "Sigkill")
    ));
    let (id, all) = pod.datapath().pods().unwrap().pop_first().unwrap();
    pod.datapath().set_container([id, all], Some(all)).unwrap();
    pod.datapath().set_holding(true).unwrap();
    for (name, plan, status) in [("side", 0, 0), ("main", all, KILLED)] {
        bundle(pod, name, &["/busybox", "true"]);
        let mut child = pod.command(&invoke(runtime, "run held")).spawn().unwrap();
        let mut was_held = false;
        while child.try_wait().unwrap().is_none() {
            let waiting = pod.datapath().hold.waiting().unwrap();
            if !waiting.processes.is_empty() {
                was_held = true;
                let cgroup = fs::metadata(pod.cgroup().join(name)).unwrap().ino();
                let datapath = pod.datapath();
                datapath.set_container([cgroup, all], Some(plan)).unwrap();
                datapath
                    .hold
                    .release(waiting, monotonic_ns().unwrap())
                    .unwrap();
            }
            let _ = poll(&mut [], 10u8);
        }
        assert_eq!(
            (child.wait().unwrap().code(), was_held),
            (Some(status), true),
            "{name}"
        );
    }
}

fn check_runtime(runtime: &str) {
    let mut pod = Sandbox::new();
    let image = "umask 022 && mkdir -p root/app root/etc && echo app:x:7:7::/: >root/etc/passwd \
        && cp /bin/busybox root && cp /bin/busybox root/app";
    assert_eq!(pod.outside(image), 0);
    let kill = allowlist("security_bprm_check", "linux_binprm", "Sigkill");
    pod.apply(&format!("{NO_PASSWD}{kill}"));
    pod.name_sandbox(SANDBOX);
    let call = |pod: &mut Sandbox, line: &str| pod.observe(&invoke(runtime, line));
    let passed = (0, Vec::<String>::new());
    let killed = |at: &str| (KILLED, vec![format!("Sigkill {at}")]);
    let cases = [
        ("/app/busybox true", passed.clone()),
        ("/busybox true", killed("security_bprm_check /busybox")),
        (
            "/proc/self/root/busybox true",
            killed("security_bprm_check /busybox"),
        ),
        (
            "/app/busybox cat /etc/passwd",
            killed("security_file_open /etc/passwd"),
        ),
    ];
    for (command, expected) in &cases {
        bundle(&pod, "crio-c0de", &Vec::from_iter(command.split(' ')));
        assert_eq!(&call(&mut pod, "run first"), expected, "{command}");
    }

    let sandbox = format!("cri-containerd-{SANDBOX}.scope");
    bundle(
        &pod,
        &sandbox,
        &["/busybox", "grep", "-q", "app", "/etc/passwd"],
    );
    assert_eq!(call(&mut pod, "run pause"), passed);
    for line in ["exec /busybox true", "/busybox true; exit $?"] {
        bundle(&pod, &sandbox, &["/busybox", "sh", "-c", line]);
        assert_eq!(call(&mut pod, "run pause").0, KILLED, "{line}");
    }

    bundle(&pod, "crio-c0de", &["/app/busybox", "sleep", "900"]);
    assert_eq!(call(&mut pod, "create app >/dev/null 2>&1"), passed);
    // The first process waits for its exec while the eBPF programs are replaced.
    pod.stop();
    pod.start();
    pod.name_sandbox(SANDBOX);
    assert_eq!(call(&mut pod, "start app"), passed);
    for (command, expected) in &cases {
        assert_eq!(
            &call(&mut pod, &format!("exec app {command}")),
            expected,
            "{command}"
        );
    }

    // These hooks run before the tracepoint of an exec.
    let mut early = vec![
        allowlist("sys_execve", "string", "Sigkill")
            .replace("string}", "string}, {index: 1, type: uint64}"),
    ];
    if pod.is_full {
        let deny = "Override, argError: -1";
        early.push(allowlist("security_bprm_check", "linux_binprm", deny));
        early.push(allowlist("security_file_open", "file", deny));
    }
    for hook in early {
        pod.apply(&format!("kprobes:{hook}"));
        assert_eq!(call(&mut pod, "exec app /app/busybox true").0, 0, "{hook}");
        let (status, matches) = call(&mut pod, "exec app /busybox true");
        assert!(
            status != 0 && matches.concat().contains(" /busybox"),
            "{hook}: {matches:?}"
        );
    }
    assert_eq!(call(&mut pod, "delete --force app").0, 0);
    check_hold(&mut pod, runtime);
}

#[test]
fn runc_starts_containers_whose_programs_are_covered() {
    check_runtime("runc");
}

#[test]
fn crun_starts_containers_whose_programs_are_covered() {
    check_runtime("crun");
}

#[test]
fn the_name_of_a_cgroup_exempts_only_processes_of_the_host() {
    let mut pod = Sandbox::new();
    pod.apply(NO_PASSWD);
    // A VM has no sandbox.
    assert_eq!(pod.outside(&enter(MONITOR, READ)), KILLED);
    pod.name_sandbox(SANDBOX);
    let within = |cgroup: &str, line: &str| enter(cgroup, &format!("sh -c '{line}'"));
    for cgroup in [MONITOR, SANDBOX, &format!("crio-{SANDBOX}.scope/container")] {
        for (line, status) in [
            (within(cgroup, &format!("{READ}; exit $?")), 0),
            (within(cgroup, &enter("container", READ)), KILLED),
            (within("container", &enter(cgroup, READ)), KILLED),
            (enter(&format!("container/{cgroup}"), READ), KILLED),
        ] {
            assert_eq!(pod.outside(&line), status, "{line}");
        }
    }
    assert_eq!(
        pod.outside(&enter(&SANDBOX.replace('5', "6"), READ)),
        KILLED
    );
    // runc restarts itself like this, before or after it is moved.
    let restart = r#"/proc/self/exe -c ": </etc/passwd""#;
    assert_eq!(pod.outside(&enter("container", restart)), 0);
    assert_eq!(
        pod.outside(&within("container", &format!("exec {restart}"))),
        KILLED
    );
}

#[test]
fn a_container_that_is_restored_without_an_exec_is_covered() {
    let mut pod = Sandbox::new();
    pod.apply(NO_PASSWD);
    pod.name_sandbox(SANDBOX);
    fs::write(
        pod.directory().join("restore.py"),
        include_str!("restore.py"),
    )
    .unwrap();
    let line = "unshare -m ld.so /usr/bin/python3 -S restore.py $POD/container/cgroup.procs";
    assert_eq!(pod.outside(line), KILLED);
    assert!(pod.directory().join("set-up").exists());
}

#[test]
fn a_container_of_another_cgroup_driver_is_covered() {
    let mut pod = Sandbox::new();
    pod.apply(NO_PASSWD);
    pod.name_sandbox(SANDBOX);
    let id = "c0de".repeat(16);
    let (container, sandbox) = (pod.stray(&id), pod.stray(SANDBOX));
    assert_eq!(pod.observe(&enter(&container, READ)).0, KILLED);
    assert_eq!(pod.records[0].process.cgroup, format!("/{id}"));
    assert_eq!(pod.outside(&enter(&sandbox, READ)), 0);
    assert_eq!(pod.outside(&enter(&container.replace("-:", ":"), READ)), 0);
    assert_eq!(
        pod.outside(&enter(&sandbox.replace("..", "container"), READ)),
        KILLED
    );
}

#[test]
fn a_workload_that_never_execs_is_covered() {
    let mut pod = Sandbox::new();
    pod.apply(NO_PASSWD);
    pod.name_sandbox(SANDBOX);
    let script = r#"open C, ">$ENV{POD}/container/cgroup.procs"; print C $$; close C; open P, "/etc/passwd"; open S, ">set-up";
        POSIX::setuid(7); for (1..600) { select undef, undef, undef, 0.1; open P, "/etc/passwd" }"#;
    assert_eq!(pod.outside(&format!("perl -MPOSIX -e '{script}'")), KILLED);
    assert!(pod.directory().join("set-up").exists());
}

#[test]
fn a_workload_within_the_runtime_is_covered_once_it_takes_its_name() {
    let mut pod = Sandbox::new();
    pod.apply("kprobes: [{call: sys_chdir, selectors: [{matchActions: [{action: Sigkill}]}]}]");
    pod.name_sandbox(SANDBOX);
    for (root, name, status) in [
        (".", "wasmedge", KILLED),
        (".", "runc:[2:INIT]", 0),
        ("/", "wasmedge", 0),
    ] {
        let line = format!(
            r#"perl -e 'open C, ">$ENV{{POD}}/container/cgroup.procs"; print C $$; close C; chroot "{root}"; $0 = "{name}"; chdir "/"'"#
        );
        assert_eq!(pod.outside(&line), status, "{line}");
    }
}

#[test]
fn a_sandbox_is_covered_once_a_container_has_shared_its_pid_namespace() {
    let mut pod = Sandbox::new();
    pod.apply(NO_PASSWD);
    pod.name_sandbox(SANDBOX);
    pod.outside("mkfifo ready go");
    let pause = enter(
        SANDBOX,
        r#"sh -c "echo >ready; read x <go; : </etc/passwd; : >passed""#,
    );
    for (join, status) in [("", 0), ("nsenter --pid=/proc/$!/ns/pid_for_children", 1)] {
        let container = enter("container", "/bin/true");
        let line = format!(
            "unshare -fp sh -c '{pause}' & read x <ready; {join} sh -c '{container}'; echo >go; wait; rm passed"
        );
        assert_eq!(pod.outside(&line), status, "{line}");
    }
}

/// Starts a shell in a cgroup. It runs the line when its input closes.
fn waiting(pod: &Sandbox, cgroup: &str, line: &str) -> Child {
    let mut shell = pod.command(&enter(cgroup, &format!("sh -c 'echo; read go; {line}'")));
    let mut child = shell
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

#[test]
fn running_containers_are_covered_after_the_first_start_and_an_upgrade() {
    for is_upgrade in [false, true] {
        let mut pod = Sandbox::new();
        if is_upgrade {
            pod.apply(NO_PASSWD);
        }
        let open = ": </etc/passwd";
        let (fork, moved) = (
            format!("({open}); exit $?"),
            format!("echo $$ >$POD/{MONITOR}/cgroup.procs; {open}"),
        );
        let cases = [
            ("container", open, false),
            ("container", fork.as_str(), false),
            ("container", moved.as_str(), false),
            (SANDBOX, open, true),
            (MONITOR, open, true),
            (MONITOR, fork.as_str(), true),
        ];
        let children = cases.map(|(cgroup, line, _)| waiting(&pod, cgroup, line));
        if is_upgrade {
            pod.stop();
            // Release 0.1.2 has the same layout without these maps.
            assert_eq!(
                pod.outside("cd pins/v3 && rm MARKS SANDBOXES TRACED_SINCE LINEAGES CALLERS CONTAINERS STRAYS STRAY_NAMES HOLD HELD"),
                0
            );
            pod.start();
            assert_eq!(pod.outside(&enter("container", READ)), KILLED);
        }
        pod.apply(NO_PASSWD);
        pod.name_sandbox(SANDBOX);
        pod.datapath().seed().unwrap();
        let passed = children.map(|mut child| child.wait().unwrap().success());
        assert_eq!(
            passed,
            cases.map(|(.., passes)| passes),
            "upgrade: {is_upgrade}"
        );
    }
}

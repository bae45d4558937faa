//! Runs the program as people and scripts do: the command returns, and the device stays.

use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;

const WAIT: Duration = Duration::from_secs(60);

#[test]
fn a_device_in_the_background_holds_nothing_of_its_callers() {
    let name = format!("wb{:x}", std::process::id());
    let folder = tempfile::tempdir().unwrap();
    // Stands for a script's lock, which stays open in every program that the script starts.
    let lock = nix::unistd::dup(tempfile::tempfile().unwrap()).unwrap();
    let locked = std::fs::read_link(format!("/proc/self/fd/{}", lock.as_raw_fd())).unwrap();
    let mut command = Command::new("unshare");
    let child = command
        .args(["--net", env!("CARGO_BIN_EXE_clustermesh-wireguard"), &name])
        .args(["--socket-dir", "."])
        .current_dir(folder.path())
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (sender, receiver) = channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    let came_back = receiver.recv_timeout(WAIT);

    let mut socket = UnixStream::connect(folder.path().join(format!("{name}.sock"))).unwrap();
    let device = getsockopt(&socket, PeerCredentials).unwrap().pid();
    let of_device = |what: &str| std::fs::read_link(format!("/proc/{device}/{what}")).unwrap();
    let works_in = of_device("cwd");
    let files = std::fs::read_dir(format!("/proc/{device}/fd")).unwrap();
    let files: Vec<_> = files
        .filter_map(|file| std::fs::read_link(file.unwrap().path()).ok())
        .collect();
    kill(Pid::from_raw(device), Signal::SIGTERM).unwrap();
    socket.set_read_timeout(Some(WAIT)).unwrap();
    let _ = socket.read(&mut [0]);

    let output = came_back.expect("the command comes back").unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(works_in.to_str(), Some("/"));
    assert!(!files.contains(&locked), "{files:?}");
}

#[cfg(debug_assertions)]
#[test]
fn a_panic_in_any_thread_ends_the_process_and_names_the_thread() {
    for (thread, suffix) in [
        ("worker", "0"),
        ("control", "control"),
        ("socket", "socket"),
        ("handover", "handover"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let output = Command::new("timeout")
            .arg(WAIT.as_secs().to_string())
            .args([
                "unshare",
                "--net",
                env!("CARGO_BIN_EXE_clustermesh-wireguard"),
                "wp",
            ])
            .args([
                "--foreground",
                "--workers=1",
                "--follows=older",
                "--socket-dir=.",
            ])
            .current_dir(folder.path())
            .env(clustermesh_process::tasks::PANIC_VARIABLE, thread)
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{log}");
        let reason = format!("clustermesh-wireguard: device wp: thread `wp-{suffix}` panicked");
        assert!(log.contains(&reason), "{log}");
        assert!(!folder.path().join("wp.sock").exists());
    }
}

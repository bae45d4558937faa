//! Two devices on each side, as while keys change. Packets through the new ones must not overtake those that wait in
//! the old ones, on either side. A process that is stopped for a moment stands for one that gets no processor.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod machines;

use std::os::unix::fs::MetadataExt as _;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use clustermesh_encryption::process::ProcessDevice;
use clustermesh_encryption::userspace::packet_order::HOLD_MS_MAX;
use clustermesh_encryption::{Device as _, launcher};
use clustermesh_encryption_core::key::PrivateKey;
use machines::{Machines, PATIENCE, run, shake_hands};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// Longest stop that proves anything, because packets are held no longer than [`HOLD_MS_MAX`].
const STOP_MAX: Duration = Duration::from_millis(HOLD_MS_MAX / 2);
/// Time for which the old device is stopped while packets go through the new one.
const OVERTAKING: Duration = Duration::from_millis(30);
/// Attempts until a stop was short enough.
const TRIES_MAX: usize = 50;
/// Numbered datagrams before the switch, and after it.
const DATAGRAMS: u32 = 100;

/// Two devices on either side: `o` of the old keys, `n` of the new ones.
struct Pairs {
    machines: Machines,
    dir: TempDir,
}

/// A side's key for the old or the new device.
fn key(side: usize, is_new: bool) -> PrivateKey {
    PrivateKey::from_bytes([1 + u8::try_from(side).unwrap() + 2 * u8::from(is_new); 32])
}

impl Pairs {
    fn name(&self, side: usize, is_new: bool) -> String {
        let letter = if is_new { 'n' } else { 'o' };
        format!("{}{side}{letter}", self.machines.prefix)
    }

    fn device(&self, side: usize, is_new: bool) -> ProcessDevice {
        let (name, other) = (self.name(side, is_new), self.name(side, !is_new));
        self.machines
            .device(side, &name, self.dir.path(), Some(other))
    }

    /// Starts both devices of both sides, which shake hands.
    fn start(test: char) -> Self {
        let pairs = Self {
            machines: Machines::new(test),
            dir: tempfile::tempdir().unwrap(),
        };
        for is_new in [false, true] {
            let devices = [0, 1].map(|side| pairs.device(side, is_new));
            let port = 51_871 + u16::from(is_new);
            shake_hands(&devices, port, |side| key(side, is_new));
        }
        pairs
    }

    /// Sends packets to the other side through one of the two devices.
    fn route(&self, is_new: bool) {
        for side in [0, 1] {
            self.machines.route(side, &self.name(side, is_new));
        }
    }

    fn pid(&self, side: usize, is_new: bool) -> Pid {
        let name = self.name(side, is_new);
        let pattern = format!("-f clustermesh-wireguard.{name}.--socket-dir");
        Pid::from_raw(run("pgrep", &pattern).trim().parse().unwrap())
    }
}

impl Drop for Pairs {
    fn drop(&mut self) {
        for (side, is_new) in [(0, false), (0, true), (1, false), (1, true)] {
            self.machines.remove(side, &self.name(side, is_new));
        }
    }
}

/// A stopped process. It continues when this is dropped, so that a failed test leaves no stopped process behind.
struct Stopped(Pid);

impl Stopped {
    fn new(process: Pid) -> Self {
        kill(process, Signal::SIGSTOP).unwrap();
        let begun = Instant::now();
        // The threads do not stop at the same moment.
        while !is_stopped(process) {
            assert!(begun.elapsed() < PATIENCE, "it does not stop");
            std::thread::yield_now();
        }
        Self(process)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// Whether all threads are stopped (`T`, proc(5)).
fn is_stopped(process: Pid) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap();
    threads.map(|thread| thread.unwrap().path()).all(|thread| {
        let stat = std::fs::read_to_string(thread.join("stat")).unwrap_or_default();
        stat.rsplit(") ")
            .next()
            .is_some_and(|rest| rest.starts_with('T'))
    })
}

/// Sends numbered datagrams from side 0, the second half after the switch to the new devices. Before the first one it
/// stops the old device of `stopped`. That continues `resume_after` the last one. Returns the numbers in order of
/// arrival, and how long packets had to wait.
fn switch(test: char, stopped: usize, resume_after: Duration) -> (Vec<u32>, Duration) {
    let pairs = Pairs::start(test);
    pairs.route(false);
    let [sender, receiver] = [0, 1].map(|side| pairs.machines.socket(side));
    let send = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            sender
                .send_to(&number.to_be_bytes(), "10.9.0.2:7777")
                .unwrap();
        }
    };
    let receive = || {
        let mut room = [0; 4];
        receiver.recv(&mut room).unwrap();
        u32::from_be_bytes(room)
    };
    // Once this datagram has arrived, the path works and both ends know each other's addresses.
    send(u32::MAX - 1..u32::MAX);
    assert_eq!(receive(), u32::MAX - 1);
    let process = Stopped::new(pairs.pid(stopped, false));
    send(0..DATAGRAMS);
    pairs.route(true);
    let begun = Instant::now();
    send(DATAGRAMS..2 * DATAGRAMS);
    let seen = if resume_after.is_zero() {
        // Wait, so that a datagram that overtakes others can arrive.
        receiver.set_read_timeout(Some(OVERTAKING)).unwrap();
        let _ = receiver.peek(&mut [0; 4]);
        drop(process);
        receiver.set_read_timeout(Some(PATIENCE)).unwrap();
        begun.elapsed()
    } else {
        // Datagrams that need not wait for the stopped device arrive while it is stopped.
        let first = receive();
        assert_eq!(first, DATAGRAMS, "the old device is stopped");
        let waited = begun.elapsed();
        drop(process);
        let mut rest: Vec<u32> = (1..2 * DATAGRAMS).map(|_| receive()).collect();
        rest.insert(0, first);
        return (rest, waited);
    };
    let numbers: Vec<u32> = (0..2 * DATAGRAMS).map(|_| receive()).collect();
    // The old device may get no processor until the hold has run out. That is as long a stop.
    let whole = begun.elapsed();
    let has_run_out = numbers != in_order() && whole >= Duration::from_millis(HOLD_MS_MAX);
    (numbers, if has_run_out { whole } else { seen })
}

/// The numbers of a switch whose stop was short.
fn short_switch(test: char, stopped: usize) -> Vec<u32> {
    for _ in 0..TRIES_MAX {
        let (numbers, stop) = switch(test, stopped, Duration::ZERO);
        if stop < STOP_MAX {
            return numbers;
        }
    }
    panic!("this machine stops for longer than {STOP_MAX:?} each time");
}

fn in_order() -> Vec<u32> {
    (0..2 * DATAGRAMS).collect()
}

#[test]
fn packets_do_not_overtake_those_that_wait_in_the_senders_old_device() {
    assert_eq!(short_switch('s', 0), in_order());
}

#[test]
fn packets_do_not_overtake_those_that_wait_in_the_receivers_old_device() {
    assert_eq!(short_switch('r', 1), in_order());
}

#[test]
fn an_old_device_that_hangs_is_not_waited_for_and_nothing_is_lost() {
    let (mut numbers, waited) = switch('h', 0, PATIENCE);
    let least = Duration::from_millis(HOLD_MS_MAX) * 9 / 10;
    assert!(waited >= least, "held for {waited:?} only");
    numbers.sort_unstable();
    assert_eq!(numbers, in_order());
}

/// A launcher in a PID namespace of its own. Its devices end with it, as in a container.
struct Launcher(Child);

impl Launcher {
    fn start(pairs: &Pairs) -> Self {
        let mut command = Command::new("unshare");
        command.args([
            "--pid",
            "--mount-proc",
            "--kill-child",
            env!("CARGO_BIN_EXE_clustermesh-wireguard"),
        ]);
        command
            .args(["--launcher", "--socket-dir"])
            .arg(pairs.dir.path());
        let inode = || {
            pairs
                .dir
                .path()
                .join("launcher")
                .metadata()
                .ok()
                .map(|found| found.ino())
        };
        let (before, begun) = (inode(), Instant::now());
        let launcher = pairs.machines.within(0, || Self(command.spawn().unwrap()));
        while inode() == before || launcher::ping(pairs.dir.path()).is_err() {
            assert!(
                begun.elapsed() < PATIENCE,
                "the launcher does not get ready"
            );
            std::thread::park_timeout(Duration::from_millis(10));
        }
        launcher
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn devices_move_from_launcher_to_launcher_without_an_agent() {
    let pairs = Pairs::start('t');
    pairs.route(false);
    let device = pairs.device(0, false);
    let before = device.describe().unwrap().config;
    let sockets = [0, 1].map(|side| pairs.machines.socket(side));
    let mut running = None;
    for round in 0..3 {
        drop(running.replace(Launcher::start(&pairs)));
        // The route would have gone with the interface.
        for (from, to) in [(0, 1), (1, 0)] {
            sockets[from]
                .send_to(&[round], sockets[to].local_addr().unwrap())
                .unwrap();
            let mut room = [u8::MAX];
            sockets[to].recv(&mut room).unwrap();
            assert_eq!(room, [round]);
        }
        assert_eq!(device.describe().unwrap().config, before);
    }
    drop(running);
    let begun = Instant::now();
    while device.status().is_ok() {
        assert!(begun.elapsed() < PATIENCE, "the device has never moved");
    }
}

#[test]
fn a_container_whose_launcher_has_a_successor_is_live_but_not_ready() {
    let pairs = Pairs::start('v');
    let probes_elsewhere = || {
        ["--check-live", "--check-ready"].map(|flag| {
            let mut command = Command::new("unshare");
            command.args([
                "--pid",
                "--fork",
                env!("CARGO_BIN_EXE_clustermesh-wireguard"),
            ]);
            command
                .args(["--launcher", flag, "--socket-dir"])
                .arg(pairs.dir.path());
            command.status().unwrap().success()
        })
    };
    assert_eq!(probes_elsewhere(), [false, false]);
    let _successor = Launcher::start(&pairs);
    assert_eq!(probes_elsewhere(), [true, false]);
    launcher::check_live(pairs.dir.path()).unwrap();
}

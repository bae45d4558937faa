//! Shared code for tests of the kernel's network.

use std::io::Write as _;
use std::process::{Command, Stdio};

use libc::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};

use super::VethPair;
use super::raw::attribute;

/// A pair of devices whose ends are both in the namespace of the test.
pub const ENDS: VethPair<'static> = VethPair {
    name: "end0",
    peer: "end1",
    peer_namespace: None,
    mtu: 1_400,
    peer_segments_max: None,
};

/// Runs a test in a new network namespace that belongs to the thread and ends with it.
///
/// # Panics
/// As the test does, or without the right to make namespaces.
pub fn in_own_namespace(body: impl Future<Output = ()> + Send) {
    let run = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
            .unwrap_or_else(|error| panic!("run as root: {error}"));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap_or_else(|error| panic!("no runtime: {error}"));
        runtime.block_on(body);
    };
    let ended = std::thread::scope(|scope| scope.spawn(run).join());
    if let Err(cause) = ended {
        std::panic::resume_unwind(cause);
    }
}

/// Runs the program `nft` on this input, and returns its output.
///
/// # Panics
/// It is missing, or fails.
pub fn nft(input: &str) -> String {
    let run = || {
        let mut nft = Command::new("nft");
        nft.args(["-f", "-"]).stdin(Stdio::piped());
        let mut child = nft.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            writeln!(stdin, "{input}")?;
        }
        child.wait_with_output()
    };
    let output = run().unwrap_or_else(|error| panic!("install the package nftables: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_clean = output.status.success() && errors.is_empty();
    assert!(is_clean, "nft: {}: {errors}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns all tables as `nft` lists them, without the values of counters and the time left to set elements.
///
/// # Panics
/// It is missing, fails or warns.
pub fn ruleset() -> String {
    let listed = Command::new("nft").args(["-s", "list", "ruleset"]).output();
    match listed {
        Ok(output) if output.status.success() && output.stderr.is_empty() => {
            String::from_utf8_lossy(&output.stdout).into_owned()
        }
        other => panic!("nft cannot list the ruleset: {other:?}"),
    }
}

/// Asserts that the namespace has the tables that `nft` would make of `text`. The version of `nft` does not matter,
/// because it lists both.
///
/// # Panics
/// They differ.
#[track_caller]
pub fn assert_ruleset(text: &str) {
    let mut expected = String::new();
    in_own_namespace(async {
        nft(text);
        expected = ruleset();
    });
    let found = ruleset();
    assert!(found == expected, "found:\n{found}\nexpected:\n{expected}");
}

/// Creates `set inet firewall banned { type ipv4_addr; }` as nftables 1.1.3 does. Its user data crashes earlier versions.
///
/// # Panics
/// The kernel refused it.
pub fn add_set_of_newer_nft() {
    let message = |kind: u16, flags: u16, body: &[u8]| {
        let length = u32::try_from(20 + body.len()).unwrap_or_default();
        let (kind, flags) = (kind.to_ne_bytes(), flags.to_ne_bytes());
        let inet = [1, 0, 0, 10];
        [
            &length.to_ne_bytes()[..],
            &kind,
            &flags,
            &[0; 8],
            &inet,
            body,
        ]
        .concat()
    };
    // The key's byte order, then its `typeof` as a constant expression, for which earlier versions have no parser.
    let (big_endian, constant) = (2_u32.to_ne_bytes(), 4_u32.to_ne_bytes());
    let user_data = [&[0, 4], &big_endian[..], &[3, 8, 0, 4], &constant, &[1, 0]].concat();
    let table = attribute(1, b"firewall\0");
    let set = [
        table.clone(),
        attribute(2, b"banned\0"),
        // Type and length of the key, and the id in this batch.
        attribute(4, &7_u32.to_be_bytes()),
        attribute(5, &4_u32.to_be_bytes()),
        attribute(10, &1_u32.to_be_bytes()),
        attribute(13, &user_data),
    ];
    let (request, create, acknowledge) = (0x1, 0x401, 0x4);
    let batch = [
        message(0x10, request, &[]),
        message(0xa00, create, &table),
        message(0xa09, create | acknowledge, &set.concat()),
        message(0x11, request, &[]),
    ];
    let send = || {
        let socket = Socket::new(NETLINK_NETFILTER)?;
        socket.send_to(&batch.concat(), &SocketAddr::new(0, 0), 0)?;
        socket.recv_from_full()
    };
    let (answer, _) = send().unwrap_or_else(|error| panic!("nfnetlink: {error}"));
    assert_eq!(answer.get(16..20), Some(&[0; 4][..]), "the kernel's error");
}

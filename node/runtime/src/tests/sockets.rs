//! Packets, and the processes behind sockets. Raw tracepoints have the same programs as functions, at both levels.

use clustermesh_api::tetragon::KprobeSkb;
use clustermesh_api::tetragon::kprobe_argument::Arg;

use super::KILLED;
use super::sandbox::{Sandbox, check_verifier_steps};

/// A connection whose server closes first. One end leaves the pod, and the other waits while that one's packets arrive.
const TALK: &str = r"
    ($leaving, $cgroup, $port) = @ARGV;
    sub leave { open G, qq(>$cgroup/cgroup.procs) or die; print G $$; close G or die }
    sub address { pack q(S n C4 x8), 2, $_[0], 127, 0, 0, $_[1] }
    pipe LISTENS, LISTENING; pipe CONNECTED, CONNECTING;
    if (fork) {
        leave if $leaving eq q(server);
        close CONNECTING; socket S, 2, 1, 0; bind S, address($port, 2) or die; listen S, 1; close LISTENING;
        <CONNECTED>; accept A, S; close A; wait; exit $? >> 8;
    }
    leave if $leaving eq q(client);
    close LISTENING; <LISTENS>; socket C, 2, 1, 0; bind C, address(4000, 1); connect C, address($port, 2) or die; close CONNECTING;
    vec($closed, fileno(C), 1) = 1; select $closed, undef, undef, undef;";

fn in_own_network(script: &str, arguments: &str) -> String {
    format!("unshare -n sh -c 'ip link set lo up; perl -e \"$0\" {arguments}' '{script}'")
}

#[test]
fn packets_are_matched_and_only_their_sender_is_killed() {
    let mut pod = Sandbox::new();
    let spec = "tracepoints:
            - subsystem: net
              event: net_dev_queue
              raw: true
              args: [{index: 0, type: skb}, {index: 0, type: net_device, resolve: dev}]
              selectors:
              - matchArgs:
                - {index: 0, operator: Protocol, values: [IPPROTO_UDP]}
                - {index: 0, operator: DPort, values: [53]}
                - {index: 0, operator: DAddr, values: [127.0.0.2, '::1']}
              - matchArgs: [{index: 0, operator: DPort, values: [53]}]
                matchActions: [{action: Sigkill}]
              - matchArgs: [{index: 0, operator: Protocol, values: [IPPROTO_ICMP]}, {index: 0, operator: DAddr, values: [127.0.0.4]}]
                matchActions: [{action: Sigkill}]";
    let state = pod.apply(spec);
    if state.contains("5.15") {
        return assert!(state.starts_with("refused"), "{state}");
    }
    assert!(
        state.contains("interrupted pod") && state.contains("only within"),
        "{state}"
    );
    let v4 = |from: u8, to: u8, port: u16| {
        let script = format!(
            "socket S, 2, 2, 0; setsockopt S, 1, 36, 7; bind S, pack q(S n C4 x8), 2, 4000, 127, 0, 0, {from}; \
             send S, q(x), 0, pack q(S n C4 x8), 2, {port}, 127, 0, 0, {to}"
        );
        in_own_network(&script, "")
    };
    let sent =
        |action, to| format!("{action} net_dev_queue IPPROTO_UDP 127.0.0.1:4000 -> {to}:53 lo");
    pod.expect(&v4(1, 2, 53), 0, &[&sent("Post", "127.0.0.2")]);
    let [
        Arg::SkbArg(KprobeSkb {
            family,
            len,
            mark,
            proto,
            ..
        }),
        _,
    ] = &pod.arguments[..]
    else {
        panic!("{:?}", pod.arguments);
    };
    assert_eq!((&**family, *len, *mark, *proto), ("AF_INET", 43, 7, 17));
    pod.expect(&v4(1, 3, 53), KILLED, &[&sent("Sigkill", "127.0.0.3")]);
    // The kernel answers with ICMP from its own socket, in an interrupt of the sender.
    pod.expect(&v4(4, 2, 54), 0, &[]);
    // The packet has a header of destination options.
    let v6 = "socket S, 10, 2, 0; setsockopt S, 41, 59, pack q(x2 C2 x4), 1, 4 or die; \
        sub address { pack q(S n x19 C x4), 10, $_[0], 1 } bind S, address(4000); send S, q(x), 0, address(53)";
    pod.expect(
        &in_own_network(v6, ""),
        0,
        &["Post net_dev_queue IPPROTO_UDP [::1]:4000 -> [::1]:53 lo"],
    );
    check_verifier_steps();
}

#[test]
fn a_tracked_socket_keeps_its_process_in_interrupts() {
    let mut pod = Sandbox::new();
    let cgroup = pod.outer_cgroup().display().to_string();
    let talk = |leaving, port| in_own_network(TALK, &format!("{leaving} {cgroup} {port}"));
    if pod.is_full {
        let state = pod.apply(
            "kprobes:
            - call: sk_alloc
              return: true
              returnArg: {type: sock}
              returnArgAction: TrackSock
              selectors: [{matchActions: [{action: NoPost}]}]
            - call: tcp_create_openreq_child
              return: true
              args: [{index: 0, type: sock}]
              returnArg: {type: sock}
              selectors: [{matchReturnActions: [{action: TrackSock}, {action: NoPost}]}]
            - call: __sk_free
              args: [{index: 0, type: sock}]
              selectors: [{matchActions: [{action: UntrackSock, argSock: 0}, {action: NoPost}]}]
            - call: tcp_set_state
              args: [{index: 0, type: sock}, {index: 1, type: int}]
              selectors:
              - matchArgs: [{index: 0, operator: State, values: [TCP_SYN_RECV]}, {index: 1, operator: Equal, values: [1]}]
                matchBinaries: [{operator: Postfix, values: [/perl]}]",
        );
        if state.contains("5.15") {
            return assert!(state.starts_with("refused"), "{state}");
        }
        let accepted = "Post tcp_set_state 127.0.0.2:80 -> 127.0.0.1:4000 1";
        pod.expect(&talk("client", 80), 0, &[accepted]);
        pod.expect(&talk("server", 80), 0, &[]);
    }
    // The states are SYN_SENT, ESTABLISHED and CLOSE_WAIT.
    let state = pod.apply(
        "tracepoints:
            - subsystem: sock
              event: inet_sock_set_state
              raw: true
              args: [{index: 0, type: sock}, {index: 2, type: int}]
              selectors:
              - matchArgs: [{index: 2, operator: Equal, values: [2]}]
                matchActions: [{action: TrackSock, argSock: 0}, {action: NoPost}]
              - matchArgs: [{index: 2, operator: Equal, values: [1]}, {index: 0, operator: DPort, values: [81]}]
                matchActions: [{action: UntrackSock, argSock: 0}, {action: NoPost}]
              - matchArgs: [{index: 2, operator: Equal, values: [8]}]",
    );
    assert!(state.contains("only for tracked sockets"), "{state}");
    let closed = "Post inet_sock_set_state 127.0.0.1:4000 -> 127.0.0.2:80 8";
    pod.expect(&talk("server", 80), 0, &[closed]);
    let mut matches = pod.records.iter().filter(|of| !of.values.is_empty());
    let client = matches.next().unwrap();
    assert!(client.process.binary.ends_with("/perl") && client.parent.binary.ends_with("/perl"));
    assert!(matches.next().is_none(), "a silent match has a record");
    pod.expect(&talk("server", 81), 0, &[]);
    pod.expect(&talk("client", 80), 0, &[]);
}

//! Conditions of this machine that impede traffic though the agent does its part.

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::FOREIGN_PROGRAM;
use clustermesh_ebpf::Overtaken;

use crate::netlink::interface_name;

/// Names the programs of other software that run before ours, and what to do about them.
#[must_use]
pub fn programs_before_ours(overtaken: &[Overtaken]) -> Vec<Condition> {
    let mut found = Vec::new();
    for device in overtaken {
        let index = device.ifindex;
        let interface = interface_name(index).unwrap_or_else(|| format!("interface {index}"));
        let programs = device.by.iter();
        found.extend(programs.map(|program| before_ours(&interface, program)));
    }
    found.sort_by_cached_key(|condition| condition.cause.clone());
    found.dedup();
    found
}

fn before_ours(interface: &str, program: &str) -> Condition {
    let cause = format!(
        "{interface}: the eBPF program {program} runs before those of clustermesh, which see only what it hands on"
    );
    let found = FOREIGN_PROGRAM.raise("", cause);
    if program.starts_with("cil_") {
        return found.with_remedy("it is Cilium's: `cilium-dbg post-uninstall-cleanup` removes what an uninstalled Cilium has left");
    }
    found
}

/// Warns of a pod's interface whose rate another program limits. The limit has no effect, because packets bypass the
/// queue.
#[must_use]
pub fn queue_without_packets(workload: &str, interface: &str) -> String {
    format!(
        "{interface}, the interface of pod {workload}, has a queue of others that limits its rate, and packets go past it"
    )
}

/// Warns that another `device` has the tunnel's port, or that the kernel refused receive offload with this `fault`.
#[must_use]
pub fn tunnel_port(port: u16, offload: Result<Option<String>, String>) -> Option<String> {
    match offload {
        Ok(None) => None,
        Ok(Some(device)) => Some(format!(
            "the VXLAN device {device} has UDP port {port}, as the tunnel has: both work, but tunnel packets are not coalesced, \
             which makes them slower. Set tunnel_port to another port; other nodes learn it"
        )),
        Err(fault) => Some(format!(
            "tunnel packets are not coalesced on receive, which makes them slower: {fault}"
        )),
    }
}

/// Warns of nodes that do not report their tunnel port. This node assumes that theirs is the same as its own.
#[must_use]
pub fn silent_nodes(port: u16, nodes: &[String]) -> Option<String> {
    let nodes = some_of(nodes)?;
    Some(format!(
        "tunnel_port is {port}, and {nodes} do not say theirs: those of Cilium need the same (`tunnelPort`)"
    ))
}

/// Warns of such nodes that are reached over IPv6. Tunnel packets have no checksum there, and Cilium drops them.
#[must_use]
pub fn nodes_over_ipv6(nodes: &[String]) -> Option<String> {
    let nodes = some_of(nodes)?;
    Some(format!(
        "tunnel packets to {nodes} go over IPv6. If those nodes run Cilium, they drop them: give both sides IPv4 addresses on the \
         underlay"
    ))
}

fn some_of(nodes: &[String]) -> Option<String> {
    let (first, more) = nodes.split_first()?;
    Some(match more.len() {
        0 => first.clone(),
        more => format!("{first} and {more} more"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_named_with_its_device_and_what_to_do() {
        let by = ["cil_from_netdev", "counter"].map(str::to_owned).into();
        let lo = Overtaken {
            ifindex: 1,
            by,
            is_gone: false,
        };
        let gone = Overtaken {
            ifindex: 9_999_999,
            ..lo.clone()
        };
        assert!(
            programs_before_ours(&[gone])[0]
                .cause
                .starts_with("interface 9999999: ")
        );
        let texts = programs_before_ours(&[lo.clone(), lo]);
        let [cilium, other] = texts.as_slice() else {
            panic!("{texts:?}");
        };
        assert!(
            cilium.cause.starts_with("lo: ") && cilium.remedy.contains("post-uninstall-cleanup")
        );
        assert!(other.cause.contains("counter") && other.remedy.contains("restart"));
    }
}

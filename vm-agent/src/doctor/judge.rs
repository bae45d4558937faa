//! Turns the facts into lines with remedies. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clustermesh_conditions::catalogue::agent::MTU_BLACK_HOLE;
use clustermesh_conditions::catalogue::doctor::{self as kinds, JOIN_AGAIN};
use clustermesh_conditions::catalogue::kind_of;
use clustermesh_conditions::{Condition, Kind, list, node_state};
use clustermesh_rpc::v1::AgentStatusResponse;
use serde::Serialize;

use crate::resolver::effect::Names;
use crate::{clock, resolver};

/// Oldest kernel that has what the agent needs.
const KERNEL_MIN: (u32, u32) = (5, 10);
/// With less free space, the agent cannot store its state.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Nodes that one line names.
const NODES_NAMED_MAX: usize = 5;

/// How far this machine's `join` came.
#[derive(Debug, PartialEq, Eq)]
pub enum Membership {
    /// It has not begun.
    None,
    /// An agent was started, and there is no configuration.
    HalfWay,
    /// The configuration cannot be used.
    Damaged(String),
    /// It is complete.
    Member,
}

/// Facts about this machine.
#[derive(Debug)]
pub struct Facts {
    /// Reason why this process has fewer rights than the agent needs.
    pub missing_rights: Option<String>,
    /// Only the right to load kernel programs is missing, so the agent works in reduced mode.
    pub lacks_programs: bool,
    /// Release, as `uname -r` prints it.
    pub kernel: String,
    /// `/proc/self/mounts`.
    pub mounts: String,
    /// Whether the kernel supports nftables, or why that is unknown.
    pub has_nftables: Result<bool, String>,
    /// By folder.
    pub free_bytes: BTreeMap<PathBuf, u64>,
    pub now_unix_s: i64,
    /// File with the agent's log, or the command that shows it.
    pub log: String,
    pub membership: Membership,
    /// `None` if encryption is off.
    pub can_encrypt: Option<bool>,
    /// First and last second of the certificate.
    pub certificate: Option<Result<(i64, i64), String>>,
    /// The agent's status, or why there is none.
    pub agent: Option<Result<AgentStatusResponse, String>>,
    /// `None` if the agent is not meant to answer names.
    pub names: Option<Names>,
}

/// One line. The JSON field names are an interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    pub check: &'static str,
    pub ok: bool,
    pub found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The condition that the line shows; empty if it shows none.
    pub conditions: serde_json::Value,
}

fn good(check: &'static str, found: impl Into<String>) -> Check {
    Check {
        check,
        ok: true,
        found: found.into(),
        remedy: None,
        conditions: list::to_json(&[]),
    }
}

fn wrong(kind: &Kind, cause: impl Into<String>) -> Check {
    shown(kind.raise("", cause))
}

fn wrong_with(kind: &Kind, cause: impl Into<String>, remedy: impl Into<String>) -> Check {
    shown(kind.raise("", cause).with_remedy(remedy))
}

/// The line of a condition.
fn shown(condition: Condition) -> Check {
    let counts = !condition.pending || node_state::is_about_session(&condition);
    // Refused records are mostly those of other nodes, and the agent works around a black hole.
    let is_tolerated = node_state::is_refusal(&condition) || MTU_BLACK_HOLE.matches(&condition);
    Check {
        check: kind_of(&condition).check,
        ok: !counts || is_tolerated || !condition.is_fault(),
        found: condition.to_string(),
        remedy: Some(condition.remedy.clone()),
        conditions: list::to_json(&[condition]),
    }
}

/// Nothing is wrong, but it could be better.
fn reduced(check: &'static str, found: impl Into<String>) -> Check {
    Check {
        remedy: Some(
            "for everything else, give the agent CAP_SYS_ADMIN and Linux 5.10 or newer, then \
             `clustermesh-vm leave` and join with a new token"
                .to_owned(),
        ),
        ..good(check, found)
    }
}

/// All checks, from the machine to the mesh.
pub fn judge(facts: &Facts) -> Vec<Check> {
    let mut checks = machine(facts);
    checks.push(match &facts.membership {
        Membership::Member => good("membership", "this machine has joined"),
        Membership::None => good(
            "membership",
            "this machine has not joined; run `clustermesh vm token create` on the operator's machine, and paste the \
             line that it prints here",
        ),
        Membership::HalfWay => wrong(&kinds::VM_JOIN_INTERRUPTED, "a `join` or `leave` was cut off"),
        Membership::Damaged(reason) => wrong(&kinds::VM_CONFIGURATION_DAMAGED, reason),
    });
    if let Some(found) = &facts.certificate {
        checks.push(certificate(found, facts.now_unix_s));
    }
    match &facts.agent {
        None => {}
        Some(Err(reason)) => checks.push(wrong_with(
            &kinds::VM_AGENT_DOWN,
            reason,
            format!(
                "{}; {} says why it ended",
                kinds::VM_AGENT_DOWN.remedy,
                facts.log
            ),
        )),
        Some(Ok(status)) => {
            // These only predict whether the agent can run. Its own mounts may differ, and old kernels have backports.
            let predictions = ["kernel", "cgroups", "bpffs", "wireguard"];
            for check in checks
                .iter_mut()
                .filter(|of| !of.ok && predictions.contains(&of.check))
            {
                *check = good(check.check, format!("{}, but the agent runs", check.found));
            }
            checks.extend(mesh(status));
            checks.extend(names(facts, status));
        }
    }
    checks
}

/// Checks the machine for what the agent needs, even before a `join`.
fn machine(facts: &Facts) -> Vec<Check> {
    let mut checks = vec![match &facts.missing_rights {
        None => good("rights", "enough"),
        Some(_) if facts.lacks_programs => {
            reduced("rights", "enough for reduced mode, without eBPF programs")
        }
        Some(text) => wrong(&kinds::VM_PERMISSIONS_MISSING, text),
    }];
    checks.push(match release(&facts.kernel) {
        Some(found) if found < KERNEL_MIN => wrong(
            &kinds::VM_KERNEL_TOO_OLD,
            format!("Linux {} is too old", facts.kernel),
        ),
        _ => good("kernel", format!("Linux {}", facts.kernel)),
    });
    for (kind, missing) in [
        ("cgroup2", kinds::VM_CGROUPS_MISSING),
        ("bpf", kinds::VM_BPFFS_MISSING),
    ] {
        let name = missing.check;
        checks.push(match mounted(&facts.mounts, kind) {
            Some(place) => good(name, format!("mounted at {place}")),
            None if facts.lacks_programs => good(name, "not needed in reduced mode"),
            None => wrong(&missing, format!("no file system {kind} is mounted")),
        });
    }
    checks.push(match &facts.has_nftables {
        Ok(true) => good("nft", "the kernel supports nftables"),
        Ok(false) => wrong(
            &kinds::VM_NFTABLES_MISSING,
            "the kernel does not support nftables",
        ),
        // The check of the rights has reported the cause.
        Err(_) if facts.missing_rights.is_some() && !facts.lacks_programs => {
            good("nft", "not checked without those permissions")
        }
        Err(reason) => wrong(&kinds::VM_NFTABLES_MISSING, reason),
    });
    if facts.can_encrypt == Some(false) {
        checks.push(wrong(
            &kinds::VM_WIREGUARD_MISSING,
            "encryption is on, and its backend lacks kernel WireGuard or /dev/net/tun",
        ));
    }
    for (folder, free) in &facts.free_bytes {
        let found = format!("{} MiB free in {}", free >> 20, folder.display());
        checks.push(if *free < FREE_BYTES_MIN {
            wrong(&kinds::VM_DISK_FULL, found)
        } else {
            good("disk", found)
        });
    }
    checks
}

/// Major and minor number.
fn release(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
    let mut next = || numbers.next()?.parse().ok();
    Some((next()?, next()?))
}

/// Mount point of the first file system of this kind.
fn mounted<'a>(mounts: &'a str, kind: &str) -> Option<&'a str> {
    let mut lines = mounts.lines().map(|line| line.split(' '));
    lines.find_map(|mut fields| {
        let place = fields.nth(1)?;
        (fields.next()? == kind).then_some(place)
    })
}

fn certificate(found: &Result<(i64, i64), String>, now_unix_s: i64) -> Check {
    let kind = &kinds::VM_CERTIFICATE_UNUSABLE;
    let date = clock::date;
    match found {
        Err(reason) => wrong(kind, reason),
        Ok((from, _)) if now_unix_s < *from => wrong_with(
            kind,
            format!(
                "it is valid only from {} on, but this machine's clock says {}",
                date(*from),
                date(now_unix_s)
            ),
            clock::REMEDY,
        ),
        Ok((_, until)) if now_unix_s > *until => wrong_with(
            kind,
            format!(
                "it expired {}, and this machine's clock says {}",
                date(*until),
                date(now_unix_s)
            ),
            format!(
                "if the clock is wrong, {}. If it is right, the agent gets a new certificate once it reaches the server; \
                 if the server refuses that, {JOIN_AGAIN}",
                clock::REMEDY
            ),
        ),
        Ok((_, until)) => good(kind.check, format!("valid until {}", date(*until))),
    }
}

/// Checks the status of the running agent.
fn mesh(status: &AgentStatusResponse) -> Vec<Check> {
    let (lost, others): (Vec<_>, Vec<_>) = node_state::of_agent(status)
        .iter()
        .cloned()
        .partition(node_state::is_about_session);
    let mut checks = vec![good("agent", "it runs")];
    checks.extend(lost.into_iter().map(shown));
    let own = status.endpoints.first();
    if status.server_connected {
        checks.push(good(
            "server",
            format!("connected to cluster {}", status.cluster),
        ));
        checks.push(match own {
            Some(own) if own.registered => good(
                "workload",
                format!(
                    "{}/{}, {}",
                    own.namespace,
                    own.name,
                    own.addresses.join(" ")
                ),
            ),
            _ => wrong(
                &kinds::VM_NOT_REGISTERED,
                "the server has not stored this machine's addresses",
            ),
        });
    }
    if !status.reduced.is_empty() {
        let missing = status.missing.join("; ");
        let found = format!("reduced, because {}. It lacks: {missing}", status.reduced);
        checks.push(reduced("mode", found));
    }
    checks.extend(nodes(status));
    checks.extend(others.into_iter().map(shown));
    checks
}

/// Whether the machine's programs find services by name.
fn names(facts: &Facts, status: &AgentStatusResponse) -> Option<Check> {
    let agent = resolver::agent_address(status)?;
    Some(match facts.names.as_ref()?.problem(agent) {
        None => good("names", "services are reached by name"),
        Some((found, remedy)) => wrong_with(&kinds::VM_NAMES_UNRESOLVED, found, remedy),
    })
}

fn nodes(status: &AgentStatusResponse) -> Option<Check> {
    let total = status.paths.len();
    if total == 0 {
        return None;
    }
    let silent = status.paths.iter().filter(|path| !path.answers);
    let mut named: Vec<String> = silent
        .map(|path| format!("{}/{}", path.cluster, path.node))
        .collect();
    if named.is_empty() {
        // Path probes are rare, so their last answers may predate the loss of the server.
        let found = format!("all {total} answered their last probes");
        return status.server_connected.then(|| good("nodes", found));
    }
    let count = named.len();
    if count > NODES_NAMED_MAX {
        named.truncate(NODES_NAMED_MAX);
        named.push("…".to_owned());
    }
    Some(wrong(
        &kinds::VM_NODES_SILENT,
        format!("{count} of {total} do not answer: {}", named.join(", ")),
    ))
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::catalogue::{agent, features, in_force};
    use clustermesh_rpc::v1::{LocalEndpoint, PathStatus};

    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn healthy() -> Facts {
        let own = LocalEndpoint {
            namespace: "shop".to_owned(),
            name: "db-1".to_owned(),
            addresses: vec!["10.1.3.1".to_owned(), "fd00::1".to_owned()],
            registered: true,
            ..LocalEndpoint::default()
        };
        let path = PathStatus {
            cluster: "a".to_owned(),
            node: "n1".to_owned(),
            answers: true,
            ..PathStatus::default()
        };
        Facts {
            missing_rights: None,
            lacks_programs: false,
            kernel: "6.1.0-32-amd64".to_owned(),
            mounts: "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\nbpf /sys/fs/bpf bpf rw 0 0\n"
                .to_owned(),
            has_nftables: Ok(true),
            free_bytes: BTreeMap::from([("/var/lib".into(), 1 << 30)]),
            now_unix_s: NOW,
            log: "the log".to_owned(),
            membership: Membership::Member,
            can_encrypt: Some(true),
            certificate: Some(Ok((NOW - 10, NOW + 10))),
            agent: Some(Ok(AgentStatusResponse {
                server_connected: true,
                endpoints: vec![own],
                paths: vec![path],
                ..AgentStatusResponse::default()
            })),
            names: Some(Names {
                agent_answers: true,
                resolves: true,
                setup: resolver::effect::Setup::File("nameserver 192.0.2.53\n".to_owned()),
            }),
        }
    }

    /// Names of the checks that found something wrong, with what helps.
    fn faults(facts: &Facts) -> Vec<(&'static str, String)> {
        let checks = judge(facts).into_iter().filter(|check| !check.ok);
        let named = checks.map(|check| (check.check, check.remedy.unwrap_or_default()));
        named.collect()
    }

    #[test]
    fn a_healthy_machine_has_no_faults_nor_has_one_that_may_join() {
        assert_eq!(faults(&healthy()), []);
        let fresh = Facts {
            membership: Membership::None,
            certificate: None,
            agent: None,
            names: None,
            ..healthy()
        };
        assert_eq!(faults(&fresh), []);
    }

    #[test]
    fn every_condition_has_a_line_and_only_raised_faults_of_this_machine_fail() {
        for (kind, pending, name, ok) in [
            (agent::FOREIGN_PROGRAM, false, "host", true),
            (in_force::PROXY_FAILS, false, "in force", false),
            (in_force::NOT_ENFORCED, false, "in force", false),
            (features::VM_EGRESS_FAILS, false, "egress", false),
            (features::VM_EGRESS_FAILS, true, "egress", true),
            (in_force::MALFORMED, false, "in force", true),
            (agent::RECORD_CACHE_FAILS, false, "records", true),
        ] {
            let mut facts = healthy();
            let status = facts.agent.as_mut().unwrap().as_mut().unwrap();
            status.conditions = Some(
                vec![Condition {
                    pending,
                    ..kind.raise("", "why")
                }]
                .into(),
            );
            let checks = judge(&facts);
            let line = checks
                .iter()
                .find(|line| line.conditions[0]["code"] == kind.code)
                .unwrap();
            assert_eq!((line.check, line.ok), (name, ok), "{line:?}");
        }
    }

    #[test]
    fn a_running_agent_counts_more_than_versions_and_mounts() {
        let mut facts = Facts {
            kernel: "4.18.0-553.el8".to_owned(),
            mounts: String::new(),
            ..healthy()
        };
        assert_eq!(faults(&facts), []);
        facts.agent = Some(Err("no answer".to_owned()));
        assert_eq!(faults(&facts).len(), 4);
    }

    #[test]
    fn each_thing_that_is_missing_is_named() {
        let bare = Facts {
            missing_rights: Some("run it as root".to_owned()),
            kernel: "4.19.0".to_owned(),
            mounts: "tmpfs / tmpfs rw 0 0\n".to_owned(),
            has_nftables: Ok(false),
            can_encrypt: Some(false),
            free_bytes: BTreeMap::from([("/var/lib".into(), 1 << 20)]),
            membership: Membership::HalfWay,
            certificate: None,
            agent: None,
            ..healthy()
        };
        let names: Vec<_> = faults(&bare).into_iter().map(|(name, _)| name).collect();
        let expected = [
            "rights",
            "kernel",
            "cgroups",
            "bpffs",
            "nft",
            "wireguard",
            "disk",
            "membership",
        ];
        assert_eq!(names, expected);
    }

    #[test]
    fn a_machine_in_reduced_mode_is_healthy_and_told_what_it_lacks() {
        let mut facts = Facts {
            missing_rights: Some("this needs CAP_SYS_ADMIN".to_owned()),
            lacks_programs: true,
            mounts: "tmpfs / tmpfs rw 0 0\n".to_owned(),
            ..healthy()
        };
        if let Some(Ok(status)) = &mut facts.agent {
            status.reduced = "no rights".to_owned();
            status.missing = vec!["flows".to_owned(), "policies".to_owned()];
        }
        assert_eq!(faults(&facts), []);
        let checks = judge(&facts);
        let mode = checks.iter().find(|check| check.check == "mode").unwrap();
        assert!(mode.found.ends_with("flows; policies"), "{mode:?}");
        // Without the rights for the network, there is no mode at all.
        facts.lacks_programs = false;
        assert_eq!(faults(&facts)[0].0, "rights");
    }

    #[test]
    fn a_clock_and_a_certificate_that_disagree_are_both_named() {
        for (validity, helps) in [
            ((NOW + 5, NOW + 9), "timedatectl"),
            ((NOW - 9, NOW - 5), "new certificate"),
        ] {
            let facts = Facts {
                certificate: Some(Ok(validity)),
                ..healthy()
            };
            let found = faults(&facts);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(
                found[0].0 == "certificate" && found[0].1.contains(helps),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_copy_is_told_to_leave_and_a_silent_node_is_named() {
        let mut facts = healthy();
        let Some(Ok(status)) = &mut facts.agent else {
            unreachable!()
        };
        status.server_connected = false;
        let refused = Condition {
            pending: true,
            ..agent::SESSION_REFUSED.raise("", "a session is open")
        };
        status.conditions = Some(vec![refused.with_remedy("it is a copy of another one")].into());
        assert!(nodes(status).is_none());
        status.paths[0].answers = false;
        facts.names.as_mut().unwrap().resolves = false;
        let found = faults(&facts);
        let names: Vec<_> = found.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["server", "nodes", "names"]);
        assert!(found[0].1.contains("copy of another one"), "{found:?}");
        assert!(found[2].1.ends_with("nameserver 10.1.3.1"), "{found:?}");
        facts.agent = Some(Err("nobody answers".to_owned()));
        assert_eq!(faults(&facts)[0].0, "agent");
    }
}

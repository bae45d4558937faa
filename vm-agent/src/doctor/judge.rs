//! Turns the facts into lines with remedies. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clustermesh_api::v1::AgentStatusResponse;
use serde::Serialize;

use crate::resolver::effect::Names;
use crate::{clock, resolver};

/// Oldest kernel that has what the agent needs.
const KERNEL_MIN: (u32, u32) = (5, 10);
/// With less free space, the agent cannot store its state.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Nodes that one line names.
const NODES_NAMED_MAX: usize = 5;
/// Advice for a machine that has to join again.
const ANEW: &str =
    "run `clustermesh-vm leave` here, then paste a new command from `clustermesh vm token create`";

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
}

fn good(check: &'static str, found: impl Into<String>) -> Check {
    Check {
        check,
        ok: true,
        found: found.into(),
        remedy: None,
    }
}

fn wrong(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Check {
    Check {
        ok: false,
        remedy: Some(remedy.into()).filter(|remedy| !remedy.is_empty()),
        ..good(check, found)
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
        Membership::HalfWay => wrong(
            "membership",
            "a `join` or `leave` was cut off",
            "run `clustermesh-vm leave`",
        ),
        Membership::Damaged(reason) => wrong("membership", reason, "correct that file"),
    });
    if let Some(found) = &facts.certificate {
        checks.push(certificate(found, facts.now_unix_s));
    }
    match &facts.agent {
        None => {}
        Some(Err(reason)) => checks.push(wrong(
            "agent",
            reason,
            format!(
                "start it with `systemctl restart clustermesh-vm`; {} says why it ended",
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
        Some(text) => wrong("rights", text, ""),
    }];
    checks.push(match release(&facts.kernel) {
        Some(found) if found < KERNEL_MIN => wrong(
            "kernel",
            format!("Linux {} is too old", facts.kernel),
            format!("install {}.{} or newer", KERNEL_MIN.0, KERNEL_MIN.1),
        ),
        _ => good("kernel", format!("Linux {}", facts.kernel)),
    });
    for (kind, name, remedy) in [
        ("cgroup2", "cgroups", "mount -t cgroup2 none /sys/fs/cgroup"),
        ("bpf", "bpffs", "mount -t bpf bpf /sys/fs/bpf"),
    ] {
        checks.push(match mounted(&facts.mounts, kind) {
            Some(place) => good(name, format!("mounted at {place}")),
            None if facts.lacks_programs => good(name, "not needed in reduced mode"),
            None => wrong(name, format!("no file system {kind} is mounted"), remedy),
        });
    }
    checks.push(match &facts.has_nftables {
        Ok(true) => good("nft", "the kernel supports nftables"),
        Ok(false) => wrong(
            "nft",
            "the kernel does not support nftables",
            "run `modprobe nf_tables`, or install a kernel with CONFIG_NF_TABLES",
        ),
        // The check of the rights has reported the cause.
        Err(_) if facts.missing_rights.is_some() && !facts.lacks_programs => {
            good("nft", "not checked without those permissions")
        }
        Err(reason) => wrong("nft", reason, ""),
    });
    if facts.can_encrypt == Some(false) {
        checks.push(wrong(
            "wireguard",
            "encryption is on, and its backend lacks kernel WireGuard or /dev/net/tun",
            "run `modprobe wireguard` or `modprobe tun`; give a container the device /dev/net/tun",
        ));
    }
    for (folder, free) in &facts.free_bytes {
        let found = format!("{} MiB free in {}", free >> 20, folder.display());
        checks.push(if *free < FREE_BYTES_MIN {
            wrong(
                "disk",
                found,
                "free disk space: the agent stores its state there",
            )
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
    let name = "certificate";
    let date = clock::date;
    match found {
        Err(reason) => wrong(name, reason, ANEW),
        Ok((from, _)) if now_unix_s < *from => wrong(
            name,
            format!(
                "it is valid only from {} on, but this machine's clock says {}",
                date(*from),
                date(now_unix_s)
            ),
            clock::REMEDY,
        ),
        Ok((_, until)) if now_unix_s > *until => wrong(
            name,
            format!(
                "it expired {}, and this machine's clock says {}",
                date(*until),
                date(now_unix_s)
            ),
            format!(
                "if the clock is wrong, {}. If it is right, the agent gets a new certificate once it reaches the server; \
                 if the server refuses that, {ANEW}",
                clock::REMEDY
            ),
        ),
        Ok((_, until)) => good(name, format!("valid until {}", date(*until))),
    }
}

/// Checks the status of the running agent.
fn mesh(status: &AgentStatusResponse) -> Vec<Check> {
    let mut checks = vec![good("agent", "it runs"), server(status)];
    let own = status.endpoints.first();
    if status.server_connected {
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
                "workload",
                "the server has not stored this machine's addresses",
                "the agent's log says why",
            ),
        });
    }
    if !status.reduced.is_empty() {
        let missing = status.missing.join("; ");
        let found = format!("reduced, because {}. It lacks: {missing}", status.reduced);
        checks.push(reduced("mode", found));
    }
    checks.extend(nodes(status));
    let warnings = status.warnings.iter().map(|text| ("warning", text));
    let faults = status.policy_faults.iter().map(|text| ("policy", text));
    checks.extend(
        warnings
            .chain(faults)
            .map(|(name, text)| wrong(name, text, "")),
    );
    checks
}

/// Whether the machine's programs find services by name.
fn names(facts: &Facts, status: &AgentStatusResponse) -> Option<Check> {
    let agent = resolver::agent_address(status)?;
    Some(match facts.names.as_ref()?.problem(agent) {
        None => good("names", "services are reached by name"),
        Some((found, remedy)) => wrong("names", found, remedy),
    })
}

fn server(status: &AgentStatusResponse) -> Check {
    if status.server_connected {
        return good("server", format!("connected to cluster {}", status.cluster));
    }
    let problem = status.server_problem.as_str();
    // The agent's session writes the kind of a refusal like this.
    let remedy = if problem.contains("(Conflict)") {
        format!("if this machine is a copy of another one, {ANEW}. The other one stays a member")
    } else if problem.contains("was revoked") {
        ANEW.to_owned()
    } else if problem.contains("machine_networks") {
        format!("name this machine's network in the servers' `machine_networks`, or {ANEW}")
    } else if clock::is_about_time(problem) {
        format!("if this machine's clock is wrong, {}", clock::REMEDY)
    } else {
        "let this machine reach the servers' TCP ports. If they have moved to hosts that it does not know, put one into \
         `server.endpoints` of vm.toml. Until then it learns no new backends".to_owned()
    };
    let found = if problem.is_empty() {
        "no session yet"
    } else {
        problem
    };
    wrong("server", found, remedy)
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
        return Some(good("nodes", format!("all {total} answer")));
    }
    let count = named.len();
    if count > NODES_NAMED_MAX {
        named.truncate(NODES_NAMED_MAX);
        named.push("…".to_owned());
    }
    Some(wrong(
        "nodes",
        format!("{count} of {total} do not answer: {}", named.join(", ")),
        "let UDP port 8472 through between them and this machine, with encryption 51871 and 51872",
    ))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::v1::{LocalEndpoint, PathStatus};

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
        status.server_problem =
            "the server refuses this node (Conflict): node db-1: a session is open".to_owned();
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

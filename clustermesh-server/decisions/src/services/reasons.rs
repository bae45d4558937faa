//! Says why backends are not ready, in words that peers may read.
//!
//! The text names no pod, count or time. So it changes far less often than the slice that carries it.

use std::collections::BTreeSet;

use clustermesh_api::limits::MAX_PROBLEM_BYTES;
use clustermesh_api::manifest::{ExportedPort, ServicePort};
use clustermesh_api::records::{PortReadiness, Readiness};

/// Peers know a hung backend by these words, because its conditions are those of a terminating one.
pub(super) const HANGS: &str = "it hangs, and accepts no connections";
/// A node's problem begins like this if it does not forward to an exported host, whatever that host's health.
pub(super) const NO_EXPORT: &str = "no export: ";
/// Different reasons in one slice.
const REASONS_MAX: usize = 3;
/// The problems of declared checks begin like this.
const CHECKS: [&str; 3] = ["check TCP ", "check HTTP ", "check GRPC "];
/// The agent's own findings begin like this. A VM's check command may print anything, also secrets.
const PUBLIC: [&str; 6] = [
    "connection refused",
    "no answer within ",
    "no program ",
    NO_EXPORT,
    "No route to host",
    "Network is unreachable",
];

/// The reason of a Workload that is declared not ready. `detail` is its annotation.
pub(super) fn of_workload(detail: Option<&String>) -> String {
    match detail {
        Some(detail) => format!("the pod is not ready: {detail:.MAX_PROBLEM_BYTES$}"),
        None => "the pod is not ready: it is starting, or fails its readiness probe".to_owned(),
    }
}

/// The reason of the first port that hangs, or else fails its probes.
pub(super) fn of_probes(ports: &[ServicePort], readiness: Option<&Readiness>) -> Option<String> {
    let probes = ports
        .iter()
        .filter_map(|port| readiness?.port(port.target(), port.protocol.name()));
    let probe = probes
        .filter(|probe| !probe.ready && !probe.problem.is_empty())
        .min_by_key(|probe| !probe.hangs)?;
    Some(of_probe(probe, probe.port))
}

/// The reason of the first port of an exported host that fails a node's checks.
pub(super) fn of_host(ports: &[ExportedPort], readiness: &Readiness) -> Option<String> {
    ports.iter().find_map(|port| {
        let probe = readiness.port(port.router_port, port.protocol.name())?;
        (!probe.ready).then(|| of_probe(probe, port.port))
    })
}

fn of_probe(probe: &PortReadiness, port: u16) -> String {
    let problem = probe.problem.as_str();
    let text = match problem.rsplit_once(": ") {
        _ if probe.hangs => format!("{HANGS}: {problem}"),
        // A check's path may contain a token.
        Some((check, outcome)) if CHECKS.iter().any(|start| check.starts_with(start)) => {
            format!("its health check fails: {outcome}")
        }
        _ if PUBLIC.iter().any(|start| problem.starts_with(start)) => problem.to_owned(),
        _ => "a check on its host fails".to_owned(),
    };
    format!("port {port}/{}: {text}", probe.protocol)
}

/// The annotation of a slice whose backends have these reasons.
pub(super) fn joined<'a>(reasons: impl Iterator<Item = &'a str>) -> Option<String> {
    let first = Vec::from_iter(BTreeSet::from_iter(reasons).into_iter().take(REASONS_MAX));
    (!first.is_empty()).then(|| format!("{:.MAX_PROBLEM_BYTES$}", first.join("; ")))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn neither_a_commands_output_nor_a_checks_path_is_published() {
        let ports: Vec<ServicePort> = from_value(json!([{"port": 80}])).unwrap();
        for (problem, published) in [
            ("connection refused", "connection refused"),
            (
                "check HTTP 80/up?token=x: status 503",
                "its health check fails: status 503",
            ),
            (
                "psql: exit status: 2: wrong password x",
                "a check on its host fails",
            ),
        ] {
            let probe = json!({"port": 80, "protocol": "TCP", "ready": false, "problem": problem});
            let readiness: Readiness = from_value(json!({"ports": [probe]})).unwrap();
            assert_eq!(
                of_probes(&ports, Some(&readiness)),
                Some(format!("port 80/TCP: {published}"))
            );
        }
    }

    #[test]
    fn a_further_backend_with_a_known_reason_changes_no_slice() {
        assert_eq!(
            joined(["b", "a", "b"].into_iter()),
            joined(["a", "b"].into_iter())
        );
        assert_eq!(joined(["d", "c", "b", "a"].into_iter()).unwrap(), "a; b; c");
    }
}

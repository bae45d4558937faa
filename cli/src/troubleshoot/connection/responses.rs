//! Judges the request of a URL. Pure.

use clustermesh_conditions::Verdict;
use clustermesh_explain::Stage;
use clustermesh_node_core::diagnosis::Response;

use super::destination::Request;
use super::evidence::{Evidence, answered};
use super::report::{Finding, Step};

const READ_LOGS: &str = "check the URL, and read the backend's log; `clustermesh flows` shows what a proxy on the way has answered";

/// Empty without a URL, and where the handshakes already show the fault.
pub fn findings(evidence: &Evidence) -> Vec<Finding> {
    let get = match evidence
        .request
        .as_ref()
        .filter(|_| answered(evidence.calls()) > 0)
    {
        None => return Vec::new(),
        Some(Request::Http(get)) => get,
        Some(Request::Tls(_)) => {
            let untried = Step::Connection
                .finding(
                    Verdict::Warning,
                    "the port answers, but TLS and the request were not tried",
                )
                .remedy("try those with the application's own client, which has its certificates");
            return vec![recorded_refusal(evidence).unwrap_or(untried)];
        }
    };
    let mut findings = Vec::new();
    for (index, (address, response)) in evidence.responses().iter().enumerate() {
        let way = evidence
            .ways()
            .iter()
            .find(|way| way.to.address == address.ip());
        let receiver = way.map_or_else(|| address.to_string(), |way| way.to.to_string());
        let request = format!("GET {} to {receiver}", get.path());
        let mut finding = match response {
            Response::Denied => recorded_refusal(evidence).unwrap_or_else(|| {
                Step::IngressPolicy.fails(
                    format!("a network policy answers {request} with status 403"),
                    format!(
                        "in the backend's cluster, allow that request of {} in an HTTP rule; `clustermesh explain --path` with --peer-context or --peer-endpoint names the policy",
                        evidence.from
                    ),
                )
            }),
            Response::Status(code) => of_status(evidence, *code, &request),
            Response::Unconnected => Step::Connection.fails(format!("{request} gets no connection"), "run this command for single backends"),
            Response::Failed(error) => Step::Backend.fails(format!("{request}: {error}"), READ_LOGS),
        };
        // The load balancer or a route may avoid this backend, or rewrite the path.
        if index > 0 && *response != Response::Denied {
            if finding.result < Verdict::Failing {
                continue;
            }
            finding.result = Verdict::Warning;
        }
        findings.push(finding);
    }
    // A backend's denial names its cluster, and that of the Service's address does not.
    findings.reverse();
    if findings.is_empty() {
        findings.push(
            Step::Connection
                .unknown("the agent has sent no request")
                .remedy("read the log of the client's agent, and try again"),
        );
    }
    findings
}

fn of_status(evidence: &Evidence, code: u16, request: &str) -> Finding {
    let text = format!("{request} gets status {code}");
    let result = match code {
        200..400 => return Step::Backend.ok(text),
        // A gateway's or a sidecar's policy has other words than ours.
        403 => Verdict::Failing,
        // The application's own request may have the credentials or the method that this one lacks.
        400..500 => Verdict::Warning,
        _ => Verdict::Failing,
    };
    let refusal = recorded_refusal(evidence).filter(|_| matches!(code, 400 | 403));
    refusal.unwrap_or_else(|| Step::Backend.finding(result, text).remedy(READ_LOGS))
}

fn recorded_refusal(evidence: &Evidence) -> Option<Finding> {
    let refusal = evidence.refusal.as_ref()?;
    let step = match refusal.stage {
        Stage::Leave => Step::EgressPolicy,
        Stage::Travel | Stage::Enter => Step::IngressPolicy,
    };
    Some(step.fails(
        format!("{}: {}", refusal.rules.first()?.policy, refusal.text),
        format!(
            "allow that for {} in the policy's L7 rules; `clustermesh explain` lists them",
            evidence.from
        ),
    ))
}

//! Finds the step at which packets to one receiver end. Pure.

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::certificates::PEER_EXPIRED;
use clustermesh_conditions::catalogue::in_force::PROXY_FAILS;
use clustermesh_conditions::catalogue::kind_of;
use clustermesh_conditions::catalogue::mesh::{
    CALLS_WITHOUT_PROXY, MTLS_REMEDY, NODE_DEAD, NODE_UNREACHABLE, PEER_DISCONNECTED,
};
use clustermesh_conditions::catalogue::paths::CONNTRACK_FULL;
use clustermesh_conditions::mesh::PeerPath;
use clustermesh_explain::{Kind, Side, Stage, Verdict, Way};
use clustermesh_node_core::diagnosis::{CALLS, Call, Dropped, MTLS_PORT, Probed};
use clustermesh_rpc::v1::denial::Reason;
use clustermesh_rpc::v1::{Denial, FlowEnd};

use super::evidence::{Evidence, POLICY_DENIED, answered};
use super::report::{Finding, Step};
use crate::conditions;

/// Recorded facts go before conclusions from silence. `None` if the receiver answers, or nothing speaks against it.
pub fn blame(evidence: &Evidence, way: &Way) -> Option<Finding> {
    let probed = evidence.probed(way);
    if probed.is_some_and(|probed| evidence.proves(&probed.calls)) {
        return None;
    }
    let dropped_at = |stage| {
        way.steps
            .iter()
            .find(|step| step.stage == stage && step.verdict == Verdict::Dropped)
    };
    // Without a request, L7 rules drop a connection only for want of a proxy.
    let remedy = |has_no_rules: bool, allow: String| match has_no_rules {
        true => allow,
        false => PROXY_FAILS.remedy.to_owned(),
    };
    if let Some(step) = dropped_at(Stage::Leave) {
        return Some(Step::EgressPolicy.fails(
            &step.text,
            remedy(step.rules.is_empty(), allow_egress(evidence)),
        ));
    }
    // A refusal has come back over the path.
    let is_silent = probed
        .is_some_and(|probed| probed.echoes == Some(0) && !probed.calls.contains(&Call::Refused));
    if is_silent {
        let Side { node, cluster, .. } = &way.to;
        let own = evidence
            .source
            .as_ref()
            .map_or("", |source| source.node.as_str());
        let text = format!(
            "node {node} of cluster {cluster} answers none of {CALLS} probes from node {own}"
        );
        return Some(broken_path(evidence, &way.to, text));
    }
    if let Some(step) = dropped_at(Stage::Travel) {
        let finding = broken_path(evidence, &way.to, step.text.clone());
        // The last report of an agent that does not answer may be old.
        return Some(match evidence.dialled {
            Some(_) => finding,
            None => Step::Path.unknown(finding.text).remedy(finding.remedy),
        });
    }
    if let Some(step) = dropped_at(Stage::Enter) {
        return Some(Step::IngressPolicy.fails(
            &step.text,
            remedy(step.rules.is_empty(), allow_ingress(evidence, way)),
        ));
    }
    let mut drops = evidence.dialled.iter().flat_map(|dialled| &dialled.drops);
    match drops.find(|dropped| dropped.remote == way.to.address) {
        Some(dropped) => Some(own_drop(evidence, dropped, "packets")),
        None => unanswered(
            evidence,
            way,
            probed.filter(|probed| answered(&probed.calls) == 0)?,
        ),
    }
}

/// A drop on the source's node.
pub fn own_drop(evidence: &Evidence, dropped: &Dropped, what: &str) -> Finding {
    let Dropped {
        remote,
        reason,
        policies,
    } = dropped;
    if reason != POLICY_DENIED {
        let text = format!("the source's node drops {what} to {remote}: {reason}");
        return Step::Path.fails(text, "docs/reference/drop-reasons.md explains that reason");
    }
    let text = format!(
        "network policy {} drops {what} to {remote}",
        policies.join(", ")
    );
    Step::EgressPolicy.fails(text, allow_egress(evidence))
}

fn allow_egress(evidence: &Evidence) -> String {
    format!(
        "allow that destination and port in an egress rule for {}",
        evidence.from
    )
}

fn allow_ingress(evidence: &Evidence, way: &Way) -> String {
    let (from, own, Side { cluster, name, .. }) =
        (&evidence.from, &evidence.status.cluster, &way.to);
    let mut remedy = format!(
        "in cluster {cluster}, allow {from} of cluster {own} in an ingress rule for {name}"
    );
    if cluster != own {
        remedy += "; `clustermesh explain` with --peer-context or --peer-endpoint names the policy";
    }
    remedy
}

fn fault_between<'a>(
    evidence: &'a Evidence,
    to: &Side,
    is_wanted: impl Fn(&Condition) -> bool,
) -> Option<&'a Condition> {
    let mut all = evidence.conditions.iter();
    all.find(|condition| {
        condition.is_fault() && is_wanted(condition) && evidence.lies_between(condition, Some(to))
    })
}

fn because_of(condition: &Condition, text: &str) -> Finding {
    Step::Path.fails(
        format!("{text}; {}", conditions::line(condition)),
        &condition.remedy,
    )
}

fn broken_path(evidence: &Evidence, to: &Side, text: String) -> Finding {
    let is_dead = |condition: &&Condition| {
        NODE_DEAD.matches(condition)
            && to.cluster == evidence.status.cluster
            && condition.nodes.contains(&to.node)
    };
    if let Some(condition) = evidence.conditions.iter().find(is_dead) {
        return because_of(condition, &text);
    }
    let path = PeerPath::of(&evidence.status, &to.cluster);
    if let Some(rejection) = path.rejection {
        return Step::Path.fails(
            format!("cluster {} {rejection}; {text}", to.cluster),
            path.remedy(),
        );
    }
    let of_servers = [PEER_EXPIRED, PEER_DISCONNECTED]
        .iter()
        .find_map(|kind| fault_between(evidence, to, |condition| kind.matches(condition)));
    if let Some(condition) = of_servers {
        let mut finding = because_of(condition, &text);
        // Only relayed packets depend on the servers' connection.
        if !evidence
            .status
            .peers
            .iter()
            .any(|peer| peer.cluster == to.cluster && peer.relay)
        {
            finding.remedy = format!(
                "check that cluster {} runs, and the network to it. For the servers: {}. For the nodes: {}",
                to.cluster,
                condition.remedy,
                path.remedy()
            );
        }
        return finding;
    }
    let is_cause = |condition: &Condition| {
        CONNTRACK_FULL.matches(condition)
            || matches!(
                kind_of(condition).check,
                "encryption" | "relay" | "routing" | "routes" | "egress"
            )
    };
    if let Some(condition) = fault_between(evidence, to, is_cause) {
        return because_of(condition, &text);
    }
    let remedy = if to.kind == Kind::Outside {
        "check the address, and `clustermesh egress status` if it is outside the mesh".to_owned()
    } else if to.cluster == evidence.status.cluster {
        NODE_UNREACHABLE.remedy.to_owned()
    } else {
        format!(
            "check that node {} runs. If it does, {}",
            to.node,
            path.remedy()
        )
    };
    Step::Path.fails(text, remedy)
}

/// Whether the receiver's cluster reports that it drops this very connection.
pub fn is_denied(evidence: &Evidence, way: &Way) -> bool {
    reported_drop(evidence, way).is_some()
}

fn reported_drop(evidence: &Evidence, way: &Way) -> Option<Reason> {
    let is_end = |end: Option<&FlowEnd>, side: &Side| {
        end.zip(side.name.split_once('/'))
            .is_some_and(|(end, (namespace, name))| {
                end.cluster == side.cluster
                    && (end.namespace.is_empty() || end.namespace == namespace)
                    && (end.name.is_empty() || end.name == name)
            })
    };
    let reports = evidence
        .denials
        .iter()
        .filter(|report| report.cluster == way.to.cluster);
    let found = reports.flat_map(|report| &report.denials).find(|denial| {
        // Without a proxy, nobody reads the port inside a tunnel of mTLS.
        let is_tunnel = denial.reason() == Reason::NoProxy && denial.port == u32::from(MTLS_PORT);
        !denial.egress
            && denial.reason().is_drop()
            && denial.protocol == u32::from(evidence.protocol())
            && (is_tunnel || Some(denial.port) == way.port.map(u32::from))
            && evidence
                .source
                .as_ref()
                .is_some_and(|source| is_end(denial.source.as_ref(), source))
            && is_end(denial.destination.as_ref(), &way.to)
    });
    found.map(Denial::reason)
}

/// A backend whose program or proxy hangs gets calls only as the last resort. Its cluster's word goes before any guess.
fn not_ready(evidence: &Evidence, to: &Side, text: &str) -> Option<Finding> {
    let backends = &evidence.explanation.as_ref()?.service.as_ref()?.backends;
    backends
        .iter()
        .find(|backend| backend.side.address == to.address && backend.is_draining)?;
    // The nodes' conditions only repeat that calls fail.
    let fault = evidence
        .service_condition()
        .filter(|condition| condition.is_fault() && condition.nodes.is_empty());
    let cause = fault.map_or(
        "it is terminating, or its program or its node's proxy hangs",
        |condition| condition.cause.as_str(),
    );
    let remedy = format!(
        "restart what hangs, or start another backend; `clustermesh status` in cluster {} says more",
        to.cluster
    );
    Some(Step::Backend.fails(format!("{text}: {cause}"), remedy))
}

/// Neither the records nor the source's node know a reason.
fn unanswered(evidence: &Evidence, way: &Way, probed: &Probed) -> Option<Finding> {
    let (to, port) = (&way.to, probed.address.port());
    if probed.calls.contains(&Call::Refused) {
        let remedy = "start the program, let it listen on that port and not only on localhost, or correct the port or `targetPort`";
        return Some(
            Step::Backend.fails(format!("{to} refuses connections to port {port}"), remedy),
        );
    }
    if let Some(reason) = reported_drop(evidence, way) {
        let (actor, remedy) = match reason {
            Reason::NoProxy => (
                "a node without its proxy",
                CALLS_WITHOUT_PROXY.remedy.to_owned(),
            ),
            Reason::MtlsRequired => ("strict mTLS", MTLS_REMEDY.to_owned()),
            _ => ("a network policy", allow_ingress(evidence, way)),
        };
        let text = format!(
            "{actor} in cluster {} drops packets to {}, port {port}",
            to.cluster, to.name
        );
        return Some(Step::IngressPolicy.fails(text, remedy));
    }
    let routes = "check the routes and firewalls of the source, of its node and of the destination";
    if let Some(Call::Failed(error)) = probed.calls.iter().find(|call| **call != Call::Silent) {
        return Some(Step::Path.fails(format!("{to}: {error}"), routes));
    }
    // Most programs ignore an empty datagram.
    if evidence.is_udp {
        return None;
    }
    let text = format!("{to} does not answer at port {port}");
    if let Some(finding) = not_ready(evidence, to, &text) {
        return Some(finding);
    }
    if let Some(condition) =
        fault_between(evidence, to, |condition| CONNTRACK_FULL.matches(condition))
    {
        return Some(because_of(condition, &text));
    }
    // Heavy loss silences a few calls by chance, and the judge reports it.
    if probed.echoes.is_some_and(|echoes| echoes < CALLS / 2) {
        return None;
    }
    let is_near = evidence
        .source
        .as_ref()
        .is_some_and(|source| (&source.cluster, &source.node) == (&to.cluster, &to.node));
    if probed.echoes.is_none() && !is_near {
        return Some(Step::Path.fails(text, routes));
    }
    if way
        .steps
        .iter()
        .any(|step| step.stage == Stage::Enter && step.verdict == Verdict::Unknown)
    {
        if evidence
            .denials
            .iter()
            .any(|report| report.cluster == to.cluster && report.problem.is_empty())
        {
            return Some(Step::Backend.fails(
                format!("{text}, although its node does, and cluster {} reports no policy drop", to.cluster),
                "check the firewalls inside both pods; then run `clustermesh status` and `clustermesh flows --dropped` in that cluster",
            ));
        }
        let text = format!(
            "{text}, although its node does: probably a network policy there, or a firewall in the pod"
        );
        return Some(Step::IngressPolicy.fails(
            text,
            format!(
                "check the pod's own firewall; or {}",
                allow_ingress(evidence, way)
            ),
        ));
    }
    let remedy = "check the firewalls inside both pods or VMs, and whether the program hangs with a full listen queue";
    Some(Step::Backend.fails(
        format!("{text}, although its node does and policies allow it"),
        remedy,
    ))
}

//! Whether a connection that the receiver's policies allow gets a tunnel, or is dropped for want of one.

use clustermesh_ebpf_abi::IDENTITY_HOST;
use clustermesh_node_core::policy::{Attempt, PolicyRecords};
use clustermesh_node_core::records::PROTOCOL_TCP;

use crate::{Side, Step, Verdict};

/// Completes the receiver's step. Port 0 in `attempt` stands for any port.
pub(super) fn judge(
    mut step: Step,
    policies: &PolicyRecords,
    attempt: &Attempt,
    from: &Side,
    is_in_mesh: bool,
) -> Step {
    if step.verdict == Verdict::Dropped
        || attempt.protocol != PROTOCOL_TCP
        || attempt.other == IDENTITY_HOST
    {
        return step;
    }
    let Some(server) = policies.subjects.get(&attempt.own) else {
        return step;
    };
    let ruled = policies.authenticated_ports(attempt, from.address);
    let is_ruled = ruled
        .iter()
        .any(|(first, last)| (*first..=*last).contains(&attempt.port));
    let client = policies.subjects.get(&attempt.other).filter(|_| is_in_mesh);
    let are_labelled = server.mtls_flags() != 0 && client.is_some_and(|of| of.mtls_flags() != 0);
    // Other clusters do not see the rule.
    let follows_rules = client.is_some() && from.cluster == step.cluster;
    if are_labelled || is_ruled && follows_rules {
        step.text.push_str("; with mTLS");
    } else if server.is_strict() && follows_rules && attempt.port == 0 && !ruled.is_empty() {
        step.verdict = Verdict::Partly;
        step.text.push_str(
            "; it requires mTLS, which the sender uses only where a rule has `authentication`",
        );
    } else if server.is_strict() || is_ruled {
        let remedy = match client {
            Some(_) => "give both ends the label clustermesh.io/mtls",
            None => "only pods and VMs have that, at their addresses in the mesh",
        };
        step.verdict = Verdict::Dropped;
        step.text = format!("it requires mTLS: {remedy}");
        step.policies.clear();
        step.rules.clear();
    }
    step
}

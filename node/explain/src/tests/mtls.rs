//! Labels and rules that require mTLS.

use super::*;

const RULE: &str = r#"{"endpointSelector":{"matchLabels":{"app":"db"}},"ingress":[{"authentication":{"mode":"required"},
    "fromEndpoints":[{"matchLabels":{"app":"web"}}],"toPorts":[{"ports":[{"port":"5432"}]}]}]}"#;

fn labelled(identity: u32, app: &str, mode: &str) -> Change {
    let labels = [("app", app), ("clustermesh.io/mtls", mode)];
    let subject = Subject::new(
        "shop",
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())),
    );
    Change::Identity {
        identity: EAST | identity,
        subject: Some(Box::new(subject)),
    }
}

#[test]
fn a_strict_server_needs_a_client_with_the_label_or_a_rule() {
    for (client, server, has_rule, verdict, names_mtls) in [
        ("disabled", "permissive", false, Verdict::Allowed, false),
        ("disabled", "strict", false, Verdict::Dropped, true),
        ("disabled", "strict", true, Verdict::Allowed, true),
        ("permissive", "strict", false, Verdict::Allowed, true),
        ("strict", "disabled", false, Verdict::Allowed, false),
    ] {
        let mut changes = vec![labelled(WEB, "web", client), labelled(DB, "db", server)];
        changes.extend(has_rule.then(|| cilium_policy(RULE)));
        let step = requests::entering(east(changes), "shop/db-1:5432", None);
        let found = (step.verdict, step.text.contains("mTLS"));
        assert_eq!(
            found,
            (verdict, names_mtls),
            "{client} to {server}: {step:?}"
        );
    }
}

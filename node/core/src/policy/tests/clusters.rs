//! Rules for all pods of a cluster, or of the mesh, take few entries, however many pods there are.

use clustermesh_api::manifest::CiliumRule;

use super::*;
use crate::shared::SharedMap;

/// Label sets of two clusters, half of them each.
const IDENTITIES: u32 = 10_000;
/// Every so many belongs to a pod of this node, and to its namespace.
const OWN_EVERY: usize = 100;

/// As clusters number them that have 16 bits for it.
fn number(place: u32) -> u32 {
    ((1 + place % 2) << 16) | (256 + place / 2)
}

fn subjects() -> SharedMap<u32, Subject> {
    let subject = |place: u32| {
        let namespace = format!("n{}", place as usize % OWN_EVERY);
        let cluster = if place.is_multiple_of(2) {
            "east"
        } else {
            "west"
        };
        let label = place.to_string();
        let labels = [("n", label.as_str()), (CLUSTER_LABEL, cluster)];
        (number(place), subject(&namespace, &labels))
    };
    (0..IDENTITIES).map(subject).collect()
}

#[test]
fn rules_for_all_pods_take_an_entry_for_each_cluster() {
    let own: BTreeSet<u32> = (0..IDENTITIES).step_by(OWN_EVERY).map(number).collect();
    let mut records = PolicyRecords {
        subjects: subjects(),
        ..PolicyRecords::default()
    };
    // With the entries of each pod, and whether pods of the first and of the second cluster get in.
    let of_kubernetes = [
        (r#"[{"namespaceSelector":{}}]"#, 2, [true, true]),
        (
            r#"[{"namespaceSelector":{},"podSelector":{"matchLabels":{"io.cilium.k8s.policy.cluster":"west"}}}]"#,
            1,
            [false, true],
        ),
        // The label of a namespace says nothing of clusters.
        (
            r#"[{"namespaceSelector":{"matchLabels":{"io.cilium.k8s.policy.cluster":"west"}}}]"#,
            0,
            [false, false],
        ),
    ];
    let of_cilium = [
        // Other nodes, their health addresses and the gateways belong to the cluster. Unconfined, those of peers do too.
        (r#""fromEntities":["cluster"]"#, 7, [true, false]),
        (
            r#""fromEndpoints":[{"matchExpressions":[{"key":"k8s:io.kubernetes.pod.namespace","operator":"Exists"}]}]"#,
            2,
            [true, true],
        ),
    ];
    let of_kubernetes = of_kubernetes.map(|(from, entries, passing)| {
        let json = format!(r#"{{"podSelector":{{}},"ingress":[{{"from":{from}}}]}}"#);
        (Rules::Kubernetes(spec(&json)), entries, passing)
    });
    let of_cilium = of_cilium.map(|(from, entries, passing)| {
        let json = format!(r#"{{"endpointSelector":{{}},"ingress":[{{{from}}}]}}"#);
        let rule: CiliumRule = serde_json::from_str(&json).unwrap();
        (Rules::Cilium(CiliumRules::from([rule])), entries, passing)
    });
    for (rules, entries, passing) in of_kubernetes.into_iter().chain(of_cilium) {
        let name = name("n0/all");
        records.insert(name.clone(), rules.clone());
        let compiled = records.compile(&own, Room::OF_KERNEL, &HashMap::new());
        assert!(compiled.too_large.is_empty());
        assert_eq!(
            compiled.tables.entries.len(),
            own.len() * entries,
            "{rules:?}"
        );
        // A label set that is new, and not yet known here, is of its cluster all the same.
        let others = [IDENTITIES, IDENTITIES + 1].map(number);
        for (other, expected) in others.into_iter().zip(passing) {
            let attempt = Attempt {
                direction: PolicyType::Ingress,
                own: number(0),
                other,
                protocol: 6,
                port: 80,
            };
            let found = passes(&compiled.tables, &attempt, ELSEWHERE);
            assert_eq!(found, expected, "{rules:?} {other}");
        }
        records.remove(&name, &rules);
    }
}

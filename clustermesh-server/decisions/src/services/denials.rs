//! Decides what clusters tell each other about denied calls, and turns those into conditions.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::keys::Kind;
use clustermesh_api::limits::MAX_DENIALS_PER_CLUSTER;
use clustermesh_api::manifest::{ManifestKind, PeerViewSpec, StoredWorkload};
use clustermesh_api::records::ClusterService;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::{
    CALLS_DENIED, CALLS_WITHOUT_PROXY, MTLS_REMEDY, REQUESTS_DENIED,
};
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::denial::Reason;
use clustermesh_rpc::v1::{Denial, DenialsResponse};

use crate::peering::{Visibility, visibility};
use crate::reader::Reader;

/// Whether `node` may run the workload whose policies drop the call. No node speaks for another one's pods.
#[must_use]
pub fn is_enforced_by(reader: &dyn Reader, own: &str, node: &str, denial: &Denial) -> bool {
    let end = if denial.egress {
        &denial.source
    } else {
        &denial.destination
    };
    end.as_ref()
        .filter(|end| end.cluster == own)
        .and_then(|end| {
            reader.get(
                &ManifestKind::Workload
                    .key(&end.namespace, &end.name)
                    .to_bytes(),
            )
        })
        .and_then(|record| StoredWorkload::decode(&record.value).ok())
        .is_some_and(|workload| workload.object.spec.node.is_none_or(|home| home == node))
}

/// A peer learns only of its own calls, and no policy's name. With a view, it learns only of calls to Services that it sees.
#[must_use]
pub fn shown_to_peer(
    reader: &dyn Reader,
    own: &str,
    peer: &str,
    view: Option<&PeerViewSpec>,
    denials: &[Denial],
) -> Vec<Denial> {
    let (prefix, mut verdicts) = (Kind::Services.state_prefix(own), BTreeMap::new());
    let is_shown = |service: &String| {
        let record = reader.get(format!("{prefix}{service}").as_bytes());
        record.is_some_and(|record| {
            view.is_none_or(|view| {
                visibility(view, &record.key, &record.value, &|_| None) == Visibility::Shown
            })
        })
    };
    let of_peer = denials
        .iter()
        .filter(|denial| denial.source_cluster() == peer);
    let shown = of_peer.cloned().filter_map(|mut denial| {
        denial.policies.clear();
        denial
            .services
            .retain(|service| *verdicts.entry(service.clone()).or_insert_with_key(is_shown));
        if view.is_some() {
            // The view may hide the pod, although it shows the Service.
            let (namespace, _) = denial.services.first()?.split_once('/')?;
            let destination = denial.destination.as_mut()?;
            (destination.namespace, destination.name) = (namespace.to_owned(), String::new());
        }
        Some(denial)
    });
    Denial::bounded(shown, MAX_DENIALS_PER_CLUSTER)
}

/// A peer speaks only of this cluster's calls to its own pods, and only in names and numbers.
#[must_use]
pub fn accepted_from_peer(own: &str, peer: &str, answer: DenialsResponse) -> Vec<Denial> {
    let told = answer
        .clusters
        .into_iter()
        .next()
        .unwrap_or_default()
        .denials;
    let plausible = told.into_iter().filter(|denial| {
        let destination = denial.destination.as_ref();
        denial.source_cluster() == own && destination.is_some_and(|end| end.cluster == peer)
    });
    let plain = plausible.map(|denial| Denial {
        egress: false,
        policies: String::new(),
        ..denial
    });
    Denial::bounded(plain, MAX_DENIALS_PER_CLUSTER)
}

/// One condition for each Service, denying cluster and reason. Each denial comes with the cluster that reports it.
#[must_use]
pub fn conditions<'a>(
    reader: &dyn Reader,
    own: &str,
    denials: impl Iterator<Item = (&'a str, &'a Denial)>,
) -> Vec<Condition> {
    let mut groups = BTreeMap::<_, Vec<&Denial>>::new();
    for (cluster, denial) in denials {
        for service in &denial.services {
            groups
                .entry((service, cluster, denial.egress, denial.reason()))
                .or_default()
                .push(denial);
        }
    }
    // A peer raises nothing about a Service that it does not share, or may not back.
    groups.retain(|(service, cluster, ..), _| {
        let key = format!("{}{service}", Kind::Services.cache_prefix(cluster));
        let is_excluded =
            |value: &[u8]| ClusterService::decode(value).is_ok_and(|record| record.is_excluded());
        let record = reader.get(key.as_bytes());
        *cluster == own || record.is_some_and(|kv| !is_excluded(&kv.value))
    });
    let mut found = Vec::new();
    for ((service, cluster, is_egress, reason), denials) in groups {
        let listed = |text: &dyn Fn(&Denial) -> String| {
            let mut texts = BTreeSet::from_iter(denials.iter().copied().map(text));
            texts.remove("");
            some_of(texts.iter().map(String::as_str))
        };
        let side = if is_egress { "egress" } else { "ingress" };
        let callers = listed(&|denial| caller(own, denial));
        let ports = listed(&|denial| {
            let protocol = if denial.protocol == 17 { "UDP" } else { "TCP" };
            format!("{}/{protocol}", denial.port)
        });
        let (kind, actor, action) = match reason {
            Reason::Policy => (CALLS_DENIED, "a network policy", "drops calls"),
            Reason::NoProxy => (
                CALLS_WITHOUT_PROXY,
                "a node",
                "lacks its proxy, and drops calls",
            ),
            Reason::MtlsRequired => (CALLS_DENIED, "strict mTLS", "drops clear-text calls"),
            Reason::Http => (REQUESTS_DENIED, "HTTP rules", "answer 403 to requests"),
            Reason::Kafka => (REQUESTS_DENIED, "Kafka rules", "deny requests"),
            Reason::ServerName => (REQUESTS_DENIED, "`serverNames`", "deny TLS connections"),
        };
        let mut cause =
            format!("{actor} in {cluster} {action} from {callers} to port {ports}, at {side}");
        let policies = listed(&|denial| denial.policies.clone());
        if !policies.is_empty() {
            cause += &format!(": {policies}");
        }
        let condition = Condition {
            callers: denials
                .iter()
                .map(|denial| denial.source_identity)
                .collect(),
            ..kind.raise(format!("service {service}"), cause)
        };
        found.push(match reason {
            Reason::MtlsRequired => condition.with_remedy(MTLS_REMEDY),
            _ => condition,
        });
    }
    found
}

fn caller(own: &str, denial: &Denial) -> String {
    let source = denial.source.clone().unwrap_or_default();
    match (source.name.is_empty(), source.cluster == own) {
        (true, _) if source.namespace.is_empty() => format!("a pod of {}", source.cluster),
        (true, _) => format!("namespace {} of {}", source.namespace, source.cluster),
        (false, true) => format!("{}/{}", source.namespace, source.name),
        (false, false) => format!("{}/{} of {}", source.namespace, source.name, source.cluster),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::catalogue::features::CALLS_UNANSWERED;
    use clustermesh_conditions::causes::remove_explained;
    use clustermesh_rpc::v1::{ClusterDenials, FlowEnd};
    use proptest::prelude::*;

    use super::*;
    use crate::test_support::Lab;

    fn denial(from: &str, service: &str) -> Denial {
        let end = |cluster: &str, name: &str| FlowEnd {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        };
        Denial {
            source: Some(end(from, "web-0")),
            destination: Some(end("b", "cart-0")),
            protocol: 6,
            port: 8080,
            egress: false,
            services: vec![service.to_owned()],
            policies: "shop/secret".to_owned(),
            reason: Reason::Policy.into(),
            source_identity: 300,
        }
    }

    fn sharing_cart(prefix: &str) -> Lab {
        let mut lab = Lab::new();
        lab.reader.put(
            format!("{prefix}shop/cart").into_bytes(),
            bytes::Bytes::from_static(b"{}"),
        );
        lab
    }

    #[test]
    fn a_peer_learns_only_of_its_own_calls_within_its_view() {
        let lab = sharing_cart(&Kind::Services.state_prefix("b"));
        let all = [
            denial("a", "shop/cart"),
            denial("a", "shop/secret"),
            denial("secret", "shop/cart"),
        ];
        for (view, count) in [
            ("null", 2),
            (r#"{"namespaces":["shop"]}"#, 1),
            (r#"{"namespaces":["pay"]}"#, 0),
            (r#"{"selector":{"tier":"public"}}"#, 0),
            (r#"{"kinds":["ip"]}"#, 0),
        ] {
            let view: Option<PeerViewSpec> = serde_json::from_str(view).unwrap();
            let shown = shown_to_peer(&lab.reader, "b", "a", view.as_ref(), &all);
            let text = format!("{shown:?}");
            assert_eq!(shown.len(), count, "{text}");
            assert!(!text.contains("secret"), "{text}");
            assert_eq!(text.contains("cart-0"), view.is_none(), "{text}");
        }
    }

    #[test]
    fn many_denials_make_one_warning_which_replaces_the_symptom() {
        let lab = sharing_cart(&Kind::Services.cache_prefix("b"));
        let mut all = vec![denial("a", "shop/cart"); 4_000];
        all.push(denial("a", "shop/invented"));
        let mut found = conditions(&lab.reader, "a", all.iter().map(|denial| ("b", denial)));
        found.extend(
            ["cart", "pay"].map(|name| CALLS_UNANSWERED.raise(format!("service shop/{name}"), "")),
        );
        remove_explained(&mut found);
        let [denied, other] = &found[..] else {
            panic!("{found:?}")
        };
        assert!(
            denied
                .cause
                .contains("in b drops calls from shop/web-0 to port 8080/TCP"),
            "{denied}"
        );
        assert!(!denied.is_fault());
        assert_eq!(other.object, "service shop/pay");
    }

    #[test]
    fn a_denied_caller_hides_no_other_callers_outage() {
        let lab = sharing_cart(&Kind::Services.cache_prefix("b"));
        for (source_identity, failing, is_outage) in [
            (300, [300, 300], false),
            (300, [300, 301], true),
            (0, [300, 301], false),
        ] {
            let denied = Denial {
                source_identity,
                ..denial("a", "shop/cart")
            };
            let reports = failing.map(|caller| Condition {
                callers: vec![caller],
                ..CALLS_UNANSWERED.raise("service shop/cart", "")
            });
            let mut found =
                clustermesh_conditions::list::merged(["n1", "n2"].into_iter().zip(reports));
            found.extend(conditions(
                &lab.reader,
                "a",
                std::iter::once(("b", &denied)),
            ));
            remove_explained(&mut found);
            assert_eq!(
                found.iter().any(Condition::is_fault),
                is_outage,
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_node_speaks_only_for_its_own_pods() {
        let mut lab = Lab::new();
        lab.apply(&[bytes::Bytes::from_static(
            br#"{"apiVersion":"clustermesh.io/v1","kind":"Workload",
            "metadata":{"namespace":"shop","name":"cart-0"},"spec":{"node":"n1"}}"#,
        )]);
        let claim = denial("a", "shop/cart");
        assert_eq!(
            ["n1", "n2"].map(|node| is_enforced_by(&lab.reader, "b", node, &claim)),
            [true, false]
        );
    }

    #[test]
    fn a_peers_reason_decides_the_condition_and_only_a_missing_proxy_is_a_fault() {
        let lab = sharing_cart(&Kind::Services.cache_prefix("b"));
        // The last one is that of a later release.
        let denials = Vec::from_iter((0..=6).map(|reason| Denial {
            reason,
            ..denial("a", "shop/cart")
        }));
        let mut answer = DenialsResponse::default();
        answer.clusters.push(ClusterDenials {
            denials,
            ..ClusterDenials::default()
        });
        let kept = accepted_from_peer("a", "b", answer);
        let found = conditions(&lab.reader, "a", kept.iter().map(|denial| ("b", denial)));
        let words = [
            "network policy",
            "proxy",
            "mTLS",
            "403",
            "Kafka",
            "serverNames",
        ];
        assert_eq!((kept.len(), found.len()), (words.len(), words.len()));
        for (condition, word) in found.iter().zip(words) {
            assert!(condition.cause.contains(word), "{condition}");
            assert_eq!(condition.is_fault(), word == "proxy", "{condition}");
        }
    }

    proptest! {
        #[test]
        fn a_peers_answer_is_bounded_and_a_flood_hides_no_service(count in 0..400_usize, text in ".{0,40}") {
            let mut denials = vec![denial("a", "shop/flood"); count];
            denials.extend([denial("a", &format!("shop/!{text}")), denial("c", "shop/secret"), denial("a", "shop/cart")]);
            let clusters = vec![ClusterDenials { denials, ..ClusterDenials::default() }];
            let kept = accepted_from_peer("a", "b", DenialsResponse { clusters, digest: 1 });
            prop_assert_eq!(kept.len(), MAX_DENIALS_PER_CLUSTER.min(count + 1));
            let text = format!("{kept:?}");
            prop_assert!(text.contains("shop/cart") && !text.contains("secret") && !text.contains('!'));
        }
    }
}

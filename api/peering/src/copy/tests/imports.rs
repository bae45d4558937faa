//! ServiceImportPolicies.

use clustermesh_api::record::Record;
use clustermesh_api::records::{EXCLUDED_LABEL, Endpoint, EndpointSlice, SERVICE_NAME_LABEL};

use super::*;
use crate::imports::{PREFIX, placeholders};
use crate::settings::Tie;

/// A policy for this cluster also has `ownGroup`.
const OWN_GROUP: &str = "group";
const SERVICES: [(&str, &str); 3] = [("shop", "cart"), ("shop", "db"), ("pay", "cart")];

/// The record and the slice of a Service of c2 with one backend.
fn shared((namespace, name): (&str, &str), host: u8) -> [Event; 2] {
    let backend = format!("10.2.0.{host}");
    let slice = EndpointSlice {
        cluster: "c2".to_owned(),
        cluster_id: 2,
        namespace: namespace.to_owned(),
        name: format!("slice-of-{name}"),
        labels: [(SERVICE_NAME_LABEL.to_owned(), name.to_owned())].into(),
        address_type: "IPv4".to_owned(),
        endpoints: vec![Endpoint {
            addresses: vec![backend.clone()],
            ..Endpoint::default()
        }],
        ..EndpointSlice::default()
    };
    let key = format!("cilium/state/endpointslices/v1/c2/{namespace}/slice-of-{name}");
    let record = json!({"cluster": "c2", "namespace": namespace, "name": name, "clusterID": 2, "labels": {"decision": "mine"},
        "backends": {backend: {"http": {"Protocol": "TCP", "Port": 80}}}});
    [
        put(
            &format!("cilium/state/services/v1/c2/{namespace}/{name}"),
            record,
        ),
        (key.into(), Some(slice.encode())),
    ]
}

fn set_policy(store: &mut MapReader, key: &str, cluster: &str, service: &str) {
    let policy = json!({"apiVersion": "clustermesh.io/v1", "kind": "ServiceImportPolicy", "metadata": {"name": "a"},
        "spec": {"clusters": [cluster], "ownGroup": cluster == OWN_GROUP, "services": [service]}});
    store.put(format!("{PREFIX}{key}"), policy.to_string());
}

fn write(store: &mut MapReader, changes: Vec<PeerChange>) {
    store.apply(changes.into_iter().map(|change| (change.key, change.value)));
}

/// Whether the copies of the record and of the slice have a backend. Without one, they must be placeholders.
fn backed(store: &MapReader, service: (&str, &str)) -> [bool; 2] {
    shared(service, 4).map(|(key, _)| {
        let key = String::from_utf8_lossy(&key).replace("/state/", "/cache/");
        let kv = store.get(key.as_bytes()).unwrap();
        let (has_backend, is_excluded) = match Record::decode_pair(&kv.key, &kv.value).unwrap().1 {
            Record::Service(copy) => {
                assert_eq!(copy.labels.contains_key("decision"), !copy.is_excluded());
                (!copy.backends.is_empty(), copy.is_excluded())
            }
            Record::EndpointSlice(copy) => (!copy.endpoints.is_empty(), copy.is_excluded()),
            other => panic!("{other:?}"),
        };
        assert_ne!(has_backend, is_excluded, "{key}");
        has_backend
    })
}

/// Copies all Services of c2 into the store.
fn copy_all(store: &mut MapReader) -> (PeerCopyState, CidrOwners) {
    let mut owners = CidrOwners::new(&example());
    let (mut state, _) = PeerCopyState::restore(peer("c2", 2), &mut owners, &*store);
    let mut events = vec![node("n1", "192.0.2.21", "10.2.0.0/24")];
    events.extend(SERVICES.into_iter().flat_map(|service| shared(service, 4)));
    write(store, state.ingest(&mut owners, &events).changes);
    assert_eq!(reasons(&state), [""; 0]);
    (state, owners)
}

#[test]
fn an_unreadable_policy_closes_its_namespace_alone() {
    let mut store = MapReader::new();
    store.put(format!("{PREFIX}shop/a"), "{");
    copy_all(&mut store);
    let found = SERVICES.map(|service| backed(&store, service));
    assert_eq!(found, [[false; 2], [false; 2], [true; 2]]);
}

#[test]
fn a_peer_that_calls_itself_excluded_has_no_backends() {
    let mut store = MapReader::new();
    let (mut state, mut owners) = copy_all(&mut store);
    let [(key, value), _] = shared(SERVICES[0], 4);
    let mut record = ClusterService::decode(&value.unwrap()).unwrap();
    record
        .labels
        .insert(EXCLUDED_LABEL.to_owned(), String::new());
    let taken = state.ingest(&mut owners, &[(key, Some(record.encode()))]);
    write(&mut store, taken.changes);
    assert_eq!(backed(&store, SERVICES[0]), [false, true]);
}

proptest! {
    /// Each step replaces or deletes a policy, with a peer that is reachable or not, and in our group or a linked one.
    #[test]
    fn a_peer_backs_exactly_what_the_policies_allow(
        steps in prop::collection::vec((0..3_usize, prop::option::of((0..3_usize, 0..4_usize)), any::<bool>(), 0..4_usize), 1..12),
    ) {
        let mut store = MapReader::new();
        copy_all(&mut store);
        let mut policies = BTreeMap::new();
        for (host, (slot, spec, is_reachable, tie)) in (5_u8..).zip(steps) {
            let tie = [None, Some(Tie::Group), Some(Tie::Adopted), Some(Tie::Linked)][tie];
            let names = |cluster: &str| cluster == "c2" || (cluster == OWN_GROUP && matches!(tie, Some(Tie::Group | Tie::Adopted)));
            let key = ["shop/a", "shop/b", "pay/a"][slot];
            if let Some((cluster, service)) = spec {
                let (cluster, service) = (["c2", "c22", OWN_GROUP][cluster], ["*", "cart", "db", "car"][service]);
                set_policy(&mut store, key, cluster, service);
                policies.insert(key, (cluster, service));
            } else {
                store.delete(format!("{PREFIX}{key}").as_bytes());
                policies.remove(key);
            }
            let allowed = SERVICES.map(|(namespace, name)| {
                let own = Vec::from_iter(policies.iter().filter(|(key, _)| key.starts_with(namespace)).map(|(_, spec)| *spec));
                (own.is_empty() && tie != Some(Tie::Linked)) || own.iter().any(|&(cluster, service)| names(cluster) && ["*", name].contains(&service))
            });
            let before = SERVICES.map(|service| backed(&store, service)[0]);
            let kept = [0, 1, 2].map(|index| before[index] && allowed[index]);
            let found = |store: &MapReader| SERVICES.map(|service| backed(store, service));
            if !is_reachable {
                let changes = placeholders(&store, "c2", tie).into_iter().map(PeerChange::put).collect();
                write(&mut store, changes);
                prop_assert_eq!(found(&store), kept.map(|is| [is; 2]));
                prop_assert!(placeholders(&store, "c2", tie).is_empty());
                continue;
            }
            let mut owners = CidrOwners::new(&example());
            let peer = Peer { tie, ..peer("c2", 2) };
            let (mut state, changes) = PeerCopyState::restore(peer, &mut owners, &store);
            write(&mut store, changes);
            prop_assert_eq!(found(&store), kept.map(|is| [is; 2]));
            prop_assert_eq!(state.lacks_allowed(), kept != allowed);
            let events = Vec::from_iter(SERVICES.into_iter().flat_map(|service| shared(service, host)));
            write(&mut store, state.ingest(&mut owners, &events).changes);
            prop_assert_eq!(found(&store), allowed.map(|is| [is; 2]));
        }
    }
}

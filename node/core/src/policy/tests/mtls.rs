//! The entries of mTLS at both ends of a connection.

use clustermesh_api::manifest::{CiliumRule, MTLS_LABEL};
use clustermesh_ebpf_abi::{
    DIRECTION_MTLS, IDENTITY_ANY, POLICED_MTLS, POLICED_MTLS_LABELLED, POLICED_MTLS_STRICT,
    POLICY_PORT_BITS,
};
use serde_json::{Value, json};

use super::http::{ADMIN, API, WEB, from};
use super::*;
use crate::policy::verdict::Passage;

/// `web` of the cluster `west`.
const REMOTE: u32 = 131_400;
const IN: u8 = DIRECTION_INGRESS;
const OUT: u8 = DIRECTION_EGRESS;

fn records(rule: Option<Value>, labels: &[(u32, &str, &str)]) -> PolicyRecords {
    let mut records = PolicyRecords::default();
    let (port, number) = port_name_label("http", PolicyProtocol::Tcp, 80);
    for (identity, app, cluster) in [
        (API, "api", "east"),
        (WEB, "web", "east"),
        (ADMIN, "admin", "east"),
        (REMOTE, "web", "west"),
    ] {
        let mut all = vec![("app", app), (CLUSTER_LABEL, cluster)];
        all.extend((identity != ADMIN).then_some((SERVICE_ACCOUNT_LABEL, app)));
        all.extend((identity == API).then_some((&*port, &*number)));
        let more = labels.iter().filter(|of| of.0 == identity);
        all.extend(more.map(|of| (of.1, of.2)));
        records.subjects.insert(identity, subject("shop", &all));
    }
    if let Some(rule) = rule {
        let rule: CiliumRule = serde_json::from_value(rule).unwrap();
        let rules = CiliumRules::from([rule.lowered("east")]);
        records.cilium.insert(name("shop/api"), rules);
    }
    records
}

fn compiled(records: &PolicyRecords, own: u32) -> Compiled {
    records.compile(&[own].into(), ROOM, &HashMap::new())
}

/// Direction, other side and port of the entries of `own`. Port 0 stands for all.
fn required(compiled: &Compiled, own: u32) -> BTreeSet<(u8, u32, u16)> {
    let keys = compiled.tables.entries.keys();
    let keys =
        keys.filter(|key| key.own == own && key.direction & DIRECTION_MTLS == DIRECTION_MTLS);
    keys.map(|key| {
        let port = u16::from_be_bytes(key.port_be);
        assert_eq!(port != 0, key.prefix_len_bits == POLICY_PORT_BITS);
        (key.direction & !DIRECTION_MTLS, key.other, port)
    })
    .collect()
}

fn passage(compiled: &Compiled, other: u32, protocol: u8, port: u16) -> Passage {
    let attempt = Attempt {
        direction: PolicyType::Ingress,
        own: API,
        other,
        protocol,
        port,
    };
    compiled.tables.passage(&attempt, ELSEWHERE)
}

#[test]
fn labelled_identities_share_one_list_and_other_nodes_get_nothing() {
    let of_namespace = format!("{NAMESPACE_LABELS_PREFIX}{MTLS_LABEL}");
    let labels = [
        (API, &*of_namespace, "stirct"),
        (REMOTE, MTLS_LABEL, "permissive"),
        (WEB, &*of_namespace, "strict"),
        (WEB, MTLS_LABEL, "disabled"),
    ];
    let mut records = records(None, &labels);
    for own in [WEB, ADMIN] {
        assert_eq!(compiled(&records, own), Compiled::default());
    }
    let of_api = compiled(&records, API);
    let strict = POLICED_MTLS | POLICED_MTLS_LABELLED | POLICED_MTLS_STRICT;
    assert_eq!(of_api.tables.policed[&API].flags & strict, strict);
    assert_eq!(
        required(&of_api, IDENTITY_ANY),
        [(IN, API, 0), (OUT, API, 0), (OUT, REMOTE, 0)].into()
    );
    assert_eq!(
        Vec::from_iter(of_api.spiffe_ids.values()),
        [
            "spiffe://east/ns/shop/sa/api",
            "spiffe://west/ns/shop/sa/web"
        ]
    );
    for (issuers, listed) in [(&["east", "west"][..], 3), (&["east"], 2), (&["west"], 1)] {
        records.issuers = Some(issuers.iter().map(|&name| name.to_owned()).collect());
        let list = required(&compiled(&records, API), IDENTITY_ANY);
        assert!(list.len() == listed && list.contains(&(IN, API, 0)));
    }
}

#[test]
fn a_rule_is_compiled_for_both_ends_and_allows_only_tcp() {
    let ports = json!([{"ports": [{"port": "http"}], "rules": {"http": [{"method": "GET"}]}},
        {"ports": [{"port": "53"}]}]);
    let required_mode = json!({"mode": "required"});
    let of_server = json!({"endpointSelector": from("api")[0],
        "ingress": [{"fromEndpoints": from("web"), "toPorts": ports, "authentication": required_mode}]});
    let of_client = json!({"endpointSelector": from("web")[0],
        "egress": [{"toEndpoints": from("api"), "toPorts": ports, "authentication": required_mode}]});
    for rule in [&of_server, &of_client] {
        let records = records(Some(rule.clone()), &[]);
        let (api, web) = (compiled(&records, API), compiled(&records, WEB));
        let at_server = required(&api, API);
        assert!(
            at_server.is_superset(&[(IN, WEB, 53), (IN, WEB, 80)].into()),
            "{rule}"
        );
        assert_eq!(
            required(&web, WEB),
            [(OUT, API, 53), (OUT, API, 80)].into(),
            "{rule}"
        );
        // The node of `REMOTE` does not know the rule, so it would let that pod open tunnels by itself.
        assert_eq!(Vec::from_iter(api.spiffe_ids.into_keys()), [API, WEB]);
        assert_eq!(compiled(&records, ADMIN), Compiled::default());
    }
    let api = compiled(&records(Some(of_server), &[]), API);
    assert!(required(&api, API).contains(&(IN, REMOTE, 80)));
    assert_eq!(passage(&api, WEB, 6, 53), Passage::Tunnelled);
    assert_eq!(passage(&api, WEB, 6, 80), Passage::Proxied);
    assert_eq!(passage(&api, WEB, 17, 53), Passage::Dropped);
}

#[test]
fn a_spiffe_id_means_one_account_of_one_cluster_and_requires_mtls() {
    let ids = [
        "spiffe://west/ns/shop/sa/web",
        "spiffe://east/ns/shop/sa/default",
    ];
    let term = json!({"key": "clustermesh.io/spiffe-id", "operator": "In", "values": ids});
    let rule = json!({"endpointSelector": from("api")[0],
        "ingress": [{"fromEndpoints": [{"matchExpressions": [term]}]}]});
    let api = compiled(&records(Some(rule), &[]), API);
    assert_eq!(
        [REMOTE, ADMIN, WEB].map(|other| passage(&api, other, 6, 80)),
        [Passage::Tunnelled, Passage::Tunnelled, Passage::Dropped]
    );
    assert_eq!(passage(&api, REMOTE, 17, 80), Passage::Dropped);
}

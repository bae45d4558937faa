use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::LoadBalancerIpStatus;
use clustermesh_rpc::v1::ObjectRef;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::manifests::{plan_apply, plan_delete};
use crate::test_support::{Lab, commit, service, with};

fn object(kind: &str, name: &str, spec: Value) -> Bytes {
    let object =
        json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec});
    object.to_string().into()
}

fn pool(name: &str, range: &str) -> Bytes {
    object(KIND_LOAD_BALANCER_POOL, name, json!({"addresses": [range]}))
}

fn claim(name: &str, mut spec: Value) -> Bytes {
    spec["ipFamilies"] = json!(["IPv4"]);
    object(KIND_LOAD_BALANCER_IP, name, spec)
}

fn remove(lab: &mut Lab, kind: &str, namespace: &str, name: &str) {
    let [kind, namespace, name] = [kind, namespace, name].map(str::to_owned);
    let plan = plan_delete(
        &lab.reader,
        &lab.settings,
        &[ObjectRef {
            kind,
            namespace,
            name,
        }],
        0,
    );
    commit(&mut lab.reader, plan.unwrap());
}

fn status(lab: &Lab, name: &str) -> Option<LoadBalancerIpStatus> {
    Some(stored_claim(&lab.reader, &keys::bytes(&CLAIMS.key("default", name)))?.status)
}

#[test]
fn external_ips_are_in_a_claim_that_takes_no_address() {
    let mut lab = Lab::new();
    let mail = |external: &[&str]| {
        let spec =
            json!({"selector": {"app": "mail"}, "ports": [{"port": 25}], "externalIPs": external});
        object("Service", "mail", spec)
    };
    lab.apply(&[pool("lan", "192.0.2.16/28"), mail(&["192.0.2.99"])]);
    assert_claim(&lab, "mail", "", "");
    lab.apply(&[mail(&[])]);
    assert_eq!(status(&lab, "mail"), None);
    lab.apply(&[mail(&["192.0.2.99"])]);
    remove(&mut lab, "Service", "default", "mail");
    assert_eq!(status(&lab, "mail"), None);
}

#[track_caller]
fn assert_claim(lab: &Lab, name: &str, address: &str, problem: &str) {
    let status = status(lab, name).unwrap();
    assert_eq!(
        String::from_iter(status.addresses.keys().map(IpAddr::to_string)),
        address,
        "{status:?}"
    );
    let found = status.problem.unwrap_or_default();
    assert!(
        found.contains(problem) && found.is_empty() == problem.is_empty(),
        "{found}"
    );
}

#[test]
fn a_full_pool_is_named_and_a_released_address_goes_to_who_waits() {
    let mut lab = Lab::new();
    lab.node("n1", "192.0.2.1");
    lab.apply(&[claim("a", json!({})), claim("b", json!({}))]);
    assert_claim(&lab, "a", "", "create one");
    lab.apply(&[pool("lan", "192.0.2.0/30")]);
    assert_claim(&lab, "a", "192.0.2.2", "");
    assert_claim(&lab, "b", "", "lan has no free IPv4 address");
    remove(&mut lab, KIND_LOAD_BALANCER_IP, "default", "a");
    assert_claim(&lab, "b", "192.0.2.2", "");
}

#[test]
fn published_addresses_are_adopted_first_and_foreign_ones_are_left_alone() {
    let mut lab = Lab::new();
    lab.apply(&[
        claim("a", json!({})),
        claim("b", json!({"published": ["192.0.2.1"]})),
        claim("c", json!({"published": ["203.0.113.1"]})),
        pool("lan", "192.0.2.0/29"),
    ]);
    assert_claim(&lab, "a", "192.0.2.2", "");
    assert_claim(&lab, "b", "192.0.2.1", "");
    assert_claim(&lab, "c", "", "left alone");
    lab.apply(&[claim(
        "c",
        json!({"published": ["203.0.113.1"], "requested": ["192.0.2.5"]}),
    )]);
    assert_claim(&lab, "c", "192.0.2.5", "");
}

#[test]
fn a_new_pool_of_the_same_name_announces_only_its_own_addresses() {
    let mut lab = Lab::new();
    let pools = |lab: &Lab| Vec::from_iter(status(lab, "a").unwrap().addresses.into_values());
    lab.apply(&[pool("lan", "192.0.2.0/29"), claim("a", json!({}))]);
    remove(&mut lab, KIND_LOAD_BALANCER_POOL, "", "lan");
    lab.apply(&[pool("lan", "198.51.100.0/29")]);
    assert_claim(&lab, "a", "192.0.2.1", "is gone");
    assert_eq!(pools(&lab), [""]);
    lab.apply(&[pool("lan", "192.0.2.0/29")]);
    assert_claim(&lab, "a", "192.0.2.1", "");
    assert_eq!(pools(&lab), ["lan"]);
}

#[test]
fn a_claim_gets_no_other_address_than_it_allows() {
    let mut lab = Lab::new();
    lab.apply(&[
        pool("lan", "192.0.2.0/29"),
        pool("wan", "198.51.100.7"),
        claim("first", json!({})),
    ]);
    for (spec, address, problem) in [
        (
            json!({"requested": ["192.0.2.1"]}),
            "",
            "Service default/first has",
        ),
        (
            json!({"requested": ["203.0.113.1"]}),
            "",
            "in no LoadBalancerIPPool",
        ),
        (json!({"pool": "none"}), "", "named none"),
        (json!({"blocked": "source ranges"}), "", "source ranges"),
        (json!({"pool": "wan"}), "198.51.100.7", ""),
        (
            json!({"blocked": "source ranges"}),
            "198.51.100.7",
            "source ranges",
        ),
    ] {
        lab.apply(&[claim("a", spec)]);
        assert_claim(&lab, "a", address, problem);
    }
}

#[test]
fn an_applied_service_has_the_address_in_its_status_while_it_has_the_type() {
    let mut lab = Lab::new();
    let plain = service("web", &[("app", "web")], &[]);
    let addresses = |lab: &Lab| {
        let kv = lab
            .reader
            .get(&keys::bytes(&ManifestKind::Service.key("shop", "web")));
        StoredService::decode(&kv.unwrap().value)
            .unwrap()
            .status
            .load_balancer_ips
            .len()
    };
    let typed = with(&plain, "/spec/type", json!("LoadBalancer"));
    lab.apply(std::slice::from_ref(&typed));
    assert_eq!(addresses(&lab), 0);
    lab.apply(&[pool("v4", "192.0.2.7"), pool("v6", "2001:db8::/64")]);
    assert_eq!(addresses(&lab), 2);
    lab.apply(&[plain]);
    assert_eq!(
        (addresses(&lab), lab.reader.list(HOLDERS.as_bytes()).len()),
        (0, 0)
    );
    lab.apply(&[typed]);
    remove(&mut lab, "Service", "shop", "web");
    assert!(lab.reader.list(HOLDERS.as_bytes()).is_empty());
}

#[test]
fn pools_overlap_nothing() {
    let mut lab = Lab::new();
    let egress = |name, cidr| object(KIND_EGRESS_IP_POOL, name, json!({"cidrs": [cidr]}));
    lab.apply(&[
        pool("lan", "192.0.2.0/28"),
        egress("bank", "198.51.100.0/28"),
    ]);
    for (manifest, other) in [
        (pool("b", "192.0.2.14-192.0.2.20"), "LoadBalancerIPPool lan"),
        (pool("b", "198.51.100.3"), "EgressIPPool bank"),
        (pool("b", "10.1.7.0/24"), "10.1.0.0/16"),
        (egress("b", "192.0.2.0/24"), "LoadBalancerIPPool lan"),
    ] {
        let errors = plan_apply(&lab.reader, &lab.settings, &[manifest], 0).unwrap_err();
        assert!(errors[0].to_string().contains(other), "{errors:?}");
    }
}

#[test]
fn selectors_priorities_and_switches_decide_only_about_new_addresses() {
    let mut lab = Lab::new();
    let pool = |name, spec| object(KIND_LOAD_BALANCER_POOL, name, spec);
    let red = json!([{"matchLabels": {"team": "red"}}]);
    lab.apply(&[
        pool(
            "a",
            json!({"addresses": ["192.0.2.1-192.0.2.9"], "autoAssign": false}),
        ),
        pool(
            "b",
            json!({"addresses": ["192.0.2.10-192.0.2.19"], "disabled": true}),
        ),
        pool(
            "c",
            json!({"addresses": ["198.18.0.255-198.18.1.9"], "avoidBuggyIPs": true}),
        ),
        pool(
            "d",
            json!({"addresses": ["192.0.2.30-192.0.2.39"], "serviceSelectors": red}),
        ),
        pool(
            "e",
            json!({"addresses": ["192.0.2.40"], "serviceSelectors": red, "priority": 1}),
        ),
    ]);
    for (name, spec, address, problem) in [
        ("any", json!({}), "198.18.1.1", ""),
        ("named", json!({"pool": "a"}), "192.0.2.1", ""),
        (
            "red-1",
            json!({"labels": {"team": "red"}}),
            "192.0.2.40",
            "",
        ),
        (
            "red-2",
            json!({"labels": {"team": "red"}}),
            "192.0.2.30",
            "",
        ),
        ("red-2", json!({}), "192.0.2.30", ""),
        ("blue", json!({"pool": "d"}), "", "serviceSelectors"),
        (
            "blue",
            json!({"requested": ["192.0.2.35"]}),
            "",
            "does not select",
        ),
        (
            "blue",
            json!({"requested": ["192.0.2.10"]}),
            "",
            "is disabled",
        ),
        (
            "blue",
            json!({"requested": ["192.0.2.10"], "published": ["192.0.2.10"]}),
            "192.0.2.10",
            "",
        ),
    ] {
        lab.apply(&[claim(name, spec)]);
        assert_claim(&lab, name, address, problem);
    }
}

fn sharer(name: &str, key: &str, port: u16) -> Bytes {
    claim(
        name,
        json!({"sharing": {"key": key}, "ports": {"TCP": [port]}}),
    )
}

#[test]
fn an_edited_service_leaves_a_shared_address_until_it_fits_again() {
    let mut lab = Lab::new();
    lab.apply(&[
        pool("lan", "192.0.2.0/29"),
        sharer("a", "k", 80),
        sharer("b", "k", 443),
    ]);
    assert_claim(&lab, "b", "192.0.2.1", "");
    let pinned = with(
        &sharer("a", "k", 443),
        "/spec/requested",
        json!(["192.0.2.1"]),
    );
    lab.apply(&[with(&pinned, "/spec/published", json!(["192.0.2.1"]))]);
    assert_claim(&lab, "a", "", "both use TCP port 443");
    assert_eq!(status(&lab, "a").unwrap().revoked.len(), 1);
    lab.apply(&[sharer("b", "k", 8443)]);
    assert_claim(&lab, "a", "192.0.2.1", "");
    lab.apply(&[with(&pinned, "/spec/externalTrafficPolicy", json!("Local"))]);
    assert_claim(&lab, "a", "", "the same pods");
}

#[test]
fn sharing_across_namespaces_needs_the_consent_of_both() {
    let mut lab = Lab::new();
    let open = |claim: &Bytes| with(claim, "/spec/sharing/namespaces", json!(["*"]));
    let holder = with(&sharer("a", "k", 80), "/metadata/namespace", json!("shop"));
    lab.apply(&[
        pool("lan", "192.0.2.1"),
        holder.clone(),
        open(&sharer("b", "k", 443)),
    ]);
    assert_claim(&lab, "b", "", "no free");
    lab.apply(&[open(&holder)]);
    assert_claim(&lab, "b", "192.0.2.1", "");
}

proptest! {
    #[test]
    fn sharers_have_one_key_and_distinct_ports_and_no_edit_moves_another_service(
        steps in prop::collection::vec(("[a-e]", prop::option::of(("[kl]", 1_u16..4))), 0..20),
    ) {
        let mut lab = Lab::new();
        lab.apply(&[pool("lan", "192.0.2.0/30")]);
        let (mut services, mut known) = (BTreeMap::new(), BTreeMap::new());
        for (name, edit) in steps {
            match &edit {
                Some((key, port)) => drop(lab.apply(&[sharer(&name, key, *port)])),
                None => remove(&mut lab, KIND_LOAD_BALANCER_IP, "default", &name),
            }
            known.remove(&name);
            services.insert(name, edit);
            let (mut keys, mut ports) = (BTreeMap::new(), BTreeSet::new());
            for (name, edit) in &services {
                let address = status(&lab, name).and_then(|status| status.addresses.into_keys().next());
                prop_assert!(known.get(name).is_none_or(|before| Some(*before) == address));
                if let Some((address, (key, port))) = address.zip(edit.as_ref()) {
                    known.insert(name.clone(), address);
                    prop_assert_eq!(*keys.entry(address).or_insert(key), key);
                    prop_assert!(ports.insert((address, port)));
                }
            }
            prop_assert_eq!(lab.reader.list(HOLDERS.as_bytes()).len(), keys.len());
        }
    }

    #[test]
    fn no_edit_of_a_pool_moves_an_address_and_no_address_has_two_holders(
        steps in prop::collection::vec((0..4, 0_u8..5, 1_u8..6), 0..40),
    ) {
        let mut lab = Lab::new();
        let mut known = BTreeMap::new();
        for (step, number, first) in steps {
            let name = format!("n{number}");
            match step {
                0 => drop(lab.apply(&[claim(&name, json!({}))])),
                1 => {
                    remove(&mut lab, KIND_LOAD_BALANCER_IP, "default", &name);
                    known.remove(&name);
                }
                2 => {
                    // It may overlap another pool.
                    let edited = pool(&name, &format!("192.0.2.{first}-192.0.2.{}", first + 1));
                    if let Ok(plan) = plan_apply(&lab.reader, &lab.settings, &[edited], 0) {
                        commit(&mut lab.reader, plan);
                    }
                }
                _ => remove(&mut lab, KIND_LOAD_BALANCER_POOL, "", &name),
            }
            for name in (0..5).map(|number| format!("n{number}")) {
                let address = status(&lab, &name).and_then(|status| status.addresses.into_keys().next());
                prop_assert!(known.get(&name).is_none_or(|before| Some(*before) == address));
                known.extend(address.map(|address| (name, address)));
            }
            prop_assert_eq!(BTreeSet::from_iter(known.values()).len(), known.len());
            prop_assert_eq!(lab.reader.list(HOLDERS.as_bytes()).len(), known.len());
        }
    }
}

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, from_value, json};

use super::*;
use crate::objects::tests::settled;

const METALLB: &str = include_str!("metallb.yaml");
const CILIUM: &str = include_str!("cilium.yaml");

fn args() -> FabricArgs {
    FabricArgs {
        metallb_namespace: Some("metallb-system".to_owned()),
        cilium_namespace: Some("kube-system".to_owned()),
        ..FabricArgs::default()
    }
}

fn documents(yaml: &str) -> Vec<Value> {
    yaml.split("\n---\n")
        .map(|text| serde_saphyr::from_str(text).unwrap())
        .collect()
}

/// Shows the objects. Kinds without any are hidden.
fn list(objects: &mut Objects, yaml: &str) {
    let all = documents(yaml);
    for kind in args().kinds() {
        let own = all
            .iter()
            .filter(|one| one["kind"] == kind.name && one["apiVersion"] == kind.version);
        let own = Vec::from_iter(own.map(|one| from_value(one.clone()).unwrap()));
        objects.see_fabric(
            kind,
            if own.is_empty() {
                Seen::Hidden
            } else {
                Seen::All(own)
            },
        );
    }
}

/// A cluster with these objects, and the LoadBalancer Service `web`.
fn cluster(yaml: &str) -> Objects {
    let mut objects = settled();
    objects.set_fabric(args());
    let web = json!({"metadata": {"name": "web", "namespace": "shop"},
        "spec": {"type": "LoadBalancer", "clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]}});
    objects.see(Seen::<Service>::Changed(from_value(web).unwrap()));
    list(&mut objects, yaml);
    objects
}

/// The specs that are applied next, by name.
fn applied(objects: &mut Objects) -> Value {
    let all = objects
        .take_difference()
        .apply
        .into_iter()
        .filter(|(key, _)| key.kind != "Service");
    all.map(|(key, json)| {
        (
            key.name,
            serde_json::from_slice::<Value>(&json).unwrap()["spec"].take(),
        )
    })
    .collect()
}

#[track_caller]
fn assert_note(objects: &Objects, kind: &str, words: &str) {
    let notes = objects.notes();
    assert!(
        notes
            .iter()
            .any(|note| note.kind == kind && note.message.contains(words)),
        "{words}: {notes:#?}"
    );
}

/// The last document of each file has the expected specs and events.
#[test]
fn manifests_keep_their_meaning_and_each_ignored_field_is_an_event() {
    for yaml in [METALLB, CILIUM] {
        let (mut objects, expected) = (cluster(yaml), documents(yaml).pop().unwrap());
        let mut found = applied(&mut objects);
        assert!(found.as_object_mut().unwrap().remove("web").is_some());
        let events: Vec<(String, String)> = from_value(expected["events"].clone()).unwrap();
        assert_eq!(
            objects.notes().len(),
            events.len(),
            "{:#?}",
            objects.notes()
        );
        for (kind, words) in events {
            assert_note(&objects, &kind, &words);
        }
        assert_eq!(found, expected["specs"], "{found}");
    }
}

/// Adds the Service `mail` with an external IP.
fn with_mail(mut objects: Objects) -> Objects {
    let mail = json!({"metadata": {"name": "mail", "namespace": "shop"},
        "spec": {"clusterIPs": ["10.96.0.8"], "externalIPs": ["192.0.2.25"], "ports": [{"port": 25}]}});
    objects.see(Seen::<Service>::Changed(from_value(mail).unwrap()));
    objects
}

#[test]
fn external_ips_follow_the_policies_that_select_them_also_without_a_pool() {
    let yaml = CILIUM.replace("kind: CiliumLoadBalancerIPPool", "kind: Hidden");
    let mut objects = with_mail(cluster(&yaml));
    let claim = applied(&mut objects)["mail"].take();
    assert_eq!(claim["externalIPs"], json!(["192.0.2.25"]));
    assert_eq!(claim["ipFamilies"], json!([]));
    let nodes = json!({"matchLabels": {"kubernetes.io/os": "linux"}});
    assert_eq!(
        claim["externalAnnouncements"],
        json!([{"nodeSelector": nodes, "interfaces": ["^eth[0-9]+"]}])
    );

    let hidden = yaml.replace("kind: CiliumL2AnnouncementPolicy", "kind: Hidden");
    let mut next = with_mail(cluster(&hidden));
    next.set_stored(objects.stored.clone().unwrap());
    assert_eq!(applied(&mut next)["mail"], Value::Null, "it stays");

    let other = "externalIPs: true\n  serviceSelector: {matchLabels: {tier: edge}}";
    list(&mut objects, &yaml.replace("externalIPs: true", other));
    let claim = applied(&mut objects)["mail"].take();
    assert!(claim.is_object() && claim["externalAnnouncements"].is_null());
}

#[test]
fn a_running_project_keeps_its_objects_and_a_tenant_cannot_pose_as_it() {
    for (yaml, kind, home, labels) in [
        (
            METALLB,
            "IPAddressPool",
            "metallb-system",
            json!({"app": "metallb"}),
        ),
        (
            CILIUM,
            CILIUM_POOL,
            "kube-system",
            json!({"io.cilium/app": "operator"}),
        ),
    ] {
        let pod = |namespace| -> Pod {
            from_value(json!({"metadata": {"name": "x", "namespace": namespace, "labels": labels}}))
                .unwrap()
        };
        let mut objects = cluster(yaml);
        objects.see(Seen::Changed(pod(home)));
        assert_eq!(applied(&mut objects), json!({}));
        assert_note(&objects, kind, &format!("{home}/x"));
        objects.see(Seen::All(vec![pod("shop")]));
        let taken = applied(&mut objects);
        assert!(taken["lan"].is_object() && taken["web"].is_object());
        objects.see(Seen::Changed(pod(home)));
        assert_eq!(
            objects.take_difference().delete.len(),
            taken.as_object().unwrap().len()
        );
    }
}

fn with_password() -> Objects {
    let mut objects = cluster(METALLB);
    objects.take_difference();
    let secrets = objects.password_secrets().into_iter();
    objects.set_passwords(
        secrets
            .map(|name| (name, Ok("sesame".to_owned())))
            .collect(),
    );
    assert_eq!(
        applied(&mut objects),
        json!({"tor-password": {"password": "sesame"}})
    );
    objects
}

#[test]
fn a_new_controller_changes_nothing_before_it_has_read_all_sources() {
    let stored = with_password().stored.unwrap();
    for hidden in [
        "IPAddressPool",
        "L2Advertisement",
        "BGPPeer",
        "Community",
        "none",
    ] {
        let mut next = cluster(&METALLB.replace(&format!("kind: {hidden}"), "kind: Hidden"));
        next.set_stored(stored.clone());
        let difference = next.take_difference();
        assert!(
            difference.apply.is_empty() && difference.delete.is_empty(),
            "{hidden}: {difference:?}"
        );
    }
}

#[test]
fn a_watch_that_does_not_answer_delays_pools_but_no_pods() {
    let mut objects = cluster(METALLB);
    let silent = args().kinds()[0];
    objects.fabric.awaited.insert(silent);
    objects.set_stored(BTreeMap::new());
    let early = applied(&mut objects);
    assert_eq!(
        Vec::from_iter(early.as_object().unwrap().keys()),
        ["cart-0", "cart-1"]
    );

    objects.see_fabric(silent, Seen::Hidden);
    assert_eq!(applied(&mut objects), applied(&mut cluster(METALLB)));
}

#[test]
fn a_bad_edit_keeps_the_previous_version() {
    for (good, bad, kind, words) in [
        (
            "192.0.2.16/28",
            "192.0.2.16/82",
            "IPAddressPool",
            "no range",
        ),
        (
            "bfdProfile: fast",
            "bfdProfile: slow",
            "BGPPeer",
            "no BFDProfile slow",
        ),
        ("1m30s", "soon", "BGPPeer", "no duration"),
        ("[internal-only,", "[misspelt,", "BGPPeer", "communities[0]"),
    ] {
        let mut objects = with_password();
        list(&mut objects, &METALLB.replace(good, bad));
        let difference = objects.take_difference();
        assert!(
            difference.apply.is_empty() && difference.delete.is_empty(),
            "{bad}: {difference:?}"
        );
        assert_note(&objects, kind, words);
    }
}

#[test]
fn our_own_kinds_win_and_get_their_secrets() {
    let mut objects = cluster(CILIUM);
    for (kind, name, spec) in [
        (
            KIND_LOAD_BALANCER_POOL,
            "lan",
            json!({"addresses": ["192.0.2.9"]}),
        ),
        (
            KIND_BGP_NEIGHBOR,
            "own",
            json!({"address": "192.0.2.1", "asn": 1, "localASN": 2, "passwordSecret": {"name": "md5"}}),
        ),
    ] {
        let object = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        objects.see_custom(custom::named(kind), Seen::Changed(object));
    }
    assert_eq!(
        applied(&mut objects)["lan"],
        json!({"addresses": ["192.0.2.9"]})
    );
    assert_note(&objects, CILIUM_POOL, "takes its place");
    objects.set_passwords(
        [(
            ("default".to_owned(), "md5".to_owned()),
            Err("forbidden".to_owned()),
        )]
        .into(),
    );
    objects.take_difference();
    assert_note(&objects, KIND_BGP_NEIGHBOR, "forbidden");
}

#[test]
fn the_chart_lets_the_controller_watch_every_kind() {
    let chart = documents(&clustermesh_kubernetes_admin::chart::render("mesh", "", &[]).unwrap());
    let is_role = |one: &&Value| {
        one["kind"] == "ClusterRole" && one["metadata"]["name"] == "clustermesh-controller"
    };
    let rules = chart.iter().find(is_role).unwrap()["rules"].to_string();
    for kind in args().kinds() {
        assert!(
            rules.contains(&format!("{:?}", kind.resource().plural)),
            "{kind:?}"
        );
    }
    assert!(!rules.contains("secrets"));
}

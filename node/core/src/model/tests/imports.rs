//! Services that serve a ServiceImport.

use clustermesh_api::manifest::Import;

use super::*;

const VIP: &str = "172.20.0.9";

/// `clusters` has the name of the import's port `web` in each exporting cluster; `None` where the port has lost a conflict.
fn import(name: &str, clusters: &[(&str, Option<&str>)]) -> Change {
    let mut change = named_service(name, VIP, Affinity::None);
    let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut change
    else {
        unreachable!()
    };
    let clusters = clusters.iter().map(|(cluster, port)| {
        let port = port.map(|port| ("web".to_owned(), port.to_owned()));
        ((*cluster).to_owned(), port.into_iter().collect())
    });
    declaration.ports[0].name = "web".into();
    declaration.import = Some(Import {
        service: "web".to_owned(),
        clusters: clusters.collect(),
    });
    change
}

#[test]
fn an_import_leads_only_to_clusters_that_export_the_port() {
    let (east, west) = (["10.1.0.4", "10.1.1.4"], ["10.2.0.4"]);
    let both = [&east[..], &west].concat();
    for name in ["web", "clusterset-web"] {
        let mut model = listed(two_clusters(), Tables::default());
        for (clusters, expected) in [
            (vec![("west", Some("http"))], &west[..]),
            (vec![("east", Some("http")), ("west", None)], &east),
            (vec![("east", Some("http")), ("west", Some("http"))], &both),
        ] {
            model.apply(import(name, &clusters));
            settle(&mut model);
            assert_eq!(backends(&model, VIP), expected, "{name} {clusters:?}");
        }
    }
}

#[test]
fn an_import_follows_the_slices_of_the_exported_name_and_leaves_the_local_service_alone() {
    let mut changes = vec![import("clusterset-web", &[("east", Some("http"))])];
    changes.extend(two_clusters());
    let mut model = listed(changes, Tables::default());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4"]);
    assert_eq!(backends(&model, "172.20.0.1").len(), 3);

    model.apply(slice("east", "web-2", &[("10.1.1.4", Ready)]));
    model.apply(Change::Slice {
        cluster: cluster("east"),
        name: "shop/web-e".into(),
        slice: None,
    });
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4"]);

    model.apply(named_service("clusterset-web", VIP, Affinity::None));
    settle(&mut model);
    assert!(backends(&model, VIP).is_empty(), "it imports no more");
}

#[test]
fn an_import_has_the_backends_of_all_clusters_beside_an_export_that_is_not_global() {
    let mut local = service("172.20.0.1", Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut local
    {
        declaration.global = false;
    }
    let clusters = [("east", Some("http")), ("west", Some("http"))];
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(local);
    model.apply(import("clusterset-web", &clusters));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4", "10.1.1.4"]);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn a_headless_import_names_the_pods_of_exporting_clusters_with_their_ports() {
    let mut change = import("clusterset-web", &[("west", Some("http"))]);
    let Change::Service {
        service,
        declaration: Some(declaration),
    } = &mut change
    else {
        unreachable!()
    };
    (declaration.addresses, declaration.is_headless) = (Vec::new(), true);
    let (name, declaration) = (service.clone(), declaration.clone());
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(change);
    settle(&mut model);
    let named = model.named_backends(&name, &declaration);
    let [pod] = named.as_slice() else {
        panic!("{named:?}")
    };
    assert_eq!((&*pod.hostname, &*pod.cluster), ("10-2-0-4", "west"));
    assert_eq!((&*pod.ports[0].name, pod.ports[0].port), ("web", 8080));
}

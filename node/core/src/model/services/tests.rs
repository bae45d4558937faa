use clustermesh_ebpf_abi::IdentitySplit;

use super::*;
use crate::change::Change;
use crate::model::tests::entries;
use crate::records::ServicePort;
use crate::refused::Reason;
use crate::{IPCACHE_WANTED_MAX, Settings};

fn service(name: &str, vip: [u8; 4], ports: usize) -> Change {
    let port = |number| ServicePort {
        name: format!("p{number}").into(),
        protocol: 6,
        port: number,
        target_port: number,
    };
    Change::Service {
        service: ServiceName {
            namespace: name.split_once('.').map_or("shop", |of| of.1).into(),
            name: name.into(),
        },
        declaration: (ports > 0).then(|| {
            Box::new(ServiceDeclaration {
                addresses: vec![vip.into()],
                ports: (1..=u16::MAX).take(ports).map(port).collect(),
                ..ServiceDeclaration::default()
            })
        }),
    }
}

fn empty() -> Model {
    let settings = Settings {
        cluster: "east".into(),
        cluster_id: 1,
        node: "e1".into(),
        underlay: vec![[192, 0, 2, 1].into()],
        split: IdentitySplit::CLUSTERS_255,
        direct_routing: false,
        path_v4: None,
        path_v6: None,
        ipcache_wanted_max: IPCACHE_WANTED_MAX,
        encryption: crate::EncryptionSettings::default(),
    };
    let mut model = Model::new(settings, crate::kernel::tables::Tables::default());
    model.end_listing();
    model
}

#[test]
fn the_namespace_that_fills_a_map_is_the_one_refused_in_any_order() {
    let count = u8::try_from(FRONTENDS_WANTED_MAX / 256).unwrap();
    for is_first in [true, false] {
        let mut all = Vec::from_iter(
            (0..count).map(|n| service(&format!("s{n}.greedy"), [172, 20, 1, n], 256)),
        );
        all.insert(
            if is_first { 0 } else { all.len() },
            service("web", [172, 20, 0, 1], 600),
        );
        let mut model = empty();
        for change in all {
            model.apply(change);
        }
        model.settle_services();
        assert_eq!(model.services.usage.get("shop"), Some(&[600, 0]));
        assert_eq!(model.services.total, [model.wanted.frontends.len(), 0]);
        let problems = model.problems();
        assert!(
            !problems.is_empty()
                && problems
                    .iter()
                    .all(|of| of.object.starts_with("service greedy/"))
        );

        model.apply(service("web", [172, 20, 0, 1], 0));
        model.settle_services();
        assert!(model.problems().is_empty());
        assert_eq!(model.wanted.frontends.len(), FRONTENDS_WANTED_MAX);
    }
}

#[test]
fn a_service_without_room_is_refused_and_placed_when_another_gives_some_up() {
    let mut model = empty();
    model.apply(service("large", [172, 20, 0, 1], FRONTENDS_WANTED_MAX));
    let settled = model.plan();
    for step in &settled {
        model.commit(step);
    }
    model.apply(service("late", [172, 20, 0, 2], 2));
    assert!(model.plan().is_empty());
    assert_eq!(
        model.refused().counts().collect::<Vec<_>>(),
        [(Reason::MapFull, 1)]
    );

    model.apply(service("large", [172, 20, 0, 1], 0));
    let plan = model.plan();
    assert!(model.problems().is_empty());
    assert_eq!(
        entries!(plan, Frontends, Upsert).len(),
        2,
        "the late one has its room"
    );
    assert_eq!(
        entries!(plan, Frontends, Delete).len(),
        FRONTENDS_WANTED_MAX
    );
}

//! The effect of the evacuations in force on one Service.

use clustermesh_api::records::Extent;
use clustermesh_rpc::v1::EvacuationStatus;

pub fn extent(found: &EvacuationStatus) -> Extent {
    Extent {
        percent: 100_u8.saturating_sub(found.staying_percent.try_into().unwrap_or(100)),
        namespaces: found.namespaces.iter().cloned().collect(),
    }
}

/// The share of a namespace's new connections that is to leave a cluster, 0 to 100.
pub fn percent_of(evacuations: &[EvacuationStatus], cluster: &str, namespace: &str) -> u8 {
    let found = evacuations.iter().filter(|found| found.cluster == cluster);
    found
        .map(|found| extent(found).percent_in(namespace))
        .max()
        .unwrap_or(0)
}

/// Says how an evacuation affects a cluster's service: `evacuated`, `partly`, `kept`, or `None` without an evacuation.
pub fn of_service(
    evacuations: &[EvacuationStatus],
    cluster: &str,
    namespace: &str,
    name: &str,
    is_global: bool,
) -> Option<&'static str> {
    let name = format!("{namespace}/{name}");
    let keeps =
        |found: &EvacuationStatus| found.cluster == cluster && found.kept_services.contains(&name);
    match percent_of(evacuations, cluster, namespace) {
        0 => None,
        _ if !is_global || evacuations.iter().any(keeps) => Some("kept"),
        100 => Some("evacuated"),
        _ => Some("partly"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_kept_if_it_is_named_or_not_global() {
        let found = EvacuationStatus {
            cluster: "b".to_owned(),
            kept_services: vec!["shop/orders".to_owned()],
            ..EvacuationStatus::default()
        };
        let of = |cluster, name, is_global| {
            of_service(
                std::slice::from_ref(&found),
                cluster,
                "shop",
                name,
                is_global,
            )
        };
        assert_eq!(of("b", "orders", true), Some("kept"));
        assert_eq!(of("b", "cart", true), Some("evacuated"));
        assert_eq!(of("b", "cart", false), Some("kept"));
        assert_eq!(of("a", "cart", true), None);
    }
}

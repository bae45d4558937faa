//! Services without backends: whether their selector matches any Workload.

use std::collections::BTreeMap;

use anyhow::Result;
use clustermesh_api::{
    keys::WORKLOADS_PREFIX,
    manifest::{StoredService, StoredWorkload},
};
use clustermesh_client::Client;

use crate::output::printable;

/// Most Workloads of one namespace that are read.
const MAX_WORKLOADS: usize = 1_000_000;

/// How many Workloads a selector matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Selected(pub usize);

impl Selected {
    pub async fn count(
        client: &Client,
        namespace: &str,
        selector: &BTreeMap<String, String>,
    ) -> Result<Self> {
        let prefix = format!("{WORKLOADS_PREFIX}{namespace}/");
        let listing = client.list_prefix(&prefix).collect(MAX_WORKLOADS).await?;
        let workloads = listing.kvs.iter();
        let workloads = workloads.filter_map(|kv| StoredWorkload::decode(&kv.value).ok());
        let is_selected = |workload: &StoredWorkload| {
            let labels = &workload.object.metadata.labels;
            let mut terms = selector.iter();
            !selector.is_empty() && terms.all(|(key, value)| labels.get(key) == Some(value))
        };
        Ok(Self(workloads.filter(is_selected).count()))
    }

    /// Why this cluster has no backend for the service.
    pub fn text(self, service: &StoredService) -> String {
        let metadata = &service.object.metadata;
        let selector = &service.object.spec.selector;
        let terms: Vec<String> = selector.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let name = format!("{}/{}", metadata.namespace, metadata.name);
        let terms = terms.join(",");
        printable(&match self.0 {
            _ if selector.is_empty() => {
                format!("service {name} has no selector, so no pod of this cluster backs it")
            }
            0 => format!(
                "service {name}: its selector {terms} matches no Workload in namespace {}; compare it with their labels",
                metadata.namespace
            ),
            count => format!(
                "service {name}: its selector {terms} matches {count} Workloads, and no pod of theirs runs in this cluster"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_without_match_and_one_without_pods_are_told_apart() {
        let service = StoredService::decode(
            br#"{"apiVersion":"clustermesh.io/v1","kind":"Service","metadata":{"name":"cart","namespace":"shop"},
            "spec":{"selector":{"app":"cart"},"ports":[{"port":80}]},"status":{}}"#,
        )
        .unwrap();
        let none = Selected(0).text(&service);
        assert!(
            none.contains("shop/cart: its selector app=cart matches no Workload"),
            "{none}"
        );
        assert!(
            Selected(2)
                .text(&service)
                .contains("matches 2 Workloads, and no pod")
        );
    }
}

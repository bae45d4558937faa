//! [`ChangedDefault::InterClusterEncryption`], which agents and VMs need before they can ask the store.
//!
//! The server's first pod therefore notes it in the CA's ConfigMap, which outlives chart and store. Each start passes it on to the store.
//! It also notes whether VMs join by the entry point, because an upgrade must not open enrolment to the internet.
//! That is no [`ChangedDefault`]: a closed port is safe, so `status` must not urge anybody to open it.

use anyhow::Result;
use clustermesh_api::defaults::ChangedDefault;
use clustermesh_kubernetes_admin::cluster;
use clustermesh_kubernetes_admin::settings::is_encryption_noted;
use kube::Client;
use toml::Table;

use super::record::Record;
use super::{ServerArgs, settings};

pub(super) const KEY: &str = ChangedDefault::InterClusterEncryption.name();
const ENTRY_POINT_KEY: &str = "vm_entry_point";

/// Decides whether the cluster encrypts by default, and whether its VMs join by the entry point. Call it before anything else is published.
pub(super) async fn decide(client: &Client, args: &ServerArgs) -> Result<(bool, bool)> {
    let record = Record::read(client, &args.namespace).await?;
    let is_on = resolve(&record, &settings(&args.settings)?);
    let noted = record.0.get(ENTRY_POINT_KEY);
    let uses_entry_point = record.0.is_empty() || noted.is_some_and(|text| text == "true");
    cluster::publish(
        client,
        &args.namespace,
        "clustermesh-defaults",
        &[
            (KEY, is_on.to_string()),
            (ENTRY_POINT_KEY, uses_entry_point.to_string()),
        ],
    )
    .await?;
    Ok((is_on, uses_entry_point))
}

fn resolve(record: &Record, server: &Table) -> bool {
    let chosen = server
        .get("cluster")
        .and_then(|of| of.get("defaults")?.get(KEY)?.as_bool());
    chosen.unwrap_or(record.0.is_empty() || is_encryption_noted(&record.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_cluster_encrypts_without_a_setting() {
        for (noted, expected) in [
            (None, true),
            (Some(("ca.crt", "of an earlier release")), false),
            (Some((KEY, "true")), true),
            (Some((KEY, "false")), false),
        ] {
            let record = Record(
                noted
                    .into_iter()
                    .map(|(key, text)| (key.to_owned(), text.to_owned()))
                    .collect(),
            );
            assert_eq!(resolve(&record, &Table::new()), expected, "{noted:?}");
            let contrary = format!("cluster.defaults.{KEY} = {}", !expected);
            assert_ne!(resolve(&record, &contrary.parse().unwrap()), expected);
        }
    }
}

//! `upgrade --check` on a store that has none of the changes, as one that 0.1.2 has created.

use anyhow::{Result, ensure};
use clustermesh_api::RecordKey;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::{Lab, LabConfig};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const OBJECTS: &str = "apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: internet, namespace: shop}
spec: {endpointSelector: {}, egress: [{toEntities: [world]}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {selector: {app: db}, ports: [{port: 5432}]}
";

/// The affected objects by change, and whether the command has succeeded.
pub async fn check(cluster: &Cluster, flags: &[&str]) -> Result<(Value, bool)> {
    let output = cluster
        .try_cli(&[&["upgrade", "--check", "-o", "json"], flags].concat())
        .await?;
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let mut found = json!({});
    for change in report["changes"].as_array().unwrap() {
        found[change["name"].as_str().unwrap()] = change["objects"].clone();
    }
    Ok((found, output.status.success()))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_names_objects_until_they_are_edited_or_the_server_is_upgraded() -> Result<()> {
    Lab::within(LabConfig::one_cluster(1)?, async |lab| {
        lab.start().await?;
        let a = lab.cluster(0);
        a.apply(OBJECTS).await?;
        assert_eq!(check(a, &[]).await?, (json!({}), true));

        let key = RecordKey::ClusterConfig {
            cluster: a.name().to_owned(),
        }
        .to_string();
        let mut config: Value = serde_json::from_slice(&a.store()?.get(&key).await?.unwrap())?;
        config["clustermesh.io"]["newDefaults"] = json!([]);
        a.store()?.put(&key, config.to_string()).await?;
        let (found, has_passed) = check(a, &[]).await?;
        ensure!(!has_passed, "{found}");
        assert_eq!(
            found["strict_policy_peers"],
            json!(["CiliumNetworkPolicy shop/internet"])
        );
        assert_eq!(found["connection_resets"], json!(["Service shop/db"]));

        a.apply(&OBJECTS.replace("5432}]", "5432}], failover: {resetConnections: false}"))
            .await?;
        let (found, _) = check(a, &[]).await?;
        ensure!(found.get("connection_resets").is_none(), "{found}");
        let names = Vec::from_iter(found.as_object().unwrap().keys().cloned());
        ensure!(!check(a, &["--accept", &names[1..].join(",")]).await?.1);
        ensure!(check(a, &["--accept", &names.join(",")]).await?.1);

        // The manual of 0.3.0 shows this setting.
        let a = lab.cluster_mut(0);
        let declined = "[cluster]\ndefaults.strict_policy_peers = false\n";
        a.edit_server_config(|text| text.replace("[cluster]\n", declined))?;
        a.stop_server(Signal::SIGTERM).await?;
        a.restart_server().await?;
        a.wait_converged().await?;
        assert_eq!(check(a, &[]).await?, (json!({}), true));
        Ok(())
    })
    .await
}

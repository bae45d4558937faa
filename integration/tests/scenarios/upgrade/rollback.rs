//! A rollback takes behaviours back, so the check must name them again.

use anyhow::Result;
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::older;
use serde_json::json;

use super::agents::{earlier_lab, upgrade_server};
use super::check::check;

#[tokio::test(flavor = "multi_thread")]
async fn the_check_names_the_same_changes_after_a_rollback() -> Result<()> {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    let (_earlier, mut lab) = earlier_lab(config).await;
    let (a, today) = (lab.cluster_mut(0), binaries_folder()?);
    a.wait_converged().await?;
    a.set_programs(&today);
    let before = check(a, &[]).await?;
    assert!(!before.1, "{before:?}");
    for (programs, expected) in [
        (today, (json!({}), true)),
        (older::programs().await?, before),
    ] {
        upgrade_server(a, &programs).await;
        a.wait_converged().await?;
        assert_eq!(check(a, &[]).await?, expected);
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! A node changes its settings beside a released agent, which adapts to nothing.

use anyhow::Result;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::older;
use clustermesh_integration::scenario::encrypted::{Streams, all_reach_all, pods};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn a_released_agent_outlasts_other_routing_and_strict_mode() -> Result<()> {
    let released = older::programs().await?.join("clustermesh-node");
    for (routing_mode, from, to) in [
        (RoutingMode::Tunnel, "\"tunnel\"", "\"direct\""),
        (RoutingMode::Direct, "\"direct\"", "\"tunnel\""),
    ] {
        let config = LabConfig {
            routing_mode,
            agents_per_cluster: 1,
            encryption: "mode = \"inter-cluster\"",
            ..LabConfig::one_cluster(2)?
        };
        Lab::within(config, async |lab| {
            lab.start().await?;
            lab.cluster_mut(0)
                .node_mut(1)
                .start_agent_of(&released)
                .await?;
            let (pods, _servers) = pods(lab).await?;
            let streams = Streams::begin(&pods).await?;
            for (old, new) in [(from, to), ("\"inter-cluster\"", "\"all\"\nstrict = true")] {
                let node = lab.cluster_mut(0).node_mut(0);
                node.stop_agent(Signal::SIGTERM).await?;
                node.edit_config(|text| text.replace(old, new));
                node.start_agent().await?;
                lab.cluster(0).wait_converged().await?;
                all_reach_all(&pods).await?;
            }
            streams.finish_without_outage().await
        })
        .await?;
    }
    Ok(())
}

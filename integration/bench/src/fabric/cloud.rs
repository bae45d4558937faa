//! CNI ADD on a node with cloud addresses, and in turns on a node of the same cluster without them. The cloud is down.

use std::time::{Duration, Instant};

use anyhow::Result;
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::scenario::cloud::{self, Delivery, Fault, Provider, Vpc};
use clustermesh_integration::scenario::{NAMESPACE, workload};

use crate::paired::against;

pub const IDS: [&str; 1] = ["cloud-cni-add"];

/// ADDs of each node in a round.
const ADDS: usize = 200;
/// With it, an address has rested before it is needed again.
const PAUSE: Duration = Duration::from_millis(25);

pub async fn run(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let measure = async |lab: &mut Lab| {
        let vpc = Vpc::start(lab, Provider::Aws, Delivery::Interfaces).await?;
        vpc.add_node(lab, 0);
        let (cluster, mut pods) = (lab.cluster_mut(0), Vec::new());
        for index in 0..2 {
            cluster.node_mut(index).start_agent().await?;
            let node = cluster.node(index);
            cluster.apply(&workload(node.name(), "web")).await?;
            pods.push(node.prepare_pod(NAMESPACE, node.name()).await?);
        }
        cloud::until_whole(cluster.node(0)).await?;
        cluster.wait_converged().await?;
        vpc.mock.set(Fault::Down, true);
        let mut series = [Vec::new(), Vec::new()];
        for round in 1..=rounds {
            progress(&format!("CNI ADD: round {round} of {rounds}"));
            let mut times = [Vec::new(), Vec::new()];
            for _ in 0..ADDS {
                for (pod, times) in pods.iter().zip(&mut times) {
                    let begun = Instant::now();
                    pod.cni("ADD").await?;
                    times.push(begun.elapsed());
                    pod.cni("DEL").await?;
                    tokio::time::sleep(PAUSE).await;
                }
            }
            for (series, mut times) in series.iter_mut().zip(times) {
                times.sort_unstable();
                series.push(times[ADDS * 99 / 100 - 1].as_secs_f64() * 1e3);
            }
        }
        Ok(series)
    };
    let [with, without] = Lab::within(cloud::config(2)?, measure).await?;
    let named = Named {
        id: IDS[0],
        row: "CNI ADD with cloud addresses, p99 of 200",
        unit: "ms",
    };
    let target = Target::RatioAtMost(1.1);
    Ok(vec![against(
        named,
        &with,
        "without them",
        &without,
        target,
    )])
}

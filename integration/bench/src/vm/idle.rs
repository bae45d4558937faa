//! The cost of an idle VM, beside Nebula on the same VM.

use std::time::Duration;

use anyhow::Result;
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::machine::Machine;

use super::{DB_PORT, MACHINES, Scene};
use crate::cpu::resident_mib;
use crate::footprint::{Daemons, IDLE_AFTER, busy_percent};
use crate::nebula::{Nebula, Plan};
use crate::paired::against;

const NEBULA_IDLE_AFTER: Duration = Duration::from_secs(30);

/// Rows of this module.
pub(super) const IDS: [&str; 4] = ["vm-cpu", "vm-memory", "vm-maps", "vm-anonymous"];

/// Each VM encrypts, is a backend, and has answered a client. It has downloaded its own agent, so VMs share none of its pages.
pub(super) async fn rows(lab: &mut Lab, progress: &dyn Fn(&str)) -> Result<[Figure; 4]> {
    lab.start().await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let cluster = lab.cluster(0);
    let scene = Scene::set(cluster).await?;
    let mut machines = Vec::new();
    for number in 1..=MACHINES {
        let name = format!("vm-{number}");
        let machine = Machine::boot(cluster.node(number), &name).await?;
        let serves = machine.serve(DB_PORT)?;
        scene.joins(cluster, &machine, &name).await?;
        machines.push((serves, machine));
    }
    let netns = Vec::from_iter((1..=MACHINES).map(|number| cluster.node(number).netns()));
    let plan = Plan {
        lighthouse: cluster.replica(0).netns(),
        lighthouse_address: cluster.replica(0).address().parse()?,
        hosts: &netns,
        relays: false,
    };
    progress("the machines are idle for three minutes");
    tokio::time::sleep(IDLE_AFTER).await;
    let hosts = netns.iter().map(|netns| Daemons::in_netns(netns));
    let hosts: Vec<Daemons> = hosts.collect::<Result<_>>()?;
    let our_busy = busy_percent(&hosts).await?;
    let [mut memory, mut maps, mut anonymous] = [(); 3].map(|()| Series::new());
    for host in &hosts {
        let maps_mib = host.maps_mib()?;
        memory.push(host.pss_mib("Pss:")? + maps_mib);
        anonymous.push(host.pss_mib("Pss_Anon:")?);
        maps.push(maps_mib);
    }
    // Not earlier: the agents would take Nebula's keepalives for traffic, and probe their destinations at the full rate.
    progress("Nebula is idle on the same machines for a minute and a half");
    let nebula = Nebula::start(lab.folder(), plan).await?;
    tokio::time::sleep(NEBULA_IDLE_AFTER).await;
    let nebulas = Vec::from_iter(nebula.pids().into_iter().map(Daemons::one));
    let their_busy = busy_percent(&nebulas).await?;
    // All Nebulas map one file. On a host of its own, the PSS of the one process is its resident size.
    let theirs = nebula.pids().into_iter().map(resident_mib);
    let theirs: Series = theirs.collect::<Result<_>>()?;
    let named = |id, row, unit| Named { id, row, unit };
    let [cpu, all, of_maps, of_heaps] = IDS;
    Ok([
        against(
            named(
                cpu,
                "processor time of all processes of an idle VM",
                "% of a core",
            ),
            &our_busy,
            "Nebula",
            &their_busy,
            Target::AtMost(0.2),
        ),
        against(
            named(
                all,
                "memory of those processes (PSS) and their eBPF maps",
                "MiB",
            ),
            &memory,
            "Nebula",
            &theirs,
            Target::AtMost(35.0),
        ),
        alone(
            named(of_maps, "the maps alone", "MiB"),
            &maps,
            Target::Report,
        ),
        alone(
            named(of_heaps, "the processes' anonymous memory alone", "MiB"),
            &anonymous,
            Target::Report,
        ),
    ])
}

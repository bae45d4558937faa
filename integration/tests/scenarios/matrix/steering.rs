//! Operators move new connections between the clusters. Established ones stay, until their backend's node dies.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::promise::is_untimed;
use clustermesh_integration::scenario::until;
use serde_json::json;

use super::cells::{CLIENTS, Cell, Failure, Place, VM, Way};
use super::oracle::{promise, survivors};
use super::scene::Scene;
use super::sweep::{Fault, Report, chosen, settle, while_starting};

/// Idle WebSockets, by client.
#[derive(Default)]
pub struct Held(Vec<(Process, Vec<Cell>)>);

impl Held {
    /// Gives the stage's order, checks where new connections go, and leaves one open on each path.
    pub async fn steer(
        &mut self,
        scene: &Scene<'_>,
        stage: Failure,
        report: &mut Report,
    ) -> Result<()> {
        let a = scene.lab.cluster(0);
        if stage == Failure::Evacuated {
            a.apply("{apiVersion: clustermesh.io/v1, kind: Evacuation, metadata: {name: a}}")
                .await?;
        } else if stage == Failure::Drilled {
            let spec = json!({"nodes": ["n1", "n2", VM.to_string()], "durationSeconds": 1_800});
            let drill = json!({"apiVersion": "clustermesh.io/v1", "kind": "Drill", "metadata": {"name": "b"}, "spec": spec});
            a.apply(&drill.to_string()).await?;
        }
        scene.converge().await?;
        let cells = chosen(survivors(scene.plan, stage));
        let cells = settle(scene, cells, while_starting, report).await?;
        // With retries, a random choice would pass, too.
        let under_load = |fault: &Fault| is_untimed() && matches!(fault, Fault::Failed(_));
        let cells = settle(scene, cells, under_load, report).await?;

        for client in CLIENTS {
            let own = Vec::from_iter(cells.iter().copied().filter(|of| of.client == client));
            if own.is_empty() {
                continue;
            }
            let requests = own.iter().map(|of| json!(scene.request(*of)).to_string());
            let mut command = scene.traffic_command(client);
            command.arg("hold").args(requests);
            let log = scene.lab.folder().join(format!("{client}-{stage:?}.log"));
            self.0
                .push((Process::start("hold", &mut command, &log)?, own));
        }
        until("all connections are open", || async {
            self.states().map(Some)
        })
        .await?;
        self.check(scene, None, report).await
    }

    /// Each connection with its server, and whether it has ended.
    fn states(&self) -> Result<Vec<(Cell, String, bool)>> {
        let mut states = Vec::new();
        for (process, cells) in &self.0 {
            let log = std::fs::read_to_string(process.log())?;
            let mut events = BTreeMap::<&str, Vec<&str>>::new();
            for (index, event) in log.lines().filter_map(|line| line.split_once(' ')) {
                events.entry(index).or_default().push(event);
            }
            for (index, &cell) in cells.iter().enumerate() {
                let own = events.remove(&*index.to_string()).unwrap_or_default();
                ensure!(
                    !own.is_empty(),
                    "{cell} is not open: {}",
                    process.log_tail()
                );
                states.push((cell, own[0].to_owned(), own.len() > 1));
            }
        }
        Ok(states)
    }

    /// services.md, "Reset connections to a dead node": exactly the connections to that node end.
    pub async fn check(
        &self,
        scene: &Scene<'_>,
        dead: Option<Place>,
        report: &mut Report,
    ) -> Result<()> {
        let faults = || -> Result<Vec<(Cell, &str)>> {
            let mut faults = Vec::new();
            for (cell, server, has_ended) in self.states()? {
                let entry = (cell.way == Way::NodePort).then_some(Place::Far);
                let through = entry.or(promise(scene.plan, cell).egress_gateway);
                let is_lost = dead.is_some_and(|at| server == cell.server.at(at).to_string());
                if has_ended != is_lost && (dead.is_none() || through != dead) {
                    faults.push((cell, if is_lost { "not reset" } else { "reset" }));
                }
            }
            Ok(faults)
        };
        // After its timeout, the report names the cells.
        let _ = until("the resets", || async {
            let is_due = faults()?.iter().any(|(_, fault)| *fault == "not reset");
            Ok((!is_due).then_some(()))
        })
        .await;
        for (cell, fault) in faults()? {
            report.add(cell, fault);
        }
        let states = self.states()?;
        let ended = states.iter().filter(|(.., has_ended)| *has_ended).count();
        println!("  {ended} of {} idle connections have ended", states.len());
        ensure!(
            dead.is_none() || states.is_empty() || ended > 0,
            "no connection was reset"
        );
        Ok(())
    }
}

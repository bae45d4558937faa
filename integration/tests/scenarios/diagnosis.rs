//! Injects ordinary faults. No view may be green while calls fail, each must name the cause, and the repair must end it.
//!
//! The faults are the rows of `diagnosis/tables`, and each table has one lab. `ROWS=target-port,loss` chooses rows.

mod judge;
mod scene;
mod table;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::until;
use clustermesh_integration::traffic::dial::now_ms;

use scene::Scene;
use table::Table;

async fn run(name: &str) -> Result<()> {
    let mut table = Table::read(name)?;
    if let Ok(chosen) = std::env::var("ROWS") {
        let known = all_rows()?;
        for name in chosen.split(',') {
            ensure!(
                known.iter().any(|row| row.name == name),
                "no table has the row {name:?}"
            );
        }
        for round in &mut table.rounds {
            round.retain(|row| chosen.split(',').any(|name| name == row.name));
        }
        table.rounds.retain(|round| !round.is_empty());
    }
    if table.rounds.is_empty() {
        return Ok(());
    }
    let failed = Lab::within(Scene::config(&table)?, async |lab| {
        let mut scene = Scene::start(lab, &table).await?;
        let mut failed = BTreeSet::new();
        for round in &table.rounds {
            failed.extend(judge::round(&mut scene, round).await?);
        }
        Ok(Vec::from_iter(failed))
    })
    .await?;
    ensure!(failed.is_empty(), "failed: ROWS={}", failed.join(","));
    Ok(())
}

macro_rules! tables {
    ($($name:ident),*) => {
        const TABLES: &[&str] = &[$(stringify!($name)),*];
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() -> Result<()> {
                run(stringify!($name)).await
            }
        )*
    };
}

tables!(
    common_faults,
    services,
    silence,
    hosts,
    peers,
    proxy,
    relay,
    vms,
    churn
);

fn all_rows() -> Result<Vec<table::Row>> {
    let mut rows = Vec::new();
    for name in TABLES {
        rows.extend(Table::read(name)?.rounds.into_iter().flatten());
    }
    Ok(rows)
}

/// A lab fails on each wrong cause that its row does not admit, so these counts hold for every run that passes.
#[test]
fn the_tables_demand_the_right_cause_for_nine_faults_in_ten() -> Result<()> {
    let mut rows = all_rows()?;
    let names = BTreeSet::from_iter(rows.iter().map(|row| row.name.clone()));
    ensure!(names.len() == rows.len(), "two rows have the same name");
    rows.retain(|row| matches!(row.kind, table::Kind::Fault | table::Kind::Warning));
    for row in &rows {
        let has_trace = row.calls == table::Calls::Pass || row.untraced || !row.trace.is_empty();
        ensure!(
            !row.cause.is_empty() && has_trace,
            "{} demands no cause",
            row.name
        );
    }
    let (faults, missed) = (
        rows.len(),
        rows.iter().filter(|row| row.misdiagnosed.is_some()).count(),
    );
    println!("{missed} of {faults} faults get a wrong cause");
    ensure!(faults >= 30 && missed * 10 <= faults);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_misses_a_node_that_no_other_node_probes() -> Result<()> {
    Lab::within(LabConfig::one_cluster(1)?, async |lab| {
        lab.start().await?;
        let cluster = lab.cluster(0);
        let is_missed = || async {
            let printed = cluster.run_cli(&["status"]).await?;
            anyhow::Ok(printed.contains("agent-disconnected"))
        };
        cluster.wait_converged().await?;
        ensure!(!is_missed().await?);
        cluster.power_off_node(0).await?;
        let cut_ms = now_ms();
        until("status misses the node", || async {
            Ok(is_missed().await?.then_some(()))
        })
        .await?;
        promise::check("status misses a lone node", now_ms() - cut_ms, 12_000)
    })
    .await
}

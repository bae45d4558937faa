//! `version`: the releases of this command, and of the chart, server and agents of a cluster.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use clustermesh_kubernetes_admin::access::{Installation, NoKubeconfig};
use clustermesh_process::release::{self, Stamp};
use serde::Serialize;

use crate::connect::connect;
use crate::global::{GlobalArgs, Output};
use crate::output::{self, Table};

/// Stands for a part that does not say its version.
const UNKNOWN: &str = "unknown";

#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Only this command's version; ask no cluster
    #[arg(long)]
    pub client: bool,
}

/// The JSON field names are an interface.
#[derive(Debug, Default, Serialize)]
struct Versions {
    client: &'static str,
    /// The client's; only a release has one.
    commit: Option<&'static str>,
    chart: Option<String>,
    image: Option<String>,
    server: Option<String>,
    /// Number of nodes for each version.
    agents: BTreeMap<String, usize>,
}

impl Versions {
    /// Keeps what it has learnt before an error.
    async fn ask(&mut self, global: &GlobalArgs) -> Result<()> {
        if global.access.is_some() {
            let cluster = match Installation::find(&global.target()).await {
                Err(error) if error.is::<NoKubeconfig>() && !global.names_cluster() => {
                    output::note(&format!("no cluster was asked: {error}"));
                    return Ok(());
                }
                found => found?,
            };
            self.chart = Some(cluster.setting("version").unwrap_or(UNKNOWN).to_owned());
            self.image = cluster.setting("image").map(str::to_owned);
        }
        let status = connect(global).await?.known_mesh_status().await?;
        let known = |version: String| {
            if version.is_empty() {
                UNKNOWN.to_owned()
            } else {
                version
            }
        };
        self.server = Some(known(status.server_version));
        for node in status.nodes {
            *self.agents.entry(known(node.agent_version)).or_default() += 1;
        }
        Ok(())
    }

    fn table(&self) -> Table {
        let mut table = Table::new(&["PART", "VERSION"]);
        table.row(vec!["client".to_owned(), release::description().to_owned()]);
        for (part, version) in [
            ("chart", &self.chart),
            ("image", &self.image),
            ("server", &self.server),
        ] {
            if let Some(version) = version {
                table.row(vec![part.to_owned(), version.clone()]);
            }
        }
        for (version, nodes) in &self.agents {
            table.row(vec![format!("agents ({nodes})"), version.clone()]);
        }
        table
    }

    fn differ(&self) -> bool {
        let mut all = self
            .chart
            .iter()
            .chain(&self.server)
            .chain(self.agents.keys());
        all.any(|version| version != self.client)
    }
}

pub async fn run(global: &GlobalArgs, args: &VersionArgs) -> Result<()> {
    let mut versions = Versions {
        client: release::VERSION,
        commit: Stamp::own().commit,
        ..Versions::default()
    };
    let asked = if args.client {
        Ok(())
    } else {
        versions.ask(global).await
    };
    match global.output {
        Output::Json => output::json(&versions)?,
        Output::Table => output::print(&versions.table().render())?,
    }
    if versions.differ() {
        output::note(
            "note: the versions differ. Use the command of the cluster's release, or upgrade: `clustermesh upgrade --help`",
        );
    }
    asked
}

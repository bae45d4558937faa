//! Kubernetes on the product: how soon a pod has its network and is reached from another cluster. Then Services and a lost node
//! beside kube-proxy, new routes beside Traefik, and an API server on our store against one on etcd.

mod api;
mod node_loss;
mod pods;
mod routes;
mod services;

use std::path::PathBuf;

use anyhow::{Result, ensure};

use clustermesh_integration::compare::Figure;
use clustermesh_integration::kube::Tools;
use clustermesh_integration::lab::binaries_folder;

/// Settings of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Rounds of every row.
    pub rounds: usize,
    /// Objects that the API server creates, lists and watches in one round.
    pub objects: u32,
    /// Rows that are measured; none = all.
    pub only: Vec<String>,
    /// Folder of Kubernetes' programs, as `integration/kube/build.sh` prints it.
    pub kubernetes: PathBuf,
    /// Without Traefik, its row is left out.
    pub traefik: Option<PathBuf>,
    /// HTTPRoutes that exist when a new one is applied.
    pub routes: usize,
}

impl Options {
    fn tools(&self) -> Result<Tools> {
        Ok(Tools {
            scripts: std::path::absolute("integration/kube")?,
            programs: self.kubernetes.clone(),
            binaries: binaries_folder()?,
            tests: None,
            dns: None,
        })
    }
}

/// Measures the wanted rows.
///
/// # Errors
/// When there is no such row, or something cannot be measured; a missed target is no error.
pub async fn run_all(options: &Options, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let only = &options.only;
    for name in only {
        let mut known = pods::IDS
            .iter()
            .chain(&services::IDS)
            .chain(&api::IDS)
            .chain(&node_loss::IDS);
        let is_known = known.any(|id| id == name) || routes::IDS.iter().any(|id| id == name);
        ensure!(is_known, "no row is named {name}");
    }
    let is_wanted = |id: &str| only.is_empty() || only.iter().any(|name| name == id);
    let mut figures = Vec::new();
    if pods::IDS.into_iter().any(is_wanted) {
        figures.extend(pods::run_all(options.rounds, progress).await?);
    }
    if services::IDS.into_iter().any(is_wanted) {
        figures.extend(services::run_all(options, progress).await?);
    }
    if node_loss::IDS.into_iter().any(is_wanted) {
        figures.extend(node_loss::run_all(options, progress).await?);
    }
    if api::IDS.into_iter().any(is_wanted) {
        figures.extend(api::run_all(options, progress).await?);
    }
    if let Some(traefik) = options
        .traefik
        .as_ref()
        .filter(|_| routes::IDS.into_iter().any(is_wanted))
    {
        figures.extend(routes::run(options, traefik, progress).await?);
    }
    figures.retain(|figure| is_wanted(&figure.id));
    Ok(figures)
}

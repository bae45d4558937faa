//! `make bench-fabric`: the way from routers to Services.

mod bgp;
mod cloud;
mod l2;
mod nat64;
mod packets;

use anyhow::{Result, ensure};
use clustermesh_integration::compare::Figure;

use crate::paired::few;

/// Measures the rows in `only` with the others of their groups, or all rows.
///
/// # Errors
/// When a row is unknown, or a contender fails.
pub async fn run_all(
    rounds: usize,
    only: &[String],
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let all = [
        &bgp::IDS[..],
        &cloud::IDS,
        &l2::IDS,
        &packets::IDS,
        &nat64::IDS,
    ]
    .concat();
    for id in only {
        ensure!(
            all.contains(&id.as_str()),
            "no row is named {id}; there are {}",
            all.join(", ")
        );
    }
    let wanted = |ids: &[&str]| only.is_empty() || only.iter().any(|id| ids.contains(&id.as_str()));
    let mut figures = Vec::new();
    if wanted(&bgp::IDS) {
        figures.extend(bgp::run(few(rounds), progress).await?);
    }
    if wanted(&cloud::IDS) {
        figures.extend(cloud::run(few(rounds), progress).await?);
    }
    if wanted(&l2::IDS) {
        figures.extend(l2::run(few(rounds), progress).await?);
    }
    if wanted(&packets::IDS) {
        figures.extend(packets::run(rounds, progress).await?);
    }
    if wanted(&nat64::IDS) {
        figures.extend(nat64::run(rounds, progress).await?);
    }
    Ok(figures)
}

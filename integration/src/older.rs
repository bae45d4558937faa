//! Programs of the last release and recorded data of all, for tests of upgrades.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use crate::lab::binaries_folder;

/// The release with feature level 3 and map layout 4.
pub const V0_1_0: &str = "0.1.0";
/// The release with map layout 6. It has policies, egress gateways and VMs.
pub const V0_1_1: &str = "0.1.1";
/// The release that added the proxy, BGP and runtime security. Its map layout is 6, too.
pub const V0_1_2: &str = "0.1.2";
/// The release that added the change history, and the agent's ledger and record cache. Its map layout is 6, too.
pub const V0_2_0: &str = "0.2.0";
/// The release that added the roster, groups of VMs and the store's copy in Secrets. Its map layout is 6, too.
pub const V0_3_0: &str = "0.3.0";
/// The release whose programs must work beside today's.
pub const LAST: &str = V0_3_0;
/// Newest first. The data of each must open in every later release.
pub const RELEASES: [&str; 5] = [V0_3_0, V0_2_0, V0_1_2, V0_1_1, V0_1_0];

/// Time limit for a build from nothing, on a shared machine.
const BUILD_SECONDS_MAX: u64 = 1_800;
/// This program makes traffic in the lab. It is no part of the product, so today's is used.
const TRAFFIC: &str = "clustermesh-lab-traffic";

/// Directory of what was recorded from a release's programs. Tests that read it need not build them.
#[must_use]
pub fn recorded(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("older")
        .join(version)
}

/// Directory with the last release's programs, and its sources in `tree`. `make older` has built them.
///
/// # Errors
/// When they are missing and cannot be built.
pub async fn programs() -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("older/build.sh");
    let building = Command::new(&script).kill_on_drop(true).output();
    let output = tokio::time::timeout(Duration::from_secs(BUILD_SECONDS_MAX), building)
        .await
        .with_context(|| format!("{} takes too long", script.display()))??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {said}", script.display());
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

/// Fills `folder` with the programs that a lab needs: those of the release, and today's program that makes traffic.
///
/// # Errors
/// As [`programs`]; when a link cannot be made.
pub async fn lab_programs(folder: &Path) -> Result<()> {
    let earlier = programs().await?;
    for entry in std::fs::read_dir(&earlier)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            symlink(entry.path(), folder.join(entry.file_name()))?;
        }
    }
    symlink(binaries_folder()?.join(TRAFFIC), folder.join(TRAFFIC))?;
    Ok(())
}

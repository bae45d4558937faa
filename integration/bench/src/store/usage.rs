//! CPU time and memory of server processes.

use anyhow::Result;

use crate::cpu;
use clustermesh_integration::judges::group::Group;

/// CPU seconds that all replicas have used since they started.
pub fn cpu_seconds(group: &Group) -> Result<f64> {
    let mut sum = 0.0;
    for member in group.members() {
        sum += cpu::time(member.process()?.pid())?.as_secs_f64();
    }
    Ok(sum)
}

/// Mean resident memory of the replicas.
pub fn resident_mib(group: &Group) -> Result<f64> {
    let mut sum = 0.0;
    for member in group.members() {
        sum += cpu::resident_mib(member.process()?.pid())?;
    }
    Ok(sum / super::load::count(group.members().len()))
}

//! Guards a machine from its boot until its agent starts. A systemd unit runs this before the network is up.

use std::path::Path;

use crate::kernel::host::arm_at_boot;
use crate::policy::host::restore_at_boot;

/// Restores the kill switch and the host policies of the last run.
///
/// # Errors
/// A file cannot be read, or the kernel refuses a table. The other table is restored all the same.
pub fn guard(state_dir: &Path, is_machine: bool) -> anyhow::Result<()> {
    let armed = arm_at_boot(state_dir, is_machine);
    restore_at_boot(state_dir).and(armed)
}

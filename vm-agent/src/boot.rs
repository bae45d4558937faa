//! The files that prepare a boot with systemd for the agent, which itself starts only once the network is up.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

const GUARD_FILE: &str = "/etc/systemd/system/clustermesh-vm-guard.service";
const GUARD_LINK: &str = "/etc/systemd/system/multi-user.target.wants/clustermesh-vm-guard.service";
const NETWORK_FILE: &str = "/etc/systemd/network/10-clustermesh-vm.network";
const NETWORK_TEXT: &str = "\
# Keeps systemd-networkd from the agent's devices. `clustermesh-vm leave` removes this file.
[Match]
Name=cm_*

[Link]
Unmanaged=yes
";

/// The program is searched, because a package may replace the downloaded one. An older one lacks the command, and exits with 2.
fn guard_unit(program: &Path, config: &Path) -> String {
    let (folder, config) = (
        program.parent().unwrap_or(program).display(),
        config.display(),
    );
    format!(
        "\
# `clustermesh-vm leave` removes this file.
[Unit]
Description=Clustermesh kill switch and host policies, until the agent runs
DefaultDependencies=no
Wants=network-pre.target
Before=network-pre.target clustermesh-vm.service
After=local-fs.target nftables.service
ConditionPathExists=!/sys/class/net/cm_host

[Service]
Type=oneshot
Environment=PATH={folder}:/usr/bin
ExecStart=/usr/bin/env clustermesh-vm --config {config} guard
SuccessExitStatus=2

[Install]
WantedBy=multi-user.target
"
    )
}

/// Writes the files. Call it once the agent's unit is enabled, and before the agent creates its devices.
///
/// # Errors
/// A file cannot be written.
pub fn install(program: &Path, config: &Path) -> anyhow::Result<()> {
    remove()?;
    fs::write(GUARD_FILE, guard_unit(program, config))
        .with_context(|| format!("cannot write {GUARD_FILE}"))?;
    symlink(GUARD_FILE, GUARD_LINK).with_context(|| format!("cannot write {GUARD_LINK}"))?;
    // The directory comes with systemd-networkd, which does not run as root.
    let readable = || fs::set_permissions(NETWORK_FILE, fs::Permissions::from_mode(0o644));
    match fs::write(NETWORK_FILE, NETWORK_TEXT).and_then(|()| readable()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        written => written.with_context(|| format!("cannot write {NETWORK_FILE}"))?,
    }
    // It fails where another program manages the network.
    let _ = Command::new("networkctl").arg("reload").output();
    Ok(())
}

/// Removes the files.
///
/// # Errors
/// A file cannot be removed.
pub fn remove() -> anyhow::Result<()> {
    for file in [GUARD_LINK, GUARD_FILE, NETWORK_FILE] {
        match fs::remove_file(file) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot remove {file}"));
            }
            _ => {}
        }
    }
    Ok(())
}

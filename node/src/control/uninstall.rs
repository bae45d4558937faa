//! Removes the agent's work from the kernel: `clustermesh-node uninstall` and `cleanup`.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use clustermesh_ebpf::{Datapath, Error};
use rtnetlink::Handle;

use crate::base::config::Config;
use crate::base::privileges;
use crate::base::state::{self, StateFiles, StoredEndpoint};
use crate::contract::lifecycle::{Entry, Uninstall};
use crate::kernel::{host, reduced};
use crate::netlink;

/// Detaches the programs, and removes all pins and the host's pair. Pods keep their interfaces, but these are down
/// until an agent runs again. Pods of another CNI plugin keep their network.
///
/// # Errors
/// An agent runs, or the kernel refused something.
pub async fn uninstall(config: &Config, features: &[Entry]) -> anyhow::Result<()> {
    let lacks_programs = reduced::is_expected(config);
    if !lacks_programs {
        privileges::require()?;
    }
    let files = StateFiles::open(&config.state_dir)?.with_spare_in(&config.run_dir);
    let handle = netlink::connect()?;
    let target = Uninstall {
        config,
        files: &files,
        netlink: &handle,
    };
    let remove = async |first| {
        for feature in features.iter().filter(|of| of.uninstalls_first == first) {
            (feature.uninstall)(&target).await?;
        }
        anyhow::Ok(())
    };
    if config.chaining.enabled {
        super::chaining::remove_conflist(config)?;
    }
    // Without the programs, the host would route pods' packets in clear.
    silence_pods(&handle, &files.endpoints()?.endpoints).await?;
    remove(true).await?;
    let uninstalled = if lacks_programs {
        Ok(())
    } else {
        Datapath::uninstall(&config.datapath())
    };
    match uninstalled {
        // A machine in reduced mode needs no such file system.
        Err(Error::BpffsNotMounted { .. }) if config.machine.is_some() => {}
        uninstalled => uninstalled?,
    }
    // The next installation may come much later.
    super::record_cache::uninstall(&config.state_dir, &config.run_dir)
        .context("remove the cached records")?;
    host::remove(&handle).await?;
    host::remove_tunnel_address(&handle, config).await?;
    host::remove_tunnel_guard().await?;
    host::remove_kill_switch().await?;
    remove(false).await?;
    println!("eBPF programs, maps and {} removed", host::HOST_DEVICE);
    Ok(())
}

/// Sets down the host's ends of all pods' interfaces.
async fn silence_pods(handle: &Handle, endpoints: &[StoredEndpoint]) -> anyhow::Result<()> {
    // A machine that is itself a workload uses the host's own device.
    let pods = endpoints
        .iter()
        // The first plugin goes on serving its pods.
        .filter(|endpoint| !endpoint.is_chained)
        .map(|endpoint| endpoint.host_interface.as_str())
        .filter(|interface| *interface != host::HOST_DEVICE);
    for interface in pods {
        netlink::set_down(handle, interface).await?;
    }
    Ok(())
}

/// Does the same as [`uninstall`], and removes the pods' interfaces and the state directory's contents.
///
/// # Errors
/// An agent runs, or the kernel or the file system refused something.
pub async fn cleanup(config: &Config, features: &[Entry]) -> anyhow::Result<()> {
    uninstall(config, features).await?;
    let files = StateFiles::open(&config.state_dir)?.with_spare_in(&config.run_dir);
    let handle = netlink::connect()?;
    let pods = files.endpoints()?.endpoints;
    for endpoint in pods.iter().filter(|endpoint| !endpoint.is_chained) {
        netlink::delete_link(&handle, &endpoint.host_interface).await?;
    }
    let mut paths = vec![
        config.socket(),
        config.instance_file(),
        config.last_session_file(),
        config.queue_dir(),
        config.run_dir.join(state::ENDPOINTS_FILE),
    ];
    let directories = [
        &config.run_dir,
        &config.state_dir,
        &config.encryption.socket_dir,
    ];
    let sockets = directories
        .into_iter()
        .flat_map(|of| clustermesh_process::inspect::sockets(of));
    // Killed processes have left theirs.
    paths.extend(sockets.filter(|path| std::os::unix::net::UnixStream::connect(path).is_err()));
    paths.extend(state::FILES.map(|name| config.state_dir.join(name)));
    paths.extend(super::retained::OLD_FILES.map(|name| config.state_dir.join(name)));
    paths.push(super::delegate::tls_dir(&config.state_dir));
    paths.extend(features.iter().flat_map(|of| (of.paths)(config)));
    paths.iter().try_for_each(|path| remove_path(config, path))
}

fn remove_path(config: &Config, path: &Path) -> anyhow::Result<()> {
    // Other paths come from the configuration, where a mistake must not cost a directory.
    let is_own = |directory: &Path| path.parent() == Some(directory);
    let removed = if path.is_dir() && (is_own(&config.state_dir) || is_own(&config.run_dir)) {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

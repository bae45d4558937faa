//! Removes the agent's work from the kernel: `clustermesh-node uninstall` and `cleanup`.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use clustermesh_ebpf::{Datapath, Error};
use rtnetlink::Handle;

use crate::base::config::Config;
use crate::base::state::{StateFiles, StoredEndpoint};
use crate::base::{privileges, state};
use crate::encryption::keys::{KEY_FILE, NEXT_KEY_FILE};
use crate::kernel::{host, reduced};
use crate::policy;
use crate::{dns, egress, encryption, masquerade, netlink};

/// Detaches the programs, and removes all pins and the host's pair. Pods keep their interfaces, but these are down
/// until an agent runs again.
///
/// # Errors
/// An agent runs, or the kernel refused something.
pub async fn uninstall(config: &Config) -> anyhow::Result<()> {
    let lacks_programs = reduced::is_expected(config);
    if !lacks_programs {
        privileges::require()?;
    }
    let files = StateFiles::open(&config.state_dir)?;
    let handle = netlink::connect()?;
    // The programs are removed after pods' interfaces and WireGuard devices. Without the programs, the host would route
    // pods' packets in clear. It would also answer packets that the WireGuard devices still decrypt, and quote them in
    // clear.
    silence_pods(&handle, &files.endpoints()?.endpoints).await?;
    encryption::remove_devices(&handle).await?;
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
    host::remove(&handle).await?;
    host::remove_tunnel_address(&handle, config).await?;
    masquerade::remove().await?;
    policy::host::remove().await?;
    dns::remove().await?;
    host::remove_tunnel_guard().await?;
    egress::remove().await?;
    egress::own::remove(&handle).await?;
    // Another gateway may take these addresses next.
    for ip in files.egress()?.taken {
        netlink::drop_floating(&handle, ip).await?;
    }
    println!("kernel programs, maps and {} removed", host::HOST_DEVICE);
    Ok(())
}

/// Sets down the host's ends of all pods' interfaces.
async fn silence_pods(handle: &Handle, endpoints: &[StoredEndpoint]) -> anyhow::Result<()> {
    // A machine that is itself a workload uses the host's own device.
    let pods = endpoints
        .iter()
        .map(|endpoint| endpoint.host_interface.as_str())
        .filter(|interface| *interface != host::HOST_DEVICE);
    for interface in pods {
        netlink::set_down(handle, interface).await?;
    }
    Ok(())
}

/// Does the same as [`uninstall`], and removes the pods' interfaces and the state folder's contents.
///
/// # Errors
/// An agent runs, or the kernel or the file system refused something.
pub async fn cleanup(config: &Config) -> anyhow::Result<()> {
    uninstall(config).await?;
    let files = StateFiles::open(&config.state_dir)?;
    let handle = netlink::connect()?;
    for endpoint in files.endpoints()?.endpoints {
        netlink::delete_link(&handle, &endpoint.host_interface).await?;
    }
    for name in state::FILES.into_iter().chain([KEY_FILE, NEXT_KEY_FILE]) {
        remove_file(&config.state_dir.join(name))?;
    }
    remove_file(&config.socket())?;
    remove_file(&config.hubble_socket())?;
    remove_file(&config.instance_file())?;
    remove_file(&config.last_session_file())?;
    for folder in [
        config.queue_dir(),
        config.egress_log_dir(),
        config.flows_dir(),
    ] {
        match std::fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("remove {}", folder.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

fn remove_file(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

//! Prepares the chart's pods before their program starts: writes certificates and settings, made from what Kubernetes
//! knows.

mod advertise;
mod authority;
mod chaining;
mod check;
mod cni_activation;
mod copy;
mod data_dir;
mod enrolment;
mod former_cni;
mod forwarders;
#[cfg(test)]
mod homes;
mod machines;
mod node;
mod nodes;
mod notes;
mod pod_certificates;
mod pods;
mod record;
mod relocation;
mod renewal;
mod replicas;
mod seats;
mod server;
mod snapshots;
mod spiffe;
mod succession;
mod ui;
mod uninstall;
mod wireguard_pods;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clustermesh_kubernetes_admin::replace::replace;
use clustermesh_kubernetes_admin::settings::{section, settings};
use tokio::time::sleep;
use toml::{Table, Value};
use tracing::info;

pub use check::{CheckArgs, check, check_manifest};
pub use enrolment::{AskingArgs, GivingArgs};
pub use machines::MachineArgs;
pub use node::{NodeArgs, RemoveArgs, node, remove_cni};
pub use relocation::hand_over;
pub use renewal::{renew_node, renew_server, renew_ui};
pub use server::{ServerArgs, server};
pub use spiffe::SpiffeArgs;
pub use ui::{UiArgs, ui};
pub use uninstall::{CleanArgs, clean_node};

/// Pause between two looks at something that another pod makes.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

fn path_value(path: &Path) -> Value {
    Value::String(path.display().to_string())
}

/// Names the certificate files in `folder` below `tls`: those of the CA and of `name`.
fn set_tls(table: &mut Table, folder: &Path, name: &str) -> Result<()> {
    let tls = section(table, "tls")?;
    for (key, file) in [
        ("ca", "ca.crt".to_owned()),
        ("cert", format!("{name}.crt")),
        ("key", format!("{name}.key")),
    ] {
        tls.insert(key.to_owned(), path_value(&folder.join(file)));
    }
    Ok(())
}

/// Looks until it is there.
async fn wait<T, F>(what: &str, look: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<Option<T>>>,
{
    let mut is_said = false;
    loop {
        if let Some(found) = look().await? {
            return Ok(found);
        }
        if !std::mem::replace(&mut is_said, true) {
            info!("waiting for {what}");
        }
        sleep(LOOK_INTERVAL).await;
    }
}

//! Installs the CNI plugin and its configuration on the node, and removes the configuration.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clustermesh_cni_core::chain::keep_followers;
use serde_json::json;

use super::{FACTS, NodeArgs};
use crate::setup::cni_activation::{CONFLIST, PENDING, activate};
use crate::setup::{chaining, replace, settings};

/// With a newer version, container runtimes ask the agent for its state and call the whole node not ready while it is
/// away.
const CNI_VERSION: &str = "1.0.0";

/// Arguments of `remove-cni`.
#[derive(Clone, Debug, clap::Args)]
pub struct RemoveArgs {
    /// Directory of the node's CNI configuration
    #[arg(long, value_name = "DIR", default_value = "/host/etc/cni/net.d")]
    pub cni_conf: PathBuf,
}

/// Removes the CNI configuration, so that the runtime takes another one. The plugins stay, because it calls them when
/// pods of before end.
///
/// # Errors
/// The file cannot be removed.
pub fn remove_cni(args: &RemoveArgs) -> Result<()> {
    for path in [PENDING, CONFLIST].map(|name| args.cni_conf.join(name)) {
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("cannot remove {}", path.display()));
        }
    }
    Ok(())
}

/// The plugin first, then what makes the runtime use it. Agents that replace kube-proxy also open ports of the host.
pub(super) fn install_plugin(args: &NodeArgs, replaces_kube_proxy: bool) -> Result<()> {
    let plugin = std::fs::read(&args.plugin)
        .with_context(|| format!("cannot read the CNI plugin {}", args.plugin.display()))?;
    replace(&args.cni_bin.join("clustermesh-cni"), &plugin, 0o755)?;
    if chaining::is_on(&settings(&args.settings)?) {
        return Ok(());
    }
    // containerd calls it for every pod, and k3s has none in this folder. Ours does its work under that name, too.
    let loopback = args.cni_bin.join("loopback");
    if !loopback.exists() {
        replace(&loopback, &plugin, 0o755)?;
    }
    let has_portmap = args.cni_bin.join("portmap").exists();
    let path = args.cni_conf.join(CONFLIST);
    let mut list = conflist(has_portmap, replaces_kube_proxy);
    let held = std::fs::read(&path).unwrap_or_default();
    // An entry without its program would keep all pods from starting.
    keep_followers(&mut list, &held, |kind| args.cni_bin.join(kind).is_file());
    replace(
        &args.cni_conf.join(PENDING),
        list.to_string().as_bytes(),
        0o644,
    )?;
    // An agent that has had its server starts pods without it.
    if args.defer_cni && held.is_empty() && !args.state_dir.join(FACTS).exists() {
        return Ok(());
    }
    activate(&args.cni_conf)
}

fn conflist(has_portmap: bool, opens_ports: bool) -> serde_json::Value {
    let capabilities = json!({"bandwidth": true, "portMappings": opens_ports});
    let mut plugins = vec![json!({"type": "clustermesh-cni", "capabilities": capabilities})];
    if has_portmap {
        // Without ports it only removes its rules for pods that started under it. They would lead to the next pod with the address.
        plugins.push(json!({"type": "portmap", "capabilities": {"portMappings": !opens_ports}}));
    }
    json!({"cniVersion": CNI_VERSION, "name": "clustermesh", "plugins": plugins})
}

#[cfg(test)]
mod tests {
    use super::super::tests::args;
    use super::*;

    #[test]
    fn the_plugin_is_installed_with_a_configuration_that_no_stopped_agent_makes_a_node_unready_by()
    {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        std::fs::write(&args.plugin, "program").unwrap();
        install_plugin(&args, false).unwrap();
        let loopback = args.cni_bin.join("loopback");
        assert_eq!(std::fs::read(&loopback).unwrap(), b"program");
        std::fs::write(&loopback, "the node's own").unwrap();
        assert_eq!(
            std::fs::read(args.cni_bin.join("clustermesh-cni")).unwrap(),
            b"program"
        );
        let read = || -> serde_json::Value {
            serde_json::from_slice(&std::fs::read(args.cni_conf.join(CONFLIST)).unwrap()).unwrap()
        };
        assert_eq!(read()["cniVersion"], "1.0.0");
        assert_eq!(read()["plugins"].as_array().unwrap().len(), 1);
        std::fs::write(args.cni_bin.join("portmap"), "").unwrap();
        install_plugin(&args, false).unwrap();
        assert_eq!(read()["plugins"][1]["type"], "portmap");
        assert_eq!(read()["plugins"][0]["capabilities"]["portMappings"], false);
        install_plugin(&args, true).unwrap();
        assert_eq!(read()["plugins"][1]["capabilities"]["portMappings"], false);
        assert_eq!(read()["plugins"][0]["capabilities"]["portMappings"], true);
        assert_eq!(std::fs::read(&loopback).unwrap(), b"the node's own");

        let mut list = read();
        let plugins = list["plugins"].as_array_mut().unwrap();
        plugins.extend([json!({"type": "istio-cni"}), json!({"type": "linkerd-cni"})]);
        std::fs::write(args.cni_conf.join(CONFLIST), list.to_string()).unwrap();
        std::fs::write(args.cni_bin.join("istio-cni"), "").unwrap();
        install_plugin(&args, true).unwrap();
        list["plugins"].as_array_mut().unwrap().pop();
        assert_eq!(read(), list);

        let other = args.cni_conf.join("10-other.conflist");
        std::fs::write(&other, "").unwrap();
        let cni_conf = args.cni_conf.clone();
        for _ in 0..2 {
            let cni_conf = cni_conf.clone();
            remove_cni(&RemoveArgs { cni_conf }).unwrap();
            assert!(!args.cni_conf.join(CONFLIST).exists() && other.exists());
            assert!(args.cni_bin.join("clustermesh-cni").exists());
        }
    }

    #[test]
    fn only_a_new_node_waits_for_its_cni_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let args = NodeArgs {
            defer_cni: true,
            ..args(dir.path())
        };
        std::fs::write(&args.plugin, "program").unwrap();
        install_plugin(&args, false).unwrap();
        assert!(!args.cni_conf.join(CONFLIST).exists());
        activate(&args.cni_conf).unwrap();
        install_plugin(&args, false).unwrap();
        assert!(args.cni_conf.join(CONFLIST).exists() && !args.cni_conf.join(PENDING).exists());
    }
}

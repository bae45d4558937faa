//! Attaches a pod as a container runtime does: by the first list of plugins in the node's directory.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::Pod;

/// Directory of Debian's CNI plugins.
pub const PLUGINS: &str = "/usr/lib/cni";
/// The node's CNI configuration, in its directory.
pub const CONF_DIR: &str = "net.d";
/// Further plugins, in the node's directory.
pub const BIN_DIR: &str = "plugins";
/// The results of ADD, in the node's directory.
pub const RESULTS_DIR: &str = "results";

impl Pod {
    /// Calls ADD of each plugin, and keeps the result as libcni does.
    ///
    /// # Errors
    /// When a plugin refuses.
    pub async fn attach_by_conflist(&mut self) -> Result<()> {
        let (network, plugins) = self.plugins()?;
        let mut result = Value::Null;
        for mut plugin in plugins {
            if !result.is_null() {
                plugin["prevResult"] = result;
            }
            result = self.call_listed("ADD", plugin).await?;
        }
        self.take_addresses(&result)?;
        let cached = json!({
            "kind": "cniCacheV1", "containerId": self.container_id, "ifName": "eth0", "networkName": network,
            "cniArgs": [["K8S_POD_NAMESPACE", self.namespace], ["K8S_POD_NAME", self.name]], "result": result,
        });
        let dir = self.node.folder.join(RESULTS_DIR);
        std::fs::create_dir_all(&dir)?;
        Ok(std::fs::write(
            dir.join(&self.container_id),
            cached.to_string(),
        )?)
    }

    /// Calls DEL of each plugin, the last one first.
    ///
    /// # Errors
    /// When a plugin refuses.
    pub async fn detach_by_conflist(&self) -> Result<()> {
        for plugin in self.plugins()?.1.into_iter().rev() {
            self.call_listed("DEL", plugin).await?;
        }
        let dir = self.node.folder.join(RESULTS_DIR);
        Ok(std::fs::remove_file(dir.join(&self.container_id))?)
    }

    /// The network's name, and the configuration of each plugin.
    fn plugins(&self) -> Result<(Value, Vec<Value>)> {
        let files = std::fs::read_dir(self.node.folder.join(CONF_DIR))?.flatten();
        let first = files
            .map(|file| file.path())
            .min()
            .context("no CNI configuration")?;
        let list: Value = serde_json::from_slice(&std::fs::read(first)?)?;
        let mut plugins = list["plugins"].as_array().cloned().unwrap_or_default();
        ensure!(!plugins.is_empty(), "no plugins in {list}");
        for plugin in &mut plugins {
            plugin["name"] = list["name"].clone();
            plugin["cniVersion"] = list["cniVersion"].clone();
        }
        Ok((list["name"].clone(), plugins))
    }

    async fn call_listed(&self, verb: &str, plugin: Value) -> Result<Value> {
        let name = plugin["type"].as_str().context("a plugin without a type")?;
        let own = self.node.folder.join(BIN_DIR);
        let dir = match name {
            "clustermesh-cni" => self.node.binaries.as_path(),
            _ if own.join(name).exists() => &own,
            _ => Path::new(PLUGINS),
        };
        let answer = self
            .call_plugin(&dir.join(name), "eth0", verb, &plugin)
            .await?;
        self.result_of(verb, answer)
    }
}

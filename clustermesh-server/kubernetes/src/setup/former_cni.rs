//! Puts aside the configuration that a former CNI plugin has left. Runtimes use the first file of the directory.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;
use tracing::{info, warn};

/// Runtimes read no file with this suffix.
const SUFFIX: &str = "clustermesh_bak";
/// Plugins that call the next configuration's plugin, and so have to stay first.
const META_PLUGINS: [&str; 3] = ["multus", "meshnet", "genie"];

/// Renames the files of other plugins that sort before `own`.
pub(super) fn put_aside(directory: &Path, own: &str) -> Result<()> {
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_read = [".conf", ".conflist", ".json"]
            .iter()
            .any(|end| name.ends_with(end));
        if !is_read || *name >= *own || !path.is_file() {
            continue;
        }
        let text = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let config: Value = serde_json::from_slice(&text).unwrap_or_default();
        let first = config.pointer("/plugins/0").unwrap_or(&config);
        let kind = first
            .get("type")
            .and_then(Value::as_str)
            .unwrap_or_default();
        if kind == "clustermesh-cni" || META_PLUGINS.iter().any(|meta| kind.starts_with(meta)) {
            info!(file = %name, "this CNI configuration comes before ours and stays; it must call clustermesh-cni");
            continue;
        }
        let aside = directory.join(format!("{name}.{SUFFIX}"));
        std::fs::rename(&path, &aside)
            .with_context(|| format!("cannot rename {}", path.display()))?;
        warn!(file = %aside.display(), plugin = kind, "put aside another plugin's CNI configuration; restart the pods that it has started");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plugin_that_would_win_is_put_aside() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            (
                "05-cilium.conflist",
                r#"{"plugins": [{"type": "cilium-cni"}]}"#,
                false,
            ),
            ("01-ovn.conf", r#"{"type": "kube-ovn"}"#, false),
            ("00-damaged.json", "{", false),
            ("00-multus.conf", r#"{"type": "multus-shim"}"#, true),
            (
                "02-istio.conflist",
                r#"{"plugins": [{"type": "clustermesh-cni"}]}"#,
                true,
            ),
            ("00-kubeconfig", "", true),
            ("05-clustermesh.conflist", "", true),
            (
                "10-calico.conflist",
                r#"{"plugins": [{"type": "calico"}]}"#,
                true,
            ),
        ];
        for (name, text, _) in files {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        for _ in 0..2 {
            put_aside(dir.path(), "05-clustermesh.conflist").unwrap();
        }
        for (name, _, stays) in files {
            assert_eq!(dir.path().join(name).exists(), stays, "{name}");
            assert_eq!(dir.path().join(format!("{name}.{SUFFIX}")).exists(), !stays);
        }
    }
}

//! Other clusters that are asked for their flows, too, each with a certificate of its own.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use clustermesh_client::Client;
use tokio::task::JoinSet;

use super::nodes;
use crate::connect::connect;
use crate::global::GlobalArgs;
use crate::output;

#[derive(Debug, Clone, Default, Args)]
pub struct Others {
    /// Ask another cluster, too; the file has its CLUSTERMESH_ENDPOINT, _CA, _CERT and _KEY, one NAME=VALUE on
    /// each line; can be repeated
    #[arg(long, value_name = "FILE")]
    pub also: Vec<PathBuf>,
    /// Ask the cluster of this context of the kubeconfig, too; can be repeated
    #[arg(long, value_name = "NAME")]
    pub also_context: Vec<String>,
    /// Their settings, which keep their certificates from one question to the next.
    #[arg(skip)]
    contexts: OnceLock<Vec<(String, GlobalArgs)>>,
}

impl Others {
    pub fn is_empty(&self) -> bool {
        self.also.is_empty() && self.also_context.is_empty()
    }

    /// How to reach the other clusters, each with the name of its file or context.
    pub fn places(&self, global: &GlobalArgs) -> Result<Vec<(String, GlobalArgs)>> {
        let of_context = |name: &String| (format!("context {name}"), global.of_context(name));
        let contexts = self
            .contexts
            .get_or_init(|| self.also_context.iter().map(of_context).collect());
        let files = self.also.iter();
        files
            .map(|file| anyhow::Ok((file.display().to_string(), read(global, file)?)))
            .chain(contexts.iter().cloned().map(Ok))
            .collect()
    }

    /// Nodes of this cluster and of the others, whose names begin with their cluster. A cluster that does not answer is
    /// named and left out.
    pub async fn nodes(
        &self,
        global: &GlobalArgs,
        server: &Client,
        agent_port: u16,
    ) -> Result<Vec<(String, Client)>> {
        // All at once: one that does not answer takes its time.
        let mut asking = JoinSet::new();
        for (place, (name, other)) in self.places(global)?.into_iter().enumerate() {
            asking.spawn(async move {
                let found = ask(&other, agent_port).await;
                let found = found.map_err(|error| crate::connect::explain(&other, &error));
                (place, name, found)
            });
        }
        let mut all = nodes(global, server, agent_port).await?;
        let mut answers = asking.join_all().await;
        answers.sort_by_key(|(place, ..)| *place);
        for (_, name, found) in answers {
            match found {
                Ok(found) => all.extend(found),
                Err(cause) => output::note(&format!("clustermesh: the cluster of {name}: {cause}")),
            }
        }
        Ok(all)
    }
}

async fn ask(other: &GlobalArgs, agent_port: u16) -> Result<Vec<(String, Client)>> {
    let server = connect(other).await?;
    let cluster = server.mesh_status().await?.cluster;
    let nodes = nodes(other, &server, agent_port).await?.into_iter();
    let named = nodes.map(|(node, client)| (format!("{cluster}/{node}"), client));
    Ok(named.collect())
}

/// How to reach the cluster that the file describes.
fn read(global: &GlobalArgs, file: &Path) -> Result<GlobalArgs> {
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    parse(global, file, &text).with_context(|| file.display().to_string())
}

fn parse(global: &GlobalArgs, file: &Path, text: &str) -> Result<GlobalArgs> {
    let mut other = global.blank();
    // Names of files are relative to this one's folder.
    let path = |value: &str| Some(file.parent().unwrap_or(Path::new("")).join(value));
    for line in text.lines().map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // Files that a shell can read may have `export`.
        let line = line.trim_prefix("export ");
        let Some((name, value)) = line.split_once('=') else {
            bail!("{line:?} is not NAME=VALUE");
        };
        let value = value.trim_matches(['"', '\'']);
        match name {
            "CLUSTERMESH_ENDPOINT" => {
                other.endpoint = value.split(',').map(str::to_owned).collect();
            }
            "CLUSTERMESH_CA" => other.ca = path(value),
            "CLUSTERMESH_CERT" => other.cert = path(value),
            "CLUSTERMESH_KEY" => other.key = path(value),
            "CLUSTERMESH_SERVER_NAME" => other.server_name = Some(value.to_owned()),
            _ => bail!("there is no variable {name:?}"),
        }
    }
    if other.endpoint.is_empty() {
        bail!("CLUSTERMESH_ENDPOINT is missing");
    }
    Ok(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_variables_leads_to_another_cluster() {
        let global = GlobalArgs::of(&[]);
        let file = Path::new("/etc/mesh/west.env");
        let text = "# west\nexport CLUSTERMESH_ENDPOINT=https://w1:2379,https://w2:2379\nCLUSTERMESH_CA='ca.crt'\n\nCLUSTERMESH_KEY=/k\n";
        let other = parse(&global, file, text).unwrap();
        assert_eq!(other.endpoint, ["https://w1:2379", "https://w2:2379"]);
        assert_eq!(other.ca.unwrap(), Path::new("/etc/mesh/ca.crt"));
        assert_eq!(other.key.unwrap(), Path::new("/k"));
        assert_eq!(other.cert, None);
        for (text, said) in [
            ("CLUSTERMESH_CA=x", "CLUSTERMESH_ENDPOINT is missing"),
            ("PATH=/bin", "no variable \"PATH\""),
            ("ca.crt", "not NAME=VALUE"),
        ] {
            let error = parse(&global, file, text).unwrap_err().to_string();
            assert!(error.contains(said), "{text}: {error}");
        }
    }
}

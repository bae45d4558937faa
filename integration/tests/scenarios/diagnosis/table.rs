//! The format of the files in `tables`.
//!
//! Clusters are `a`, `b` and `c`, and the operator asks only in `a`. Hosts are nodes such as `b2`, servers such as `b-server`,
//! and VMs such as `vm1`. The mesh calls the node `b2` "n2".

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use clustermesh_integration::scenario::NAMESPACE;
use serde::Deserialize;

/// Relative to the package. The files are read when a test runs, so a new row needs no build.
pub const FOLDER: &str = "tests/scenarios/diagnosis/tables";

/// A place and a script for it; see `Scene::act`.
pub type Step = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Table {
    /// The number of nodes in each cluster.
    pub nodes: Vec<usize>,
    /// Whether NATs leave the clusters only the relay.
    pub relayed: bool,
    /// The hosts with a clock of their own.
    pub clocks: Vec<String>,
    /// The views have this long to show a fault, and to drop it. Default: a minute.
    pub patience_seconds: Option<u64>,
    pub setup: Vec<Step>,
    /// The rows of a round are injected together, so none may affect another's calls.
    pub rounds: Vec<Vec<Row>>,
}

impl Table {
    pub fn read(name: &str) -> Result<Self> {
        let path = format!("{FOLDER}/{name}.yaml");
        let text = std::fs::read_to_string(&path).with_context(|| path.clone())?;
        serde_saphyr::from_str(&text).context(path)
    }
}

/// How the views must treat a row.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// All show an error or a critical condition.
    #[default]
    Fault,
    /// All show at least a warning.
    Warning,
    /// The client calls something that does not exist. Only `troubleshoot FROM TO` can know that.
    WrongCall,
    /// The operator's server is down, so `status` and `troubleshoot` must fail without it.
    NoServer,
    /// The mesh repairs it. It is a fault until then.
    Heals,
    /// No call may fail, and no daemon may raise a condition.
    Harmless,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Calls {
    #[default]
    Fail,
    SomeFail,
    Pass,
}

/// One cause. It has its own client, backend, and global Service in `a` and in the backend's cluster.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    /// Also that of its Service and backend.
    pub name: String,
    pub kind: Kind,
    /// The client's node, or the VM that is the client. Default: `a1`.
    client: Option<String>,
    /// The backend's node, or the VM with the label `app=NAME`. Default: `b1`.
    backend: Option<String>,
    /// The client calls this during the fault. Default: the Service's DNS name, port 80.
    to: Option<String>,
    /// A script for the client that makes one call to `$TO`, and fails with it. Default: a new TCP connection.
    pub call: Option<String>,
    /// The arguments of the traffic tool in the backend's pod. Default: an echo server at TCP and UDP port 8080.
    pub serve: Option<String>,
    pub setup: Vec<Step>,
    pub inject: Vec<Step>,
    pub repair: Vec<Step>,
    /// The control: what real calls do during the fault.
    pub calls: Calls,
    /// Conditions count for this row if they are about its Service, or about one of these objects or nodes.
    pub about: Vec<String>,
    /// These conditions must have all these phrases. `|` separates alternatives.
    pub cause: Vec<String>,
    /// The same for the conclusion of `troubleshoot FROM TO`. Without any, it must pass.
    pub trace: Vec<String>,
    /// The fault spares the new connection of `troubleshoot FROM TO`, or that cannot make the row's call. It is not asked.
    pub untraced: bool,
    /// As `cause`, for `doctor` on the client, which must fail. Without any, it is not asked during the fault.
    pub doctor: Vec<String>,
    /// Why the phrases are not found. This never excuses a green view.
    pub misdiagnosed: Option<String>,
}

impl Row {
    pub fn client(&self) -> &str {
        self.client.as_deref().unwrap_or("a1")
    }

    pub fn backend(&self) -> &str {
        self.backend.as_deref().unwrap_or("b1")
    }

    /// The name of the client's pod or VM.
    pub fn caller(&self) -> String {
        match is_vm(self.client()) {
            true => self.client().to_owned(),
            false => format!("{}-client", self.name),
        }
    }

    pub fn target(&self, is_broken: bool) -> String {
        let wrong = self.to.clone().filter(|_| is_broken);
        wrong.unwrap_or_else(|| format!("{}.{NAMESPACE}.svc.clusterset.local:80", self.name))
    }

    /// The first phrase that `text` lacks. The row's name tells the cause, so it does not count as text.
    pub fn missing<'row>(&self, phrases: &'row [String], text: &str) -> Option<&'row String> {
        let text = text
            .replace(&format!("/{}", self.name), "/ROW")
            .replace(&format!("{}.", self.name), "ROW.");
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        phrases
            .iter()
            .find(|phrase| !phrase.split('|').any(|words| text.contains(words)))
    }
}

pub fn is_vm(host: &str) -> bool {
    host.starts_with("vm")
}

//! A feature outside a running agent: its configuration, its opening and its removal.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_client::Client;
use futures_util::future::LocalBoxFuture;
use prometheus_client::registry::Registry;
use rtnetlink::Handle;

use super::feature::Feature;
use super::node::Node;
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::base::state::StateFiles;
use crate::endpoints::Endpoints;
use crate::endpoints::readiness::Prober;

/// The half of the contract that needs no instance.
#[tonic::async_trait(?Send)]
pub trait Lifecycle: Feature + Sized {
    /// Its table in the configuration file.
    const SECTION: Option<SectionReader> = None;
    /// True if [`Self::uninstall`] must run while the eBPF programs are still attached.
    const UNINSTALLS_FIRST: bool = false;

    /// Registers its metrics, and takes over what an earlier run has left. No record has been read yet.
    ///
    /// # Errors
    /// The agent cannot start.
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self>;

    /// Removes its devices, tables and routes, whether or not the feature is on. No agent runs.
    ///
    /// # Errors
    /// The kernel refused something.
    async fn uninstall(_host: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(())
    }

    /// Returns its files and directories, which `cleanup` removes.
    fn paths(_config: &Config) -> Vec<PathBuf> {
        Vec::new()
    }
}

/// Everything that a feature may take when it opens.
pub struct Setup<'a> {
    /// This node, with the features before this one.
    pub node: &'a Node,
    /// The pods of this node. [`Node::pods`] is enough to read them.
    pub endpoints: &'a Arc<Endpoints>,
    /// Readiness of their ports.
    pub prober: &'a Arc<Prober>,
    /// The connection to the server.
    pub client: &'a Client,
    /// The agent's metrics.
    pub registry: &'a mut Registry,
}

/// The host from which a feature is removed.
pub struct Uninstall<'a> {
    /// The agent's configuration.
    pub config: &'a Config,
    /// The state directory, locked.
    pub files: &'a StateFiles,
    /// A netlink connection.
    pub netlink: &'a Handle,
}

type Pending<'a> = LocalBoxFuture<'a, anyhow::Result<()>>;

/// One line in the agent's list: a [`Lifecycle`] without its type.
pub struct Entry {
    /// See [`Lifecycle::SECTION`].
    pub section: Option<SectionReader>,
    /// See [`Lifecycle::UNINSTALLS_FIRST`].
    pub uninstalls_first: bool,
    /// Opens the feature, and adds it to the node's features.
    pub open: for<'a> fn(&'a mut Setup<'_>) -> Pending<'a>,
    /// See [`Lifecycle::uninstall`].
    pub uninstall: for<'a> fn(&'a Uninstall<'_>) -> Pending<'a>,
    /// See [`Lifecycle::paths`].
    pub paths: fn(&Config) -> Vec<PathBuf>,
}

impl Entry {
    /// Returns the line of a feature.
    #[must_use]
    pub const fn of<F: Lifecycle>() -> Self {
        Self {
            section: F::SECTION,
            uninstalls_first: F::UNINSTALLS_FIRST,
            open: |setup| {
                Box::pin(async {
                    let feature = F::open(setup).await?;
                    setup.node.features.push(Arc::new(feature));
                    Ok(())
                })
            },
            uninstall: |host| F::uninstall(host),
            paths: F::paths,
        }
    }
}

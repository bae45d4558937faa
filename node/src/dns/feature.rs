//! DNS as a feature of the agent.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_ebpf::abi::{CONFIG_DNS, CONFIG_DNS_STANDBY};
use clustermesh_node_core::dns::MESH_DOMAIN;
use clustermesh_node_core::endpoints::cni::CniError;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::CniDns;
use tracing::debug;

use super::config::Dns;
use super::listen::Listeners;
use super::port::PORT_FILE;
use super::resolver::{self, AgentResolver, DnsMetrics};
use super::standby::{STANDBY_FILE, STANDBY_HEARD_FILE};
use super::{MORE_NAMES_FILE, NAMES_FILE, containers, fallback, redirect};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::{Admission, Feature, Ports};
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::netlink;

/// Time that CNI ADD waits for the resolver to listen.
const RESOLVERS_WAIT: Duration = Duration::from_secs(2);

/// The node's resolver.
pub struct DnsFeature {
    port: u16,
    /// `None` while it is off.
    resolver: Option<Arc<AgentResolver>>,
}

impl DnsFeature {
    /// The entries for `resolv.conf` that CNI ADD gives a pod of this namespace now.
    pub(crate) fn offered(&self, namespace: &str) -> Option<CniDns> {
        let resolvers = self.resolver.as_ref()?.resolvers.borrow().clone()?;
        pod_dns(namespace, &resolvers)
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for DnsFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Dns>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let settings = setup.node.config.section::<Dns>();
        let metrics = DnsMetrics::register(setup.registry);
        // The redirect of an earlier run goes on until the tasks have checked it.
        let held = setup.node.maps.config()?.filter(|_| settings.enabled);
        let flags = held.map_or(0, |held| held.flags) & (CONFIG_DNS | CONFIG_DNS_STANDBY);
        setup.node.settings.set_flag(flags, true)?;
        if !settings.enabled {
            drop(Listeners::inherit());
        }
        let resolver = settings
            .enabled
            .then(|| AgentResolver::new(setup.node.clone(), metrics));
        Ok(Self {
            port: settings.port,
            resolver: resolver.transpose()?.map(Arc::new),
        })
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        netlink::delete_table(redirect::TABLE).await?;
        Ok(netlink::delete_table(fallback::TABLE).await?)
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        [
            NAMES_FILE,
            MORE_NAMES_FILE,
            PORT_FILE,
            STANDBY_FILE,
            STANDBY_HEARD_FILE,
        ]
        .map(|name| config.state_dir.join(name))
        .into()
    }
}

#[tonic::async_trait]
impl Feature for DnsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let Some(resolver) = self.resolver.clone() else {
            // An earlier run may have answered.
            drain.spawn_finite("dns", async {
                for table in [fallback::TABLE, redirect::TABLE] {
                    if let Err(error) = netlink::delete_table(table).await {
                        debug!(%error, %table, "a table that redirects DNS queries stays");
                    }
                }
            });
            return Ok(());
        };
        let (node, policy) = (resolver.node.clone(), Arc::clone(&resolver.policy));
        let input = node
            .inputs
            .track("dns", &[Topic::Services, Topic::Workloads]);
        let policies = node.inputs.track("dns-redirect", &[Topic::Policies]);
        let served = resolver.resolvers.subscribe();
        let redirect = redirect::run(
            node.clone(),
            resolver.findings.clone(),
            Arc::clone(&policy),
            served,
            policies,
            drain.clone(),
        );
        drain.spawn("dns-redirect", redirect);
        if node.config.machine.is_some() {
            let (handle, changes) = (netlink::connect()?, netlink::changes()?);
            let networks = resolver.containers.clone();
            let containers = containers::run(
                node.clone(),
                resolver.findings.clone(),
                networks,
                handle,
                changes,
                drain.clone(),
            );
            drain.spawn("dns-containers", containers);
        }
        drain.spawn(
            "dns-fallback",
            fallback::run(node, resolver.findings.clone(), policy, drain.clone()),
        );
        drain.spawn("dns", resolver::run(resolver, input, drain.clone()));
        Ok(())
    }

    async fn admit<'a>(&'a self, pod: &mut Admission<'a>) -> Result<(), CniError> {
        if let Some(resolver) = &self.resolver {
            // The task that listens may only just have started.
            let mut resolvers = resolver.resolvers.subscribe();
            let known = tokio::time::timeout(RESOLVERS_WAIT, resolvers.wait_for(Option::is_some));
            if let Ok(Ok(known)) = known.await {
                pod.dns = pod_dns(
                    &pod.workload.namespace,
                    known.as_deref().unwrap_or_default(),
                );
            }
        }
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        if let Some(resolver) = &self.resolver {
            resolver.findings.add_to(found);
        }
    }

    fn ports(&self, ports: &mut Ports) {
        ports.dns = self.port;
    }
}

/// Returns the entries for a pod's `resolv.conf`. The timeout must exceed the forwarder's deadline. It is the whole time of a
/// lookup for musl, and Go ignores an answer that comes later.
fn pod_dns(namespace: &str, resolvers: &[IpAddr]) -> Option<CniDns> {
    (!resolvers.is_empty()).then(|| CniDns {
        nameservers: resolvers.iter().map(IpAddr::to_string).collect(),
        search: vec![
            format!("{namespace}.svc.{MESH_DOMAIN}"),
            format!("svc.{MESH_DOMAIN}"),
        ],
        options: vec!["timeout:5".to_owned(), "attempts:3".to_owned()],
    })
}

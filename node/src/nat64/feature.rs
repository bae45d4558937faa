//! The translator as a feature of the agent.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_api::manifest::NAT46X64_ANNOTATION;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::SETTING_IGNORED;
use clustermesh_ebpf::abi::{AliasValue, Nat64Config};
use clustermesh_ebpf::{Datapath, Error};
use clustermesh_node_core::Observation;
use clustermesh_node_core::nat64::{Prefix, idle_aliases};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_rpc::v1::ReportApplied;
use nix::time::{ClockId, clock_gettime};
use prometheus_client::metrics::gauge::Gauge;
use rtnetlink::Handle;

use super::Nat64;
use super::host::{DEVICE, ensure_device, v4_mtu_bytes};
use crate::base::config::section::SectionReader;
use crate::base::metrics::{label, metrics};
use crate::base::ticks;
use crate::contract::feature::{Feature, Round, Stage};
use crate::contract::findings::ServiceFindings;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::kernel::host::Underlay;
use crate::netlink;

static WRITE: Step = Step::new(
    Purpose::KernelWrite,
    "cannot update the NAT64 aliases, so new IPv6 backends may be unreachable over IPv4",
);

/// Interval at which idle aliases are deleted.
const SWEEP_EVERY: Duration = Duration::from_secs(30);
/// Number of Services that the status names.
const NAMED_MAX: usize = 10;

metrics! {
    /// Metrics of NAT46 and NAT64.
    pub struct Nat64Metrics in "clustermesh_node" {
        /// IPv6 addresses that have an IPv4 alias on this node, of 32,768 at most
        nat64_aliases: Gauge,
    }
}

/// Translation between IPv4 and IPv6.
pub struct Nat64Feature {
    node: Node,
    /// `None` while the feature is off.
    prefix: Option<Prefix>,
    metrics: Nat64Metrics,
    ignored_annotations: ServiceFindings,
    /// Aliases that the next round deletes, unless the model uses them.
    idle: Mutex<Option<Vec<u32>>>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for Nat64Feature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Nat64>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let prefix = Nat64::prefix(&node.config);
        let prefix = prefix.filter(|_| node.signals.reduced.borrow().is_none());
        Ok(Self {
            ignored_annotations: ServiceFindings::new(&node.inputs),
            node,
            prefix,
            idle: Mutex::default(),
            metrics: Nat64Metrics::register(setup.registry),
        })
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(netlink::delete_link(host.netlink, DEVICE).await?)
    }
}

impl Feature for Nat64Feature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.prefix.is_some() {
            drain.spawn("nat64", self.run(drain.clone()));
        }
        Ok(())
    }

    /// A full map must not hold the node's revision back, so the next sweep repeats a write that has failed.
    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        if round.stage == Stage::BeforeAddresses {
            let written = self.write_aliases(round);
            WRITE.note(&written);
            if written.is_err() {
                let failures = &self.node.metrics.map_failures;
                failures.get_or_create(&label("map", "aliases")).inc();
            }
        }
        true
    }

    fn report(&self, report: &mut ReportApplied) {
        if let Some(prefix) = self.prefix {
            report.sending.get_or_insert_default().nat64_prefix = prefix.to_string();
        }
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        if self.prefix == Nat64::prefix(&self.node.config) {
            self.ignored_annotations
                .add_to(found, || self.untranslated_services());
        } else {
            found.push(SETTING_IGNORED.raise("", "nat64.enabled has no effect in reduced mode"));
        }
    }
}

impl Nat64Feature {
    fn untranslated_services(&self) -> Vec<Condition> {
        let remedy = self.prefix.is_none().then_some("set nat64.enabled");
        let model = self.node.reconciler.snapshot();
        let services = model.iter().flat_map(|model| model.declared_services());
        let unserved = services
            .filter(|(_, of)| of.translates)
            .filter_map(|(name, of)| {
                let local =
                    "its external traffic with externalTrafficPolicy: Local is not translated";
                let remedy = remedy.or(of.is_external_traffic_local.then_some(local))?;
                let cause = format!("{NAT46X64_ANNOTATION} is not in effect; {remedy}");
                Some(SETTING_IGNORED.raise(format!("service {name}"), cause))
            });
        unserved.take(NAMED_MAX).collect()
    }

    /// Returns the prefix, if this node translates.
    #[must_use]
    pub const fn prefix(&self) -> Option<Prefix> {
        self.prefix
    }

    /// Sets the translator up, repairs it, or removes that of an earlier run. `net_ifindex` is that of `cm_net`.
    ///
    /// # Errors
    /// The kernel refused the device or the program.
    pub async fn ensure(
        &self,
        handle: &Handle,
        datapath: &Mutex<Datapath>,
        net_ifindex: u32,
        underlay: &Underlay,
    ) -> anyhow::Result<()> {
        let map = &self.node.maps.nat64;
        let wanted = match self.prefix {
            Some(prefix) => Some(Nat64Config {
                prefix: prefix.words(),
                ifindex: ensure_device(handle).await?,
                net_ifindex,
                mtu_bytes: v4_mtu_bytes(&self.node, underlay),
            }),
            None => None,
        };
        if map.get(0)? == wanted {
            return Ok(());
        }
        datapath
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .set_translator(wanted.map(|of| of.ifindex))
            .context("attach the NAT64 translator")?;
        if let Some(wanted) = wanted {
            return Ok(map.upsert(&[(0, wanted)])?);
        }
        netlink::delete_link(handle, DEVICE).await?;
        self.node.maps.aliases.replace_all(&[].into())?;
        Ok(map.clear(&[0])?)
    }

    async fn run(self: Arc<Self>, drain: Drain) {
        let step = Step::new(
            Purpose::Task,
            "cannot list the NAT64 aliases, so idle ones stay",
        );
        let mut sweeps = ticks::every(SWEEP_EVERY);
        loop {
            tokio::select! {
                () = sweeps.tick() => {}
                () = drain.draining() => return,
            }
            step.note(&tokio::task::block_in_place(|| self.sweep()));
        }
    }

    fn sweep(&self) -> Result<(), Error> {
        let map = &self.node.maps.aliases;
        let entries = map.entries()?;
        let count = i64::try_from(entries.len()).unwrap_or(i64::MAX);
        self.metrics.nat64_aliases.set(count);
        let idle = self
            .node
            .reconciler
            .read(|_| idle_aliases(&entries, seconds()).collect());
        // Only a round knows that no list is about to use an alias.
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = idle;
        self.node.reconciler.round();
        Ok(())
    }

    fn write_aliases(&self, round: &mut Round<'_>) -> Result<(), Error> {
        let idle = self
            .idle
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        round
            .observations
            .extend(idle.is_some().then_some(Observation::AliasesSwept));
        if let Some(mut idle) = idle.filter(|all| !all.is_empty()) {
            let used = round.snapshot.aliases_in_use();
            idle.retain(|alias| !used.contains(&(*alias).into()));
            self.node.maps.aliases.delete(&idle)?;
        }
        let Some(translation) = round
            .snapshot
            .translated()
            .filter(|of| !of.unwritten.is_empty())
        else {
            return Ok(());
        };
        let entries = translation.unwritten.iter().map(|(alias, address)| {
            let value = AliasValue {
                address: address.octets(),
                seen_seconds: seconds(),
            };
            (alias.to_bits(), value)
        });
        self.node.maps.aliases.upsert(&Vec::from_iter(entries))?;
        round.observations.push(Observation::AliasesWritten);
        Ok(())
    }
}

/// Seconds since the machine started, as the programs count them.
fn seconds() -> u32 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC);
    now.map_or(0, |now| u32::try_from(now.tv_sec()).unwrap_or(u32::MAX))
}

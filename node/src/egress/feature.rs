//! Egress gateways as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_egress_gw::{Gateway, STANDBY, TABLE};
use clustermesh_node_core::egress::KnownEgress;
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{EgressReport, Hello};

use super::config::Egress;
use super::{EGRESS_FILE, EgressFeature, LOG_DIR, lease, own, probes};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::{Admission, Feature, Ports, Round, Stage};
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::netlink;

/// Time for which the start of a machine waits for its egress policies.
const OWN_EGRESS_WAIT: Duration = Duration::from_secs(10);

#[tonic::async_trait(?Send)]
impl Lifecycle for EgressFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Egress>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Self::take_over(setup.node.clone(), setup.registry)
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        netlink::delete_table(TABLE).await?;
        netlink::delete_table(STANDBY.as_saved()).await?;
        netlink::delete_table(clustermesh_node_core::egress::own::TABLE).await?;
        own::remove_rule(host.netlink).await;
        // Another gateway may take these addresses next.
        let stored: KnownEgress = host.files.read_rules(EGRESS_FILE)?;
        for ip in stored.taken {
            netlink::drop_floating(host.netlink, ip).await?;
        }
        Ok(())
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        [EGRESS_FILE, LOG_DIR]
            .map(|name| config.state_dir.join(name))
            .into()
    }
}

#[tonic::async_trait]
impl Feature for EgressFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let config = clustermesh_egress_gw::Config {
            cluster: self.node.config.cluster.clone(),
            refusal: self.refusal(),
            is_fast: self.may_be_fast(),
            hook: self.config.hook.clone(),
            sync_port: self.config.copies_port,
            tls: self.node.config.tls_files(),
        };
        let this = || Arc::clone(&self);
        let (maps, metrics) = (self.node.maps.clone(), self.gateway_metrics.clone());
        let gateway = Arc::new(Gateway::new(
            config,
            maps,
            metrics,
            this(),
            self.duty.subscribe(),
        ));
        gateway.start(netlink::connect()?, drain);
        drain.spawn("egress-probes", probes::run(this(), drain.clone()));
        drain.spawn("egress-lease", lease::run(this(), gateway, drain.clone()));
        if self.node.config.machine.is_some() {
            let input = self.node.inputs.track("egress", &[Topic::Egress]);
            drain.spawn(
                "egress-own",
                own::run(this(), input, netlink::connect()?, drain.clone()),
            );
        }
        Ok(())
    }

    /// Services of a machine must not leave under its own address. The task reports what fails.
    async fn wait_started(&self) {
        if self.node.config.machine.is_some() {
            let mut is_kept = self.has_own_egress.subscribe();
            let _ = tokio::time::timeout(OWN_EGRESS_WAIT, is_kept.wait_for(|is| *is)).await;
        }
    }

    /// The entries refer to nodes.
    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        round.stage != Stage::AfterAddresses || self.reconcile_map(round.snapshot, round.changed)
    }

    fn needs_remote_pods(&self) -> bool {
        self.node
            .reconciler
            .snapshot()
            .as_ref()
            .is_some_and(|now| now.is_gateway())
    }

    /// While the kernel may lack entries, a new pod could leave under a wrong address.
    async fn admit<'a>(&'a self, _: &mut Admission<'a>) -> Result<(), CniError> {
        if self.lock().has_missed {
            return Err(CniError::new(
                code::TRY_AGAIN_LATER,
                "the pod's egress policies cannot be put in force",
                "the kernel does not take their entries; see the agent's log",
            ));
        }
        Ok(())
    }

    fn ports(&self, ports: &mut Ports) {
        ports
            .tcp
            .extend(Some(self.config.copies_port).filter(|port| *port != 0));
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        self.find_closed_policies(found);
    }

    fn hello(&self, hello: &mut Hello) {
        hello.egress = match self.refusal() {
            Some(refusal) => Some(EgressReport {
                fault: refusal.to_owned(),
                ..EgressReport::default()
            }),
            None => self.report.borrow().clone(),
        };
    }

    /// A gateway keeps shared addresses only while a server confirms that it hears it.
    fn needs_lease(&self) -> bool {
        self.lock().is_fenced || !self.shared().is_empty()
    }
}

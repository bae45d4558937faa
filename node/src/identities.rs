//! Tells the eBPF programs which identities each node runs, so that no node gains the permissions of another workload.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    CONFIG_IDENTITIES_OWN, CONFIG_IDENTITIES_PEERS, CONFIG_IDENTITIES_STRICT,
};
use clustermesh_node_core::Observation;
use clustermesh_node_core::kernel::identities::Update;
use clustermesh_process::Drain;
use tokio::time::timeout;
use tracing::{debug, error, warn};

use crate::base::config::IdentityCheck;
use crate::base::metrics::{Gauges, label, metrics};
use crate::base::state::StoredEndpoint;
use crate::contract::feature::{Feature, Round, Stage};
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::kernel::maps::write;

/// Time that CNI ADD waits for the record of the node's first pod with an identity.
const RECORD_WAIT: Duration = Duration::from_secs(2);
/// Time without a session that counts as an outage. A change of the server's leader is shorter.
const OUTAGE_AFTER: Duration = Duration::from_secs(2);
/// Time with a session until an outage is over. Other nodes need it to claim the pods that they have started meanwhile.
const OUTAGE_TAIL: Duration = Duration::from_secs(30);

metrics! {
    /// Metrics of the check of identities.
    pub struct IdentityMetrics in "clustermesh_node" {
        /// 1 while nodes may send only under the identities of their own workloads, 0 while under any of their cluster; by `cluster`,
        /// which is `own` or `peers`
        identities_checked: Gauges,
    }
}

/// Keeps the map of the nodes' identities in step with the ipcache, and turns the check on where the records allow it.
pub struct IdentitiesFeature {
    node: Node,
    metrics: IdentityMetrics,
    known: Mutex<Known>,
}

/// How far the map can be relied on.
#[derive(Clone, Copy)]
struct Known {
    /// It has the nodes of this cluster.
    own: bool,
    /// It has those of other clusters. A large mesh leaves their pods out.
    peers: bool,
    /// No records arrive, while other nodes may go on starting pods.
    is_outage: bool,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for IdentitiesFeature {
    /// The checks of an earlier run go on. Without such a run, they wait for the first round.
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let earlier = node.maps.config()?.map_or(0, |config| config.flags);
        let is_strict = node.config.identity_check == IdentityCheck::Strict;
        node.settings
            .set_flag(CONFIG_IDENTITIES_STRICT, is_strict)?;
        let feature = Self {
            node,
            metrics: IdentityMetrics::register(setup.registry),
            known: Mutex::new(Known {
                own: earlier & CONFIG_IDENTITIES_OWN != 0,
                peers: earlier & CONFIG_IDENTITIES_PEERS != 0,
                is_outage: false,
            }),
        };
        feature.change(|_| {})?;
        Ok(feature)
    }
}

#[tonic::async_trait]
impl Feature for IdentitiesFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.node.config.identity_check == IdentityCheck::Node {
            let ending = drain.clone();
            drain.spawn("identities", async move {
                tokio::select! {
                    () = self.follow_outages() => {}
                    () = ending.draining() => {}
                }
            });
        }
        Ok(())
    }

    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        let Err(cause) = self.write(round) else {
            return true;
        };
        error!(error = %cause, "cannot write the nodes' identities to the kernel; policies may drop packets of new pods; retrying");
        let failures = &self.node.metrics.map_failures;
        failures
            .get_or_create(&label("map", "node_identities"))
            .inc();
        round
            .observations
            .push(Observation::NodeIdentitiesWritten(false));
        false
    }

    /// Other nodes grant a pod the permissions of its identity once a record places that identity here.
    async fn attached(&self, pod: &StoredEndpoint) {
        let Node {
            signals,
            reconciler,
            ..
        } = &self.node;
        // The server refuses the claim of a pod that it does not know.
        let is_known = reconciler.read(|model| model.workload(&pod.workload()).is_some());
        if is_known != Some(true) || !*signals.connected.borrow() {
            return;
        }
        let pods = self.node.pods.borrow().clone();
        let alike = pods.iter().filter(|of| of.identity == pod.identity);
        let alike: HashSet<_> = alike.map(|of| of.attachment.clone()).collect();
        let mut registered = signals.registered.subscribe();
        let has_record = async {
            registered
                .wait_for(|all| !all.is_disjoint(&alike))
                .await
                .is_ok()
        };
        if timeout(RECORD_WAIT, has_record).await.is_err() {
            debug!(pod = %pod.workload(), "the server has not recorded a new pod yet; it starts anyway");
        }
    }
}

impl IdentitiesFeature {
    fn write(&self, round: &mut Round<'_>) -> Result<(), Error> {
        let (stage, model) = (round.stage, round.snapshot);
        // VMs are checked whatever `identity_check` says.
        if stage == Stage::Prepare {
            return Ok(());
        }
        let (map, has_peers) = (&self.node.maps.node_identities, !model.lacks_remote_pods());
        if stage == Stage::BeforeAddresses {
            return self.change(|known| known.peers &= has_peers);
        }
        match model.node_identities().update() {
            Update::Whole(wanted) => map.replace_all(&wanted)?,
            Update::Changes(steps) => steps.iter().try_for_each(|step| write(map, step))?,
        }
        round
            .observations
            .push(Observation::NodeIdentitiesWritten(true));
        self.change(|known| (known.own, known.peers) = (true, has_peers))
    }

    /// Sets the flags that follow from a change. After an error, the next round sets them.
    fn change(&self, change: impl FnOnce(&mut Known)) -> Result<(), Error> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut known);
        let is_on = !known.is_outage && self.node.config.identity_check != IdentityCheck::Cluster;
        for (flag, cluster, is_checked) in [
            (CONFIG_IDENTITIES_OWN, "own", is_on && known.own),
            (CONFIG_IDENTITIES_PEERS, "peers", is_on && known.peers),
        ] {
            self.node.settings.set_flag(flag, is_checked)?;
            let gauges = &self.metrics.identities_checked;
            gauges
                .get_or_create(&label("cluster", cluster))
                .set(is_checked.into());
        }
        Ok(())
    }

    async fn follow_outages(&self) {
        let mut connected = self.node.signals.connected.subscribe();
        for (is_outage, after) in [(true, OUTAGE_AFTER), (false, OUTAGE_TAIL)]
            .into_iter()
            .cycle()
        {
            loop {
                let _ = connected.wait_for(move |is| *is != is_outage).await;
                if timeout(after, connected.wait_for(move |is| *is == is_outage))
                    .await
                    .is_err()
                {
                    break;
                }
            }
            if is_outage {
                warn!(
                    "no session with the server; until it is back, nodes may send under any identity of their cluster"
                );
            }
            if let Err(error) = self.change(|known| known.is_outage = is_outage) {
                warn!(%error, "cannot change the check of identities; the next round of map calls retries");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::NodeConfig;
    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::policy::RemoteSet;
    use clustermesh_node_core::records::AddressOwner;
    use tokio::time::sleep;

    use super::*;
    use crate::fixture::Fixture;

    const BOTH: u32 = CONFIG_IDENTITIES_OWN | CONFIG_IDENTITIES_PEERS;

    #[tokio::test(start_paused = true)]
    async fn the_check_follows_the_records_and_pauses_for_an_outage() {
        const IDENTITY: u32 = 1 << 16 | 300;
        let fixture = Fixture::new("");
        let feature: Arc<IdentitiesFeature> = fixture.features.get().unwrap();
        let config = NodeConfig {
            cluster_id: 1,
            ..NodeConfig::EMPTY
        };
        fixture.settings.set_node(config).unwrap();
        let checks = || fixture.maps.config().unwrap().unwrap().flags & BOTH;
        assert_eq!(checks(), 0, "the map is not filled yet");
        fixture.know_all();
        fixture.add_node(2);
        for (is_there, lacks_peers) in [(true, true), (false, false)] {
            let owner = AddressOwner {
                identity: IDENTITY,
                host: Some([192, 0, 2, 2].into()),
            };
            let change = Change::Address {
                cluster: "a".into(),
                prefix: "10.1.2.4/32".parse().unwrap(),
                owner: is_there.then_some(owner),
                pod: None,
            };
            fixture
                .reconciler
                .observe(Observation::RemotePods(if lacks_peers {
                    RemoteSet::EMPTY
                } else {
                    RemoteSet::All
                }));
            fixture.apply(change);
            assert!(fixture.round());
            let held = fixture.maps.node_identities.entries().unwrap();
            let held: Vec<_> = held.iter().map(|(key, _)| key.identity).collect();
            assert_eq!(held, Vec::from_iter(is_there.then_some(IDENTITY)));
            assert_eq!(
                checks(),
                if lacks_peers {
                    CONFIG_IDENTITIES_OWN
                } else {
                    BOTH
                }
            );
        }
        let sessions = async {
            for (is_connected, seconds, expected) in [
                (false, 1, BOTH),
                (true, 60, BOTH),
                (false, 3, 0),
                (true, 29, 0),
                (true, 2, BOTH),
            ] {
                fixture.signals.connected.send_replace(is_connected);
                sleep(Duration::from_secs(seconds)).await;
                assert_eq!(checks(), expected, "{is_connected} for {seconds} s");
            }
        };
        tokio::select! {
            () = feature.follow_outages() => panic!("it has ended"),
            () = sessions => {}
        }
    }
}

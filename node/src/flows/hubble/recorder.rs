//! Stores flow records in the history together with their names. A pod may be gone by the time a client asks.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::{Address, FlowRecord};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::PodName;
use clustermesh_observer::{Connections, End, FastMap, FlowNames, Seen, ServicePorts};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{broadcast, watch};

use super::observer::{FLOWS_AT_ONCE_MAX, Observer};
use super::remote_pods::RemotePods;
use super::{Outside, Spans, Summary, now_unix_ns};
use crate::base::state::StoredEndpoint;
use crate::flows::config::Hubble;
use crate::flows::{FlowsFeature, http};
use crate::policy::PolicyFeature;

const SECOND_NS: u64 = 1_000_000_000;
/// Limit of flows that are taken while the server is asked for names. Further records wait in the queue.
const FLOWS_WHILE_ASKED_MAX: usize = 16_384;
/// Interval at which names of services are read again if a service has changed.
const SERVICES_READ_EVERY: Duration = Duration::from_secs(5);

pub(super) struct Recorder {
    observer: Arc<Observer>,
    records: broadcast::Receiver<FlowRecord>,
    requests: Arc<http::Requests>,
    /// Names of the node's own pods.
    pods: FastMap<IpAddr, Arc<PodName>>,
    endpoints: watch::Receiver<Arc<Vec<StoredEndpoint>>>,
    services: Services,
    outside: Outside,
    remote_pods: RemotePods,
    policy: Arc<PolicyFeature>,
    summary: Summary,
    spans: Spans,
    connections: Connections,
    /// `hubble.repeat_seconds`.
    quiet_ns: u64,
    lost_flows: Counter,
    /// Records lost since the last one that was kept.
    lost: u64,
}

impl Recorder {
    pub(super) fn new(
        feature: &FlowsFeature,
        observer: Arc<Observer>,
        records: broadcast::Receiver<FlowRecord>,
        outside: Outside,
    ) -> anyhow::Result<Self> {
        let mut endpoints = feature.node.pods.clone();
        endpoints.mark_changed();
        let settings = feature.node.config.section::<Hubble>();
        Ok(Self {
            observer,
            records,
            requests: Arc::clone(&feature.requests),
            pods: FastMap::default(),
            endpoints,
            services: Services::default(),
            outside,
            remote_pods: RemotePods::new(feature.client.clone()),
            policy: feature.node.features.get()?,
            summary: feature.summary.clone(),
            spans: feature.spans.clone(),
            connections: Connections::default(),
            quiet_ns: u64::from(settings.repeat_seconds) * SECOND_NS,
            lost_flows: feature.metrics.lost_flows.clone(),
            lost: 0,
        })
    }

    /// Records until the drain.
    pub(super) async fn run(mut self) {
        let drain = self.observer.drain.clone();
        let mut waiting = Vec::new();
        loop {
            if waiting.is_empty() {
                tokio::select! {
                    first = self.records.recv() => match first {
                        Ok(record) => self.take(record, &mut waiting),
                        Err(RecvError::Lagged(count)) => self.lose(count),
                        Err(RecvError::Closed) => return,
                    },
                    () = self.requests.until_some() => {}
                    () = drain.draining() => return,
                }
            }
            // Half of a batch at most, so that neither packets nor requests starve.
            let room = (FLOWS_AT_ONCE_MAX / 2).saturating_sub(waiting.len());
            self.requests.take(room, &mut waiting);
            while waiting.len() < FLOWS_AT_ONCE_MAX {
                match self.records.try_recv() {
                    Ok(record) => self.take(record, &mut waiting),
                    Err(TryRecvError::Lagged(count)) => self.lose(count),
                    Err(TryRecvError::Empty | TryRecvError::Closed) => break,
                }
            }
            date(&mut waiting);
            let others = waiting.split_off(waiting.len().min(FLOWS_AT_ONCE_MAX));
            let kept = std::mem::replace(&mut waiting, others);
            if kept.is_empty() {
                continue;
            }
            let unknown = self.unknown(&kept);
            if !unknown.is_empty() {
                let asking = self.remote_pods.ask(&unknown);
                let answers = self.meanwhile(asking, &mut waiting).await;
                self.remote_pods.learn(unknown, answers.flatten());
            }
            self.keep(kept);
        }
    }

    /// Waits for the answer. Meanwhile it takes records, because few of them fit into the queue. `None`: the agent ends.
    async fn meanwhile<T>(
        &mut self,
        answer: impl Future<Output = T>,
        waiting: &mut Vec<Seen>,
    ) -> Option<T> {
        let drain = self.observer.drain.clone();
        tokio::pin!(answer);
        let answer = loop {
            tokio::select! {
                biased;
                answer = &mut answer => break Some(answer),
                () = drain.draining() => break None,
                record = self.records.recv(), if waiting.len() < FLOWS_WHILE_ASKED_MAX => match record {
                    Ok(record) => self.take(record, waiting),
                    Err(RecvError::Lagged(count)) => self.lose(count),
                    Err(RecvError::Closed) => break None,
                },
            }
        };
        date(waiting);
        answer
    }

    fn lose(&mut self, count: u64) {
        self.lost += count;
        self.lost_flows.inc_by(count);
    }

    /// Adds the record to `kept`, unless it says nothing new about its connection.
    fn take(&mut self, mut record: FlowRecord, kept: &mut Vec<Seen>) {
        if record.lost_before > 0 {
            self.lose(record.lost_before.into());
        }
        // Probes would push everything else out of the history.
        if self.connections.note_probe(&mut record) && self.quiet_ns != 0 {
            return;
        }
        let is_reply = self.connections.is_reply(&record);
        if self.connections.is_news(&record, self.quiet_ns) {
            self.policy.audit(&mut record, is_reply);
            kept.push(Seen {
                time_unix_ns: 0,
                lost_before: std::mem::take(&mut self.lost),
                record,
                source: End::default(),
                destination: End::default(),
                is_reply,
                l7: None,
            });
        }
    }

    /// Returns the addresses for which the server has to be asked.
    fn unknown(&self, kept: &[Seen]) -> Vec<(String, IpAddr)> {
        let model = self.observer.node.reconciler.snapshot();
        let remote_pods = &self.remote_pods;
        let unknown = model.as_ref().map(|model| remote_pods.unknown(model, kept));
        unknown.unwrap_or_default()
    }

    fn keep(&mut self, mut kept: Vec<Seen>) {
        if self.endpoints.has_changed().unwrap_or(false) {
            let endpoints = self.endpoints.borrow_and_update();
            self.pods = names(&self.observer.node.config.cluster, &endpoints);
        }
        {
            let model = self.observer.node.reconciler.snapshot();
            let model = model.as_ref();
            self.services.refresh(model);
            let remote_pods = &self.remote_pods;
            let pod_at = |address: IpAddr| match self.pods.get(&address) {
                Some(pod) => Some(Arc::clone(pod)),
                None => {
                    let recorded = model?.pod_at(address).cloned();
                    recorded.or_else(|| remote_pods.pod_at(address))
                }
            };
            let end = |address: &Address, port_be: [u8; 2], protocol: u8| End {
                pod: pod_at(ip(address)),
                service: self.services.ports.at(address, port_be, protocol),
                outside: None,
            };
            for seen in &mut kept {
                remote_pods.identify(&mut seen.record, model);
                if let Some(l7) = &seen.l7 {
                    self.policy.confirm_audit(&mut seen.record, l7.is_egress);
                }
                let record = &seen.record;
                seen.source = end(&record.source, record.source_port_be, record.protocol);
                let port_be = record.destination_port_be;
                seen.destination = end(&record.destination, port_be, record.protocol);
            }
        }
        self.outside.name(&mut kept);
        {
            let model = self.observer.node.reconciler.snapshot();
            let names = FlowNames {
                services: &self.services.ports,
                subjects: model.as_ref().map(|model| &model.policies().subjects),
            };
            self.summary.add(&kept, &names);
            for seen in &kept {
                if let Some(l7) = &seen.l7 {
                    self.outside.metrics.count_l7(seen, l7, &names);
                    self.spans.offer(seen, &names, &self.observer.node_name);
                }
            }
        }
        for seen in kept.iter().filter(|seen| seen.l7.is_none()) {
            self.outside.metrics.count(seen);
        }
        let mut history = self.observer.history();
        for seen in kept {
            history.push(seen);
        }
        drop(history);
        self.observer.grown.send_replace(());
    }
}

/// Gives new flows their time. The kernel counts from the boot. The newest record is treated as new: it is at most as old
/// as the last reading of the ring.
fn date(flows: &mut [Seen]) {
    let is_new = |seen: &Seen| seen.time_unix_ns == 0;
    let new = flows.iter().filter(|seen| is_new(seen));
    let Some(newest_ns) = new.map(|seen| seen.record.time_ns).max() else {
        return;
    };
    let now_unix_ns = now_unix_ns();
    for seen in flows.iter_mut().filter(|seen| is_new(seen)) {
        seen.time_unix_ns = now_unix_ns.saturating_sub(newest_ns - seen.record.time_ns);
    }
}

/// Names of services from a recent reading of the records.
#[derive(Default)]
struct Services {
    ports: ServicePorts,
    /// Version of the records that these names are from, and when they were read.
    read: Option<(u64, Instant)>,
}

impl Services {
    fn refresh(&mut self, model: Option<&Snapshot>) {
        let Some(model) = model.filter(|model| model.is_listed()) else {
            return;
        };
        let version = model.services_version();
        let is_fresh = self
            .read
            .is_some_and(|(read, at)| read == version || at.elapsed() < SERVICES_READ_EVERY);
        if !is_fresh {
            self.ports = ServicePorts::of(model);
            self.read = Some((version, Instant::now()));
        }
    }
}

fn names(cluster: &str, endpoints: &[StoredEndpoint]) -> FastMap<IpAddr, Arc<PodName>> {
    let cluster: Arc<str> = cluster.into();
    let mut names = FastMap::default();
    for endpoint in endpoints {
        let pod = Arc::new(PodName {
            cluster: Arc::clone(&cluster),
            namespace: endpoint.namespace.as_str().into(),
            name: endpoint.name.as_str().into(),
        });
        let addresses = endpoint.addresses.iter();
        names.extend(addresses.map(|address| (*address, Arc::clone(&pod))));
    }
    names
}

#[cfg(test)]
mod tests;

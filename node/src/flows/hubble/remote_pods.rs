//! Names of other clusters' pods whose addresses the agent does without. The server is asked when a flow has one.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::RecordKey;
use clustermesh_api::etcd::rpc::request_op::Request;
use clustermesh_api::etcd::rpc::response_op::Response;
use clustermesh_api::etcd::rpc::{RangeRequest, RequestOp, ResponseOp, TxnRequest};
use clustermesh_api::keys::Origin;
use clustermesh_api::limits::MAX_TXN_OPS;
use clustermesh_api::records::IpIdentityPair;
use clustermesh_client::Client;
use clustermesh_ebpf::abi::{FlowRecord, IDENTITY_WORLD};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::PodName;
use clustermesh_observer::Seen;
use tracing::debug;

/// Time limit for an answer. Flows wait for it.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// Pause after a question without an answer. Meanwhile flows have no such names.
const PAUSE: Duration = Duration::from_secs(10);
/// An answer is used for so long.
const KNOWN_FOR: Duration = Duration::from_secs(60);
/// Limit of answers that are kept. Past it all are forgotten.
const KNOWN_MAX: usize = 8_192;

/// An address that a flow has, and the cluster that knows its pod.
type Unknown = (String, IpAddr);

/// Asks the server, and remembers its answers for a while.
pub(super) struct RemotePods {
    client: Client,
    known: Holders,
    paused_until: Option<Instant>,
}

#[derive(Default)]
struct Holders(HashMap<IpAddr, Holder>);

/// The pod that has an address, if there is one.
struct Holder {
    identity: u32,
    pod: Option<Arc<PodName>>,
    known_at: Instant,
}

impl RemotePods {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            known: Holders::default(),
            paused_until: None,
        }
    }

    /// Returns addresses of these flows that the records leave out, as many as fit into one question.
    pub(super) fn unknown(&self, model: &Snapshot, flows: &[Seen]) -> Vec<Unknown> {
        let now = Instant::now();
        if !model.lacks_remote_pods() || self.paused_until.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let ends = flows.iter().map(|seen| &seen.record);
        let ends = ends.flat_map(|record| [ip(&record.source), ip(&record.destination)]);
        let ends: BTreeSet<IpAddr> = ends.collect();
        let news = ends
            .into_iter()
            .filter(|address| !self.known.has(address, now));
        let unknown = news.filter_map(|address| {
            let cluster = model.cluster_of_left_out(address)?;
            Some((cluster.to_owned(), address))
        });
        unknown.take(MAX_TXN_OPS).collect()
    }

    /// Asks the server who has these addresses. `None`: it does not answer.
    pub(super) fn ask(
        &self,
        unknown: &[Unknown],
    ) -> impl Future<Output = Option<Vec<ResponseOp>>> + use<> {
        let client = self.client.clone();
        let request = TxnRequest {
            success: unknown.iter().map(read).collect(),
            ..TxnRequest::default()
        };
        async move {
            let answer = tokio::time::timeout(ANSWER_WAIT, client.txn(request)).await;
            answer.ok()?.ok().map(|answer| answer.responses)
        }
    }

    /// Takes the answers to [`Self::ask`]. Without any, nothing is asked for a while.
    pub(super) fn learn(&mut self, asked: Vec<Unknown>, answers: Option<Vec<ResponseOp>>) {
        let now = Instant::now();
        if let Some(answers) = answers {
            self.known.learn(asked, answers, now);
        } else {
            debug!("the server does not say whose addresses flows have; asking again later");
            self.paused_until = Some(now + PAUSE);
        }
    }

    /// Returns the pod that has an address, if the server has said it.
    pub(super) fn pod_at(&self, address: IpAddr) -> Option<Arc<PodName>> {
        self.known.0.get(&address)?.pod.clone()
    }

    /// Gives both ends their identities, where the kernel knows only their cluster.
    pub(super) fn identify(&self, record: &mut FlowRecord, model: Option<&Snapshot>) {
        self.known.identify(record, |identity| {
            model.is_some_and(|of| of.numbering().is_anonymous(identity))
        });
    }
}

impl Holders {
    fn has(&self, address: &IpAddr, now: Instant) -> bool {
        let holder = self.0.get(address);
        holder.is_some_and(|holder| now.duration_since(holder.known_at) < KNOWN_FOR)
    }

    /// Takes the answers, which are in the order of the questions.
    fn learn(&mut self, asked: Vec<Unknown>, answers: Vec<ResponseOp>, now: Instant) {
        if self.0.len() + asked.len() > KNOWN_MAX {
            self.0.clear();
        }
        for ((cluster, address), answer) in asked.into_iter().zip(answers) {
            let pair = held(answer);
            let identity = pair.as_ref().map_or(IDENTITY_WORLD, |pair| pair.id);
            let named = pair.filter(|pair| !pair.k8s_pod_name.is_empty());
            let pod = named.map(|pair| {
                Arc::new(PodName {
                    cluster: cluster.as_str().into(),
                    namespace: pair.k8s_namespace.into(),
                    name: pair.k8s_pod_name.into(),
                })
            });
            let holder = Holder {
                identity,
                pod,
                known_at: now,
            };
            self.0.insert(address, holder);
        }
    }

    fn identify(&self, record: &mut FlowRecord, is_anonymous: impl Fn(u32) -> bool) {
        for (identity, address) in [
            (&mut record.source_identity, &record.source),
            (&mut record.destination_identity, &record.destination),
        ] {
            if is_anonymous(*identity)
                && let Some(holder) = self.0.get(&ip(address))
            {
                *identity = holder.identity;
            }
        }
    }
}

/// The server's copy will do, even if its leader is down.
fn read((cluster, address): &Unknown) -> RequestOp {
    let key = RecordKey::Ip {
        origin: Origin::Copy(cluster.clone()),
        address: (*address).into(),
    };
    let range = RangeRequest {
        key: key.to_bytes().into(),
        serializable: true,
        ..RangeRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(range)),
    }
}

fn held(answer: ResponseOp) -> Option<IpIdentityPair> {
    let Some(Response::ResponseRange(range)) = answer.response else {
        return None;
    };
    IpIdentityPair::decode(&range.kvs.first()?.value).ok()
}

#[cfg(test)]
mod tests {
    use clustermesh_api::etcd::mvcc::KeyValue;
    use clustermesh_api::etcd::rpc::RangeResponse;
    use clustermesh_ebpf::abi::{HOOK_FROM_POD, VERDICT_FORWARDED};
    use clustermesh_node_core::kernel::tables::address;

    use super::*;

    const ANONYMOUS: u32 = 2 << 16;
    const IDENTITY: u32 = 131_500;

    fn answer(value: Option<&str>) -> ResponseOp {
        let kvs = value.map(|value| KeyValue {
            value: value.to_owned().into(),
            ..KeyValue::default()
        });
        let range = RangeResponse {
            kvs: kvs.into_iter().collect(),
            ..RangeResponse::default()
        };
        ResponseOp {
            response: Some(Response::ResponseRange(range)),
        }
    }

    fn flow(to: IpAddr, destination_identity: u32) -> FlowRecord {
        FlowRecord {
            time_ns: 1,
            source: address(IpAddr::from([10, 1, 0, 4])),
            destination: address(to),
            source_identity: 65_900,
            path_or_reason: 0,
            flags_or_type: 0,
            lost_before: 0,
            length_bytes: 60,
            source_port_be: [0, 1],
            destination_port_be: [0, 80],
            protocol: 6,
            hook: HOOK_FROM_POD,
            verdict: VERDICT_FORWARDED,
            policy_direction: 0,
            destination_identity,
        }
    }

    #[test]
    fn answers_name_the_receivers_of_flows_for_a_while() {
        let [pod, nobody, unasked] = [4, 5, 6].map(|host| IpAddr::from([10, 2, 0, host]));
        let asked = [pod, nobody].map(|address| ("west".to_owned(), address));
        let record = format!(
            r#"{{"IP":"10.2.0.4","HostIP":"192.0.2.21","ID":{IDENTITY},"K8sNamespace":"shop","K8sPodName":"cart-0"}}"#
        );
        let mut known = Holders::default();
        let begun = Instant::now();
        let answers = vec![answer(Some(&record)), answer(None)];
        known.learn(asked.into(), answers, begun);
        let has = |now| [pod, nobody, unasked].map(|address| known.has(&address, now));
        assert_eq!(has(begun), [true, true, false]);
        assert_eq!(has(begun + KNOWN_FOR), [false; 3]);
        let name = known.0[&pod].pod.as_deref().unwrap();
        let name = (&*name.cluster, &*name.namespace, &*name.name);
        assert_eq!(name, ("west", "shop", "cart-0"));
        assert!(known.0[&nobody].pod.is_none());
        for (to, by_kernel, expected) in [
            (pod, ANONYMOUS, IDENTITY),
            (pod, 131_600, 131_600),
            (nobody, ANONYMOUS, IDENTITY_WORLD),
            (unasked, ANONYMOUS, ANONYMOUS),
        ] {
            let mut record = flow(to, by_kernel);
            known.identify(&mut record, |identity| identity == ANONYMOUS);
            assert_eq!(record.destination_identity, expected, "{to}");
        }
    }

    #[test]
    fn the_servers_copy_of_the_record_is_read() {
        let asked = ("west".to_owned(), IpAddr::from([10, 2, 0, 4]));
        let Some(Request::RequestRange(range)) = read(&asked).request else {
            panic!("another request");
        };
        assert_eq!(range.key, "cilium/cache/ip/v1/west/10.2.0.4");
    }
}

//! A simulated agent. It does not unpack its listing, and its kernel has each change at once.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clustermesh_client::{Client, NodeSession, ReportPacer};
use clustermesh_ebpf_abi::LAYOUT_VERSION;
use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::session_request::Message as Request;
use clustermesh_rpc::v1::session_response::Message as Response;
use clustermesh_rpc::v1::{
    AgentWatchRequest, DeleteEndpoint, EncryptionReport, Heartbeat, Hello, PathReport,
    PolicyReport, ReachabilityReport, RemoteIdentities, ReportApplied, SendingReport,
    SourceRevision, SyncEndpoints, UpsertEndpoint, Watermark, WireguardKey, WireguardKeys,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::{PEERS, PODS_PER_NODE, Shared};
use crate::mesh::REMOTE_PODS_MAX;
use crate::mesh::records::OWN_ID;
use crate::mesh::site::{CLUSTER, Site};

const BEAT_EVERY: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const JOIN_ATTEMPTS: u32 = 30;

pub(super) struct Agent {
    shared: Arc<Shared>,
    pub number: u32,
    client: Client,
    session: NodeSession,
    /// Its sources are the peers in their order, and then the own cluster.
    report: ReportApplied,
}

/// A report of an agent with encryption.
fn report(shared: &Shared) -> ReportApplied {
    let clusters = || {
        shared
            .peers
            .iter()
            .map(|of| of.cluster.name.clone())
            .chain([CLUSTER.to_owned()])
    };
    let path = |cluster| PathReport {
        cluster,
        path: "direct".to_owned(),
        nodes: 1_000,
        ..PathReport::default()
    };
    ReportApplied {
        sources: clusters()
            .map(|cluster| SourceRevision {
                cluster,
                ..SourceRevision::default()
            })
            .collect(),
        encryption: Some(EncryptionReport {
            backend: "kernel".to_owned(),
            paths: clusters().map(path).collect(),
            ..EncryptionReport::default()
        }),
        reachability: Some(ReachabilityReport {
            answering: clusters().collect(),
            ..ReachabilityReport::default()
        }),
        sending: Some(SendingReport {
            routing: "tunnel".to_owned(),
            encryption: "all".to_owned(),
            ..SendingReport::default()
        }),
        policies: Some(PolicyReport::default()),
        ..ReportApplied::default()
    }
}

/// Opens a session, and claims the node's pods.
async fn open(client: &Client, shared: &Shared, number: u32) -> Result<NodeSession> {
    let own = &shared.own;
    let key = WireguardKey {
        public_key: BASE64_STANDARD.encode(rand::random::<[u8; 32]>()),
        port: 51_871,
        epoch: 0,
        device_id: 0,
    };
    let mut session = client
        .node_session(Hello {
            node: format!("w{number}"),
            underlay_addresses: vec![own.node_address(number).to_string()],
            pod_cidrs_held: vec![format!("{}/26", own.network(number))],
            map_layout_version: LAYOUT_VERSION,
            instance_id: "bench".to_owned(),
            wireguard: Some(WireguardKeys {
                current: Some(key),
                ..WireguardKeys::default()
            }),
            ..Hello::default()
        })
        .await?;
    let endpoints = (0..PODS_PER_NODE).map(|place| UpsertEndpoint {
        request_id: 0,
        namespace: NAMESPACE.to_owned(),
        name: format!("pod-{}", place * own.nodes + number),
        addresses: vec![own.pod(number, place).to_string()],
    });
    let sync = SyncEndpoints {
        request_id: 1,
        endpoints: endpoints.collect(),
    };
    session.sender.send(Request::SyncEndpoints(sync)).await?;
    loop {
        match session.responses.next().await?.and_then(|of| of.message) {
            Some(Response::Welcome(_) | Response::Membership(_)) => {}
            Some(Response::Ack(_)) => return Ok(session),
            other => bail!("node w{number} cannot join: {other:?}"),
        }
    }
}

impl Agent {
    pub(super) async fn join(site: &Site, shared: Arc<Shared>, number: u32) -> Result<Self> {
        let (client, mut attempts) = (Client::new(&site.node(number, &format!("w{number}"))?)?, 1);
        let session = loop {
            match open(&client, &shared, number).await {
                Err(_) if attempts < JOIN_ATTEMPTS => sleep(RETRY_PAUSE).await,
                opened => break opened?,
            }
            attempts += 1;
        };
        Ok(Self {
            report: report(&shared),
            shared,
            number,
            client,
            session,
        })
    }

    /// Ends only with an error. `ending` has the numbers of its pods that end.
    pub(super) async fn run(mut self, ending: mpsc::Receiver<u32>) -> Result<()> {
        let sender = self.session.sender.clone();
        let beats = async {
            while sender
                .send(Request::Heartbeat(Heartbeat::default()))
                .await
                .is_ok()
            {
                sleep(BEAT_EVERY).await;
            }
        };
        tokio::select! {
            ended = self.follow(ending) => ended,
            () = beats => bail!("a session has ended"),
        }
    }

    async fn follow(&mut self, mut ending: mpsc::Receiver<u32>) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        shared.may_list.subscribe().wait_for(|may| *may).await?;
        // As with an egress rule for one application in all clusters.
        let identities = shared
            .peers
            .iter()
            .map(|of| of.cluster.identity_of(self.number))
            .collect();
        let request = AgentWatchRequest {
            remote_pods_max: REMOTE_PODS_MAX,
            remote_identities: Some(RemoteIdentities { identities }),
            takes_watermarks: true,
            takes_packed: true,
            ..AgentWatchRequest::default()
        };
        let mut stream = loop {
            match self.client.watch_records(request.clone()).await {
                Ok(stream) => break stream,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        let (own, mut pacer, mut has_news) = (&shared.own, ReportPacer::default(), false);
        // The pacer copies and compares each report. A node has its own processor for that, and here only the revisions change.
        let outline = ReportApplied {
            sources: vec![SourceRevision::default(); self.report.sources.len()],
            ..ReportApplied::default()
        };
        let mut pause = std::pin::pin!(sleep(Duration::ZERO));
        loop {
            tokio::select! {
                response = stream.next() => {
                    let message = response?.and_then(|of| of.message).context("a stream has ended")?;
                    self.take(message).context("an unknown peer")?;
                    has_news = self.report.sources[PEERS as usize].revision > 0;
                }
                answer = self.session.responses.next() => match answer?.and_then(|of| of.message) {
                    Some(Response::Ack(_) | Response::Membership(_)) => {}
                    other => bail!("a session has got {other:?}"),
                },
                Some(pod) = ending.recv() => {
                    let addresses = vec![own.pod(self.number, pod / own.nodes).to_string()];
                    self.session.sender.send(Request::DeleteEndpoint(DeleteEndpoint { request_id: 2, addresses })).await?;
                }
                () = &mut pause, if has_news => {
                    let (is_due, next) = pacer.offer(&outline, own.nodes as usize, Instant::now());
                    pause.as_mut().reset(next);
                    has_news = !is_due;
                    if is_due {
                        shared.reports.fetch_add(1, Relaxed);
                        self.session.sender.send(Request::ReportApplied(self.report.clone())).await?;
                    }
                }
            }
        }
    }

    fn take(&mut self, message: Message) -> Option<()> {
        let (shared, own) = (&self.shared, self.report.sources.last_mut()?);
        let now_us = shared.counts.now_us();
        match message {
            Message::Start(start) => own.store_id = start.store_id,
            Message::Listing(part) => {
                shared
                    .listed_bytes
                    .fetch_add(prost::Message::encoded_len(&part) as u64, Relaxed);
                if part.last {
                    own.revision = part.revision;
                    shared.listed.fetch_add(1, Relaxed);
                }
            }
            Message::Events(events) => {
                own.revision = events.revision;
                for at_us in events
                    .events
                    .iter()
                    .filter_map(|of| ended_at_us(shared, &of.kv.as_ref()?.key))
                {
                    shared.counts.saw_at(now_us, at_us);
                }
            }
            Message::Progress(progress) => own.revision = progress.revision,
            Message::Watermarks(all) => all
                .watermarks
                .iter()
                .try_for_each(|one| self.reach(one, now_us))?,
        }
        Some(())
    }

    /// A peer's change has arrived with the watermark that covers it, which follows its record.
    fn reach(&mut self, mark: &Watermark, now_us: u64) -> Option<()> {
        let peer = usize::try_from(mark.store_id.checked_sub(u64::from(OWN_ID) + 1)?).ok()?;
        let held = self.report.sources.get_mut(peer)?;
        for revision in (held.revision + 1..=mark.revision).filter(|_| held.revision > 0) {
            let at_us = self
                .shared
                .of_peers
                .get(peer)?
                .get(usize::try_from(revision).ok()?)?;
            self.shared.counts.saw_at(now_us, at_us.load(Relaxed));
        }
        (held.store_id, held.revision) = (mark.store_id, mark.revision);
        Some(())
    }
}

/// `None` unless the key is that of an own pod's address.
fn ended_at_us(shared: &Shared, key: &[u8]) -> Option<u64> {
    let address: Ipv4Addr = str::from_utf8(key.strip_prefix(b"cilium/state/ip/v1/default/")?)
        .ok()?
        .parse()
        .ok()?;
    let offset = address
        .to_bits()
        .checked_sub(shared.own.pod(0, 0).to_bits())?;
    let pod = offset % 64 * shared.own.nodes + offset / 64;
    Some(shared.of_pods.get(pod as usize)?.load(Relaxed))
}

//! Asks the agents of many nodes the same question, and merges their answers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::observer::GetFlowsResponse;
use clustermesh_client::Client;
use tokio::sync::{Semaphore, mpsc};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use super::timestamp;
use crate::output;
use crate::resume::Resume;

/// Nodes that are asked at once for flows of the past. Shells usually allow a process 1,024 open files.
const NODES_AT_ONCE_MAX: usize = 256;
/// A node that has not begun to answer by then counts as one that does not.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Flows that wait to be printed.
const FLOWS_WAITING_MAX: usize = 1_024;
/// So many more are held before the oldest are dropped: each node may send that many.
const FLOWS_SPARE_MAX: usize = 10_000;

/// A request that agents answer with a stream: for flows, or for process events.
pub trait Question: Clone + Send + Sync + 'static {
    type Answer: Send + 'static;

    /// Whether the stream has no end.
    fn follows(&self) -> bool;
    /// Whether the earliest answers are kept in place of the latest.
    fn wants_first(&self) -> bool {
        false
    }
    /// Makes it begin at this time, after a break.
    fn resume_at(&mut self, time: Timestamp);
    fn time_of(answer: &Self::Answer) -> Option<Timestamp>;
    fn send(
        self,
        to: Channel,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Answer>>, Status>> + Send;
    /// Adds to answers what other nodes know. It removes the nodes that are not worth asking again.
    fn complete(
        _nodes: &mut Vec<(String, Client)>,
        _answers: &mut [Self::Answer],
    ) -> impl Future<Output = ()> {
        async {}
    }
}

/// A node's name with one of its answers, or with the reason why no more will come. Its last flow ends silently.
type Said<Q> = (String, Result<<Q as Question>::Answer, String>);

/// Prints the answers of the nodes in `only`, or of all. Returns false if none has answered to the end.
pub async fn print_answers<Q: Question>(
    mut nodes: Vec<(String, Client)>,
    only: &[String],
    request: &Q,
    last_max: u64,
    print: impl Fn(&Q::Answer) -> Result<()>,
) -> Result<bool> {
    nodes.retain(|(name, _)| only.is_empty() || only.contains(name));
    if nodes.is_empty() {
        bail!("no such node is on record; `clustermesh get nodes` lists all");
    }
    let asked = nodes.len();
    let mut silent = 0;
    let mut note_silent = |node: &str, reason: &str| {
        silent += 1;
        output::note(&format!("clustermesh: node {node}: {reason}"));
    };
    if request.follows() {
        let (mut said, mut batch) = (ask_all(nodes.clone(), request), Vec::new());
        while said.recv_many(&mut batch, FLOWS_WAITING_MAX).await > 0 {
            let mut messages = Vec::new();
            for (node, said) in batch.drain(..) {
                match said {
                    Ok(message) => messages.push(message),
                    Err(reason) => note_silent(&node, &reason),
                }
            }
            Q::complete(&mut nodes, &mut messages).await;
            messages.iter().try_for_each(&print)?;
        }
    } else {
        let last_max = usize::try_from(last_max).unwrap_or(usize::MAX);
        let latest = latest_of(nodes, request, last_max).await;
        for (node, reason) in &latest.silent {
            note_silent(node, reason);
        }
        for message in &latest.flows {
            print(message)?;
        }
    }
    Ok(silent < asked)
}

/// The latest flows of several nodes.
#[derive(Debug)]
pub struct Latest<Answer = GetFlowsResponse> {
    /// In the order of their times.
    pub flows: Vec<Answer>,
    /// Nodes that did not answer to the end, and why.
    pub silent: Vec<(String, String)>,
}

/// Asks the nodes for flows of the past, and keeps the latest `flows_max` of all.
pub async fn latest_of<Q: Question>(
    nodes: Vec<(String, Client)>,
    request: &Q,
    flows_max: usize,
) -> Latest<Q::Answer> {
    // A clone keeps its connection open, so more nodes would exceed the limit of files.
    let mut again = match nodes.len() <= NODES_AT_ONCE_MAX {
        true => nodes.clone(),
        false => Vec::new(),
    };
    let mut said = ask_all(nodes, request);
    let mut latest = Latest {
        flows: Vec::new(),
        silent: Vec::new(),
    };
    while let Some((node, said)) = said.recv().await {
        match said {
            Ok(message) => {
                latest.flows.push(message);
                if latest.flows.len() >= flows_max.saturating_add(FLOWS_SPARE_MAX) {
                    keep_wanted(request, &mut latest.flows, flows_max);
                }
            }
            Err(reason) => latest.silent.push((node, reason)),
        }
    }
    keep_wanted(request, &mut latest.flows, flows_max);
    again.retain(|(node, _)| latest.silent.iter().all(|(silent, _)| silent != node));
    Q::complete(&mut again, &mut latest.flows).await;
    latest
}

/// Asks all nodes, and returns their answers as they arrive.
fn ask_all<Q: Question>(nodes: Vec<(String, Client)>, request: &Q) -> mpsc::Receiver<Said<Q>> {
    let (sender, said) = mpsc::channel(FLOWS_WAITING_MAX);
    // Answers with new flows have no end, so nobody can wait for a turn.
    let turns = match request.follows() {
        true => Semaphore::MAX_PERMITS,
        false => NODES_AT_ONCE_MAX,
    };
    let turns = Arc::new(Semaphore::new(turns));
    for (node, client) in nodes {
        let (request, sender) = (request.clone(), sender.clone());
        let turns = Arc::clone(&turns);
        tokio::spawn(async move {
            let _turn = turns.acquire().await;
            if let Err(reason) = keep_asking(&node, &client, request, &sender).await {
                // This fails only if the receiver is gone.
                let _ = sender.send((node, Err(reason))).await;
            }
        });
    }
    said
}

/// Sorts by time and keeps the latest ones, or the earliest.
fn keep_wanted<Q: Question>(request: &Q, flows: &mut Vec<Q::Answer>, last_max: usize) {
    flows.sort_by_key(|message| {
        let time = Q::time_of(message).unwrap_or_default();
        (time.seconds, time.nanos)
    });
    if request.wants_first() {
        flows.truncate(last_max);
    }
    flows.drain(..flows.len().saturating_sub(last_max));
}

/// The root cause if a connection failed, else the agent's message.
fn reason(status: &Status) -> String {
    let source = std::error::Error::source(status);
    let causes = std::iter::successors(source, |error| error.source());
    causes
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Asks a node. A request for new flows is repeated after a break, and continues behind the last flow.
async fn keep_asking<Q: Question>(
    node: &str,
    client: &Client,
    mut request: Q,
    sender: &mpsc::Sender<Said<Q>>,
) -> Result<(), String> {
    let mut resume = Resume::new(node);
    let mut next = timestamp(SystemTime::now());
    loop {
        let ended = ask(
            node,
            client,
            request.clone(),
            sender,
            &mut resume,
            &mut next,
        )
        .await;
        let ended = ended.map_err(|status| reason(&status));
        let why = ended
            .as_ref()
            .err()
            .map_or("its agent has stopped", String::as_str);
        if !request.follows() || sender.is_closed() || !resume.again(why).await {
            return ended;
        }
        request.resume_at(next);
    }
}

/// Passes the answers on, and sets `next` to the time after the last one.
async fn ask<Q: Question>(
    node: &str,
    client: &Client,
    request: Q,
    sender: &mpsc::Sender<Said<Q>>,
    resume: &mut Resume,
    next: &mut Timestamp,
) -> Result<(), Status> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, request.send(client.channel())).await;
    let answer = answer.map_err(|_| Status::unavailable("its agent does not answer"))?;
    let mut flows = answer?.into_inner();
    resume.answered();
    loop {
        let message = tokio::select! {
            message = flows.message() => message?,
            () = sender.closed() => None,
        };
        let Some(message) = message else {
            return Ok(());
        };
        if let Some(time) = Q::time_of(&message) {
            *next = Timestamp {
                nanos: time.nanos.saturating_add(1),
                ..time
            }
            .normalized();
        }
        if sender.send((node.to_owned(), Ok(message))).await.is_err() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::hubble::observer::GetFlowsRequest;
    use clustermesh_client::ClientConfig;

    use super::*;

    #[test]
    fn the_latest_flows_of_all_nodes_are_kept_in_their_order() {
        let at = |seconds| GetFlowsResponse {
            time: Some(Timestamp { seconds, nanos: 0 }),
            ..GetFlowsResponse::default()
        };
        let mut flows = vec![at(3), at(1), at(4), at(2)];
        keep_wanted(&GetFlowsRequest::default(), &mut flows, 2);
        assert_eq!(flows, [at(3), at(4)]);
        keep_wanted(&GetFlowsRequest::default(), &mut flows, 5);
        assert_eq!(flows.len(), 2);
    }

    #[tokio::test]
    async fn more_nodes_than_can_be_asked_at_once_get_their_turn() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = ClientConfig {
            endpoints: vec![format!("http://{}", listener.local_addr().unwrap())],
            tls: None,
            server_name: None,
        };
        // It closes each connection at once.
        let closing = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let count = NODES_AT_ONCE_MAX + 44;
        let nodes = (0..count).map(|number| (format!("n{number}"), Client::new(&config).unwrap()));
        let latest = latest_of(nodes.collect(), &GetFlowsRequest::default(), 1).await;
        assert_eq!((latest.flows.len(), latest.silent.len()), (0, count));
        closing.abort();
    }

    #[test]
    fn of_the_flows_of_all_nodes_the_latest_or_the_earliest_are_kept() {
        for (first, expected) in [(false, [2, 3]), (true, [1, 2])] {
            let at = |seconds| GetFlowsResponse {
                time: Some(Timestamp { seconds, nanos: 0 }),
                ..GetFlowsResponse::default()
            };
            let mut flows = Vec::from([3, 1, 2].map(at));
            let request = GetFlowsRequest {
                first,
                ..GetFlowsRequest::default()
            };
            keep_wanted(&request, &mut flows, 2);
            assert_eq!(flows, expected.map(at));
        }
    }
}

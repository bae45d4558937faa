use std::path::PathBuf;
use std::sync::Mutex;

use clustermesh_client::{Client, ClientConfig};
use clustermesh_ebpf::abi::{HOOK_FROM_POD, VERDICT_FORWARDED, v4_mapped};
use clustermesh_observer::History;
use clustermesh_process::{Drain, drain};
use tokio::sync::{Semaphore, oneshot};

use super::*;
use crate::fixture::Fixture;
use crate::flows::hubble::HubbleMetrics;

/// Room of the queue in this test.
const QUEUE_MAX: usize = 64;
/// Flows that come while the server is asked.
const FLOWS: u16 = 1_000;

fn record(port: u16) -> FlowRecord {
    FlowRecord {
        time_ns: u64::from(port) + 1,
        source: v4_mapped([10, 1, 0, 4]),
        destination: v4_mapped([10, 2, 0, 4]),
        source_identity: 65_900,
        path_or_reason: 0,
        flags_or_type: 2,
        lost_before: 0,
        length_bytes: 60,
        source_port_be: port.to_be_bytes(),
        destination_port_be: [0, 80],
        protocol: 6,
        hook: HOOK_FROM_POD,
        verdict: VERDICT_FORWARDED,
        policy_direction: 0,
        destination_identity: 131_500,
    }
}

fn recorder(fixture: &Fixture, records: broadcast::Receiver<FlowRecord>, drain: Drain) -> Recorder {
    let observer = Observer {
        config: Arc::clone(&fixture.config),
        node_name: "a/n1".to_owned(),
        socket: PathBuf::new(),
        has_port: false,
        reconciler: Arc::clone(&fixture.reconciler),
        signals: Arc::clone(&fixture.signals),
        inputs: fixture.inputs.clone(),
        policy: Arc::clone(&fixture.policy),
        history: Mutex::new(History::new(FLOWS.into())),
        news: watch::Sender::new(()),
        clients: Arc::new(Semaphore::new(1)),
        relays: Arc::new(Semaphore::new(1)),
        started: Instant::now(),
        drain,
    };
    // Nothing connects to it.
    let nowhere = ClientConfig {
        endpoints: vec!["http://127.0.0.1:1".to_owned()],
        tls: None,
        server_name: None,
    };
    let names = Names {
        outside: Outside::new(HubbleMetrics::register(&mut Default::default())),
        remote_pods: RemotePods::new(Client::new(&nowhere).unwrap()),
    };
    let (_, endpoints) = watch::channel(Arc::default());
    let summary = Summary::new("a");
    let metrics = Counter::default();
    Recorder::new(
        Arc::new(observer),
        records,
        endpoints,
        names,
        summary,
        metrics,
    )
}

#[tokio::test]
async fn flows_that_come_while_the_server_is_asked_are_not_lost() {
    let fixture = Fixture::new("");
    let (_trigger, ending) = drain();
    let (sender, records) = broadcast::channel(QUEUE_MAX);
    let mut recorder = recorder(&fixture, records, ending);
    let (answer, asked) = oneshot::channel();
    let server = async {
        for port in 0..FLOWS {
            sender.send(record(port)).unwrap();
            while sender.len() > QUEUE_MAX / 2 {
                tokio::task::yield_now().await;
            }
        }
        answer.send("known").unwrap();
    };
    let mut waiting = Vec::new();
    let (said, ()) = tokio::join!(recorder.meanwhile(asked, &mut waiting), server);
    assert_eq!(said, Some(Ok("known")));
    assert_eq!(recorder.lost, 0);
    assert_eq!(waiting.len() + recorder.records.len(), usize::from(FLOWS));
    // They have the distance that the kernel saw between them.
    let [first, second] = [&waiting[0], &waiting[1]].map(|seen| seen.time_unix_ns);
    assert_eq!(second - first, 1);
}

#[tokio::test]
async fn an_agent_that_ends_does_not_wait_for_the_server() {
    let fixture = Fixture::new("");
    let (trigger, ending) = drain();
    let (_sender, records) = broadcast::channel(QUEUE_MAX);
    let mut recorder = recorder(&fixture, records, ending);
    drop(trigger);
    let silence = std::future::pending::<()>();
    assert_eq!(recorder.meanwhile(silence, &mut Vec::new()).await, None);
}

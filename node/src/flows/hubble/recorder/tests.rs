use std::path::PathBuf;

use clustermesh_ebpf::abi::{HOOK_FROM_POD, VERDICT_FORWARDED, v4_mapped};
use clustermesh_observer::History;
use clustermesh_process::{Drain, drain};
use tokio::sync::oneshot;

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
    let history = History::new(FLOWS.into());
    let observer = Observer::new(fixture.node.clone(), PathBuf::new(), false, history, drain);
    let metrics = HubbleMetrics::new(&mut Default::default(), "a", &Hubble::default());
    let feature = fixture.features.get::<FlowsFeature>().unwrap();
    Recorder::new(&feature, Arc::new(observer), records, Outside::new(metrics)).unwrap()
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

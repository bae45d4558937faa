//! The batches in which the proxy reports requests to the agent.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_proxy_core::feed::{Batch, Event};

/// Takes the bytes inside the Base64, so that changes reach the fields.
pub(crate) fn unpack(bytes: &[u8]) -> bool {
    let Ok(batch) = serde_json::from_value::<Batch>(STANDARD.encode(bytes).into()) else {
        return false;
    };
    let Some(read) = requests(&batch) else {
        return false;
    };
    let mut packed = read.clone();
    Batch::pack(&mut packed);
    match packed.as_slice() {
        [Event::Requests(again)] => assert_eq!(requests(again), Some(read)),
        _ => assert!(bytes.is_empty(), "requests make one batch"),
    }
    true
}

fn requests(batch: &Batch) -> Option<Vec<Event>> {
    let mut all = Vec::new();
    let read = batch.unpack(&mut |exchange| all.push(Event::Request(Box::new(exchange))));
    read.ok().map(|()| all)
}

fn seed() -> Option<Vec<u8>> {
    let plain = r#"[
        {"Request": {"time_ns": 1, "latency_ns": 300, "source": "10.1.0.4:40000", "source_identity": 7,
            "destination": "[fd00::5]:80", "method": "PURGE", "url": "http://a/", "protocol": "HTTP/2", "status": 403,
            "denied": true, "details": {"trace": {"id": 2, "span": {"id": 3, "parent": 4, "state": "s"}},
            "headers": [["n", "v"]], "routing": {"gateway": "g", "listener": "l", "route": "r", "rule": "0"}}}},
        {"Request": {"time_ns": 2, "latency_ns": 5, "source": "10.1.0.4:40001", "source_identity": 0,
            "destination": "10.1.0.5:80", "method": "GET", "url": "http://b/", "protocol": "HTTP/1.1", "status": 200,
            "denied": false}}]"#;
    let mut events: Vec<Event> = serde_json::from_str(plain).ok()?;
    Batch::pack(&mut events);
    let sent = serde_json::to_value(events).ok()?;
    STANDARD.decode(sent[0]["Requests"].as_str()?).ok()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    Vec::from_iter(seed())
}

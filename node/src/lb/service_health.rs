//! The port at which load balancers and DNS failover ask whether this cluster should get a Service's outside users.
//!
//! It is open only while a Service has `failover.publishHealth`. The answers depend on no server.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::lb::external::SERVICE_HEALTH_PORT;
use clustermesh_node_core::model::{ServiceHealth, Snapshot};
use clustermesh_node_core::records::ServiceName;
use clustermesh_process::permits::Permits;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Listener};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::LbFeature;
use super::external::health_check::{listen, response, talk};
use crate::contract::inputs::Topic;

/// The port may be public, so one address cannot take all connections and make the checks fail.
const CONNECTIONS_MAX: usize = 1_024;
const CONNECTIONS_OF_ONE_MAX: usize = 64;
/// Pause between two passes over all Services.
const REST: Duration = Duration::from_secs(1);

pub(super) async fn run(lb: Arc<LbFeature>, drain: Drain) {
    let step = Step::new(
        Purpose::Listen,
        "cannot open TCP port 4248, so the health checks of `failover.publishHealth` fail",
    );
    let (mut changes, mut server) = (lb.node.inputs.subscribe(&[Topic::Services]), None);
    loop {
        let snapshot = lb.node.reconciler.snapshot();
        let is_wanted = snapshot.is_some_and(|model| model.publishes_health());
        if !is_wanted {
            server = None;
            step.clear();
        } else if server.is_none() {
            let opened = listen(SERVICE_HEALTH_PORT).await;
            step.note(&opened);
            server = opened.ok().map(|socket| {
                let mut tasks = drain.group();
                tasks.spawn("lb-service-health-port", serve(Arc::clone(&lb), socket));
                tasks
            });
        }
        let is_settled = is_wanted == server.is_some();
        let due = async {
            sleep(REST).await;
            if is_settled {
                // `inputs` owns the sender, so the channel stays open.
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            () = drain.draining() => return,
            () = due => {}
        }
    }
}

async fn serve(lb: Arc<LbFeature>, socket: TcpListener) {
    let permits = Permits::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX);
    let listener = Listener::per_address("the Services' health port", socket, permits);
    let respond = move |stream, _| {
        let lb = Arc::clone(&lb);
        talk(stream, move |path| {
            let snapshot = lb.node.reconciler.snapshot();
            answer(snapshot.and_then(|model| health(&model, path)))
        })
    };
    listener.serve_until_dropped(respond).await;
}

fn health(model: &Snapshot, path: &str) -> Option<ServiceHealth> {
    let (namespace, name) = path.strip_prefix('/')?.split_once('/')?;
    model.published_health(&ServiceName {
        namespace: namespace.into(),
        name: name.into(),
    })
}

fn answer(health: Option<ServiceHealth>) -> String {
    let (status, state) = match health {
        Some(ServiceHealth::Serving) => ("200 OK", "serving"),
        Some(ServiceHealth::NoBackend) => ("503 Service Unavailable", "no-backend"),
        Some(ServiceHealth::Evacuated) => ("503 Service Unavailable", "evacuated"),
        None => ("404 Not Found", "unknown"),
    };
    response(status, &json!({"state": state}))
}

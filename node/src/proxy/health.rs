//! Tells the proxy of dead nodes, and of changes of egress gateways.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use clustermesh_proxy_core::feed::{Item, Telemetry};
use clustermesh_proxy_core::health::Health;

use super::ProxyFeature;
use crate::contract::inputs::Topic;
use crate::health::HealthFeature;

/// While nodes are dead, a reading visits all backends. Changes of records may cause such readings for one part in so many of the time.
const READING_SHARE: u32 = 20;

pub(super) async fn run(proxy: Arc<ProxyFeature>) -> anyhow::Result<()> {
    let (inputs, reconciler) = (&proxy.node.inputs, &proxy.node.reconciler);
    let mut dead = proxy
        .node
        .features
        .get::<HealthFeature>()?
        .liveness
        .dead_nodes
        .subscribe();
    let (mut records, mut egress) = (
        inputs.subscribe(&[Topic::Maps, Topic::Services]),
        inputs.subscribe(&[Topic::Egress]),
    );
    let (mut egress_digest, mut published) = (0, None);
    let mut known = HashSet::new();
    loop {
        let begun = Instant::now();
        let found = reconciler
            .read(|snapshot| (snapshot.dead_ranges(), snapshot.spared_backends(&mut known)));
        let rest = tokio::time::sleep(begun.elapsed() * READING_SHARE);
        let (ranges, spared) = found.unwrap_or_default();
        let health = Some(Health {
            dead: ranges,
            spared,
            egress_digest,
        });
        if published != health {
            published.clone_from(&health);
            let carrier = Item::Telemetry(Telemetry {
                health,
                ..Telemetry::default()
            });
            proxy
                .health
                .publish([("paths".to_owned(), carrier.into())].into())
                .await;
        }
        tokio::select! {
            changed = dead.changed() => changed?,
            changed = async { rest.await; records.changed().await } => changed?,
            // Only now do new connections take the new gateways.
            changed = egress.changed() => {
                changed?;
                egress_digest = reconciler.read(|snapshot| snapshot.egress_digest()).unwrap_or(0);
            }
        }
    }
}

//! Tells the proxy of dead nodes, and of changes of egress gateways.

use std::sync::Arc;

use clustermesh_proxy_core::feed::{Item, Telemetry};
use clustermesh_proxy_core::health::Health;

use super::ProxyFeature;
use crate::contract::inputs::Topic;
use crate::health::HealthFeature;

pub(super) async fn run(proxy: Arc<ProxyFeature>) -> anyhow::Result<()> {
    let (inputs, reconciler) = (&proxy.node.inputs, &proxy.node.reconciler);
    let mut dead = proxy
        .node
        .features
        .get::<HealthFeature>()?
        .liveness
        .dead_nodes
        .subscribe();
    let (mut maps, mut egress) = (
        inputs.subscribe(&[Topic::Maps]),
        inputs.subscribe(&[Topic::Egress]),
    );
    let (mut egress_digest, mut published) = (0, None);
    loop {
        let ranges = reconciler.read(|snapshot| snapshot.dead_ranges());
        let health = Some(Health {
            dead: ranges.unwrap_or_default(),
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
            changed = maps.changed() => changed?,
            // Only now do new connections take the new gateways.
            changed = egress.changed() => {
                changed?;
                egress_digest = reconciler.read(|snapshot| snapshot.egress_digest()).unwrap_or(0);
            }
        }
    }
}

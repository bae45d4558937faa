//! Releases packets that were held while this device took over from another.

use std::sync::Arc;

use super::events::{Event, Events};
use super::outbound::Outbound;
use super::packet_order::Handover;
use super::shared::Shared;
use super::turn::Way;

/// Works until the handover is stopped.
pub fn run(handover: &Handover, shared: &Arc<Shared>, events: &Events) {
    let mut outbound = Outbound::new(Arc::clone(shared), events.clone());
    while let Some(peers) = handover.next() {
        outbound.reset();
        let table = shared.table();
        for (peer, way) in &peers {
            peer.open(*way);
            if *way == Way::Inward {
                continue;
            }
            let ready = peer.read(|state| state.sealing().zip(state.endpoint));
            if let (Some((tunnel, to)), Some(sockets)) = (ready, table.sockets.first()) {
                outbound.send_staged(peer, &tunnel, to, sockets);
            } else {
                // The packets go once there is a session.
                events.offer(Event::Wanted(peer.slot));
            }
        }
        // Workers hold the received packets.
        shared.wake_all();
    }
}

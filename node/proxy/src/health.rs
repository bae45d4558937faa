//! Shares the health of backends with the agent. It names dead nodes and changes of egress gateways, and hears of refusals.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use clustermesh_process::feed::Change;
use clustermesh_proxy_core::feed::{Event, HEALTH_KEY, Item};
use clustermesh_proxy_core::health::{Health, Losses};
use tokio::sync::watch;

use crate::telemetry::Events;

#[derive(Default)]
struct Shared {
    losses: Arc<Losses>,
    threads: Vec<watch::Sender<Arc<Losses>>>,
    /// `None` until [`report_to`].
    events: Option<Events>,
}

fn shared() -> MutexGuard<'static, Shared> {
    static SHARED: LazyLock<Mutex<Shared>> = LazyLock::new(Mutex::default);
    SHARED.lock().unwrap_or_else(PoisonError::into_inner)
}

thread_local! {
    /// Every request reads this, so threads do not share it.
    static LOSSES: watch::Receiver<Arc<Losses>> = {
        let mut shared = shared();
        let (sender, receiver) = watch::channel(Arc::clone(&shared.losses));
        shared.threads.push(sender);
        receiver
    };
}

/// Sets the queue for [`report_refusal`].
pub fn report_to(events: Events) {
    shared().events = Some(events);
}

/// Applies a change of the feed.
pub fn apply(change: &Change<Item>) {
    if change.changed.contains(HEALTH_KEY) {
        let health = match change.entries.get(HEALTH_KEY).map(|entry| &entry.value) {
            Some(Item::Telemetry(carrier)) => carrier.health.as_ref(),
            _ => None,
        };
        set(health.unwrap_or(&Health::default()));
    }
}

pub fn set(health: &Health) {
    let mut shared = shared();
    let losses = Arc::new(shared.losses.after(health));
    shared
        .threads
        .retain(|thread| thread.send(Arc::clone(&losses)).is_ok());
    shared.losses = losses;
}

pub fn read<T>(read: impl FnOnce(&Losses) -> T) -> T {
    LOSSES.with(|losses| read(&losses.borrow()))
}

pub fn epoch() -> u64 {
    read(Losses::epoch)
}

/// Returns as soon as the condition holds.
pub async fn until(holds: impl Fn(&Losses) -> bool) {
    let mut losses = LOSSES.with(Clone::clone);
    // The sender stays as long as any receiver.
    let _ = losses.wait_for(|losses| holds(losses)).await.map(drop);
}

/// Returns when the node of this address dies.
pub async fn until_lost(address: IpAddr) {
    let since = epoch();
    until(|losses| losses.is_lost(address, since)).await;
}

/// See [`Event::Refused`].
pub fn report_refusal(backend: SocketAddr, is_verified: bool) {
    let events = shared().events.clone();
    if let Some(events) = events {
        events.send(Event::Refused {
            backend,
            is_verified,
        });
    }
}

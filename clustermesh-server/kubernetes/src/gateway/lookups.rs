//! Looks up the names of the ExternalName Services that gateways may use.

use std::collections::BTreeSet;
use std::time::Duration;

use clustermesh_kubernetes_core::gateway::{Change, State};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

const LOOKUPS_AT_ONCE_MAX: usize = 16;
const LOOK_UP_EVERY: Duration = Duration::from_secs(10);
/// Longest wait for a name. The first plan waits so long too, because without the addresses it would take working backends away.
const LOOKUP_WITHIN: Duration = Duration::from_secs(5);

/// Tells [`follow`] of the names, and forgets the others. The first call also looks them up.
pub async fn request(state: &mut State, wanted: &watch::Sender<BTreeSet<String>>) {
    let (names, is_first) = (state.external_names(), !state.has_looked_up());
    if !is_first && *wanted.borrow() == names {
        return;
    }
    state.retain_addresses(&names);
    if is_first {
        let mut answers = look_up(names.clone());
        let _ = timeout(LOOKUP_WITHIN, async {
            while let Some(change) = answers.next().await {
                change(state);
            }
        })
        .await;
    }
    wanted.send_replace(names);
}

/// Whether the resolver says that the name has no address. The standard library gives only the text of `gai_strerror`, glibc's or musl's.
fn is_absent(error: &std::io::Error) -> bool {
    let text = error.to_string();
    [
        "Name or service not known",
        "No address associated",
        "Name does not resolve",
        "no usable address",
    ]
    .iter()
    .any(|of| text.contains(of))
}

/// A name keeps its addresses while its lookups fail, but not once it is deleted: a cloud gives them to somebody else.
fn look_up(names: BTreeSet<String>) -> stream::BoxStream<'static, Change> {
    let lookups = stream::iter(names).map(|host| async move {
        // With the dot, no search domain leads to a Service that has not consented.
        let found = timeout(
            LOOKUP_WITHIN,
            tokio::net::lookup_host((format!("{host}."), 0)),
        )
        .await;
        let is_deleted = matches!(&found, Ok(Err(error)) if is_absent(error));
        let found = BTreeSet::from_iter(found.into_iter().flatten().flatten().map(|of| of.ip()));
        let change: Change = Box::new(move |state: &mut State| {
            if is_deleted {
                state.set_addresses(host, None);
            } else if !found.is_empty() {
                state.set_addresses(host, Some(Vec::from_iter(found)));
            }
        });
        change
    });
    lookups.buffer_unordered(LOOKUPS_AT_ONCE_MAX).boxed()
}

/// Keeps the addresses in the state current.
pub async fn follow(mut wanted: watch::Receiver<BTreeSet<String>>, changes: mpsc::Sender<Change>) {
    while !matches!(timeout(LOOK_UP_EVERY, wanted.changed()).await, Ok(Err(_))) {
        let names = wanted.borrow_and_update().clone();
        let mut answers = look_up(names);
        while let Some(change) = answers.next().await {
            if changes.send(change).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_kubernetes_core::gateway::Exposure;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_that_does_not_exist_loses_its_addresses() {
        // The resolver refuses an empty label without asking any server.
        let (host, mut state) = (
            "a..invalid",
            State::new("mesh".to_owned(), Exposure::HostNetwork),
        );
        state.set_addresses(host.to_owned(), Some(vec![[192, 0, 2, 1].into()]));
        look_up([host.to_owned()].into()).next().await.unwrap()(&mut state);
        assert_eq!(state.addresses_of_name(host), None);
    }
}

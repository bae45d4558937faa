//! Accepts a peer's configuration, and compares it with the one under which the stored copy was made.

use std::collections::BTreeSet;

use bytes::Bytes;
use clustermesh_api::records::ClusterConfig;
use clustermesh_api::stand_in::Aliases;
use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::peering::aliases::Need;
use clustermesh_decisions::peering::{Overlap, Peer, accept_config, aliases, members, pins, relay};
use clustermesh_decisions::{Draft, Reader};
use tonic::Status;
use tracing::warn;

use super::error::LinkError;
use super::status::config_key;
use super::{Shared, delete_copy};
use crate::mesh::reader::{LiveReader, StateReader};

/// The part of a peer's configuration that concerns this cluster. It stays the same while other clusters join the peer.
pub(super) fn narrowed(shared: &Shared, config: Bytes) -> Bytes {
    ClusterConfig::decode(&config).map_or(config, |mut config| {
        config.narrow_to(&shared.settings.name);
        config.encode()
    })
}

/// Judges the configuration, reserves the peer's id, and allocates the addresses that its nodes need.
pub(super) async fn accept(
    shared: &Shared,
    name: &str,
    config: Option<&[u8]>,
    needs: BTreeSet<Need>,
) -> Result<Peer, LinkError> {
    let chosen = choose(shared, name, config, needs).await?;
    let terms = shared.terms();
    if chosen.is_none() && members::needs_aliases(&LiveReader(&shared.store), &terms.settings, name)
    {
        return Err(LinkError::Protocol(format!(
            "member {name} does not have this cluster as a peer yet; if that lasts, compare `clustermesh mesh members` in both"
        )));
    }
    let relayed = relay::entry(&LiveReader(&shared.store), &terms.settings, name);
    let mut ids = shared.ids.lock();
    let peer = accept_config(
        &terms.settings,
        name,
        config,
        &ids,
        chosen.as_ref(),
        relayed,
    )?;
    ids.retain(|id, holder| holder != name || *id == peer.cluster_id);
    ids.insert(peer.cluster_id, name.to_owned());
    Ok(peer)
}

async fn choose(
    shared: &Shared,
    name: &str,
    config: Option<&[u8]>,
    needs: BTreeSet<Need>,
) -> Result<Option<Aliases>, LinkError> {
    let terms = shared.terms();
    let config = config.filter(|_| terms.settings.overlapping_peers.contains(name));
    let Some(theirs) = config.and_then(|value| ClusterConfig::decode(value).ok()) else {
        return Ok(None);
    };
    let (name, ids) = (name.to_owned(), shared.ids.lock().clone());
    let done = shared.planner.commit(move |reader: &dyn Reader, _| {
        let mut draft = Draft::new(reader);
        let settings = members::keeping_real(reader, &terms.settings, &name);
        let result = aliases::choose(&mut draft, &settings, &name, &theirs, &ids, &needs);
        Ok::<_, !>(Plan {
            txn: draft.into_txn(),
            result,
        })
    });
    Ok(done.await.map_err(Status::from)?.result?)
}

/// Gives up the id, the addresses and the pins that a former peer had here.
pub(super) async fn retire_aliases(shared: &Shared, name: &str) -> Result<(), Status> {
    let (cluster, name) = (shared.settings.name.clone(), name.to_owned());
    let done = shared.planner.commit(move |reader: &dyn Reader, _| {
        let mut draft = Draft::new(reader);
        aliases::retire(&mut draft, &cluster, &name);
        if reader.get(pins::key(&name).as_bytes()).is_some() {
            draft.delete(pins::key(&name));
        }
        Ok::<_, !>(Plan {
            txn: draft.into_txn(),
            result: (),
        })
    });
    done.await.map(drop).map_err(Status::from)
}

/// Deletes the copy of a peer that has another id now, or whose pods get other addresses by `allow_overlap`.
/// Returns true if the copy stays, but its records must be rewritten in another way.
pub(super) async fn retire_copy(shared: &Shared, peer: &Peer) -> Result<bool, LinkError> {
    let stored = shared
        .store
        .read(|state| StateReader(state).get(&config_key(&peer.cluster)));
    let Some(stored) = stored.and_then(|kv| ClusterConfig::decode(&kv.value).ok()) else {
        return Ok(false);
    };
    let has_stand_ins = peer.overlap == Overlap::Allowed;
    // Releases before 0.2.0 mapped every such copy, and stored neither addressing nor rewriting.
    let is_fixed = stored.has_stand_ins() && stored.addressing().is_none();
    let mut rewritings = stored.rewritten().into_iter().chain(&peer.rewriting);
    let maps_pods = is_fixed || rewritings.any(|how| !how.pods.0.is_empty());
    if stored.id == peer.cluster_id && (stored.has_stand_ins() == has_stand_ins || !maps_pods) {
        return Ok(stored.rewritten() != peer.rewriting.as_ref());
    }
    warn!(
        peer = peer.cluster,
        from = stored.id,
        to = peer.cluster_id,
        has_stand_ins,
        "the peer's cluster id or `allow_overlap` changed, its copy begins anew"
    );
    delete_copy(shared, &peer.cluster).await?;
    shared
        .ids
        .lock()
        .insert(peer.cluster_id, peer.cluster.clone());
    Ok(false)
}

//! Decides which key of another node goes into which WireGuard device of this node.
//!
//! A node has one key, or two during a [rotation](super::rotation), each in a device of its own. A device can give a
//! node's addresses to one key only, and a handshake needs both ends to choose the same pair. So both compute the pairs
//! from the epochs in their two records. Any two nodes have at least one pair.
//!
//! | this node | the other | pairs | why |
//! |---|---|---|---|
//! | 1, 2 | 1, 2 | 1–1, 2–2 | equal epochs always pair |
//! | 1, 2 | 7 | 2–7 | this node can retire key 1 without breaking the pair |
//! | 2, 8 | 7 | 2–7 | the pair stays when either node begins a rotation |
//! | 2, 8 | 7, 8 | 2–7, 8–8 | the old pair stays until the new one works |
//! | 1, 2 | 1, 8 | 1–1, 2–8 | rival rotations: the second pair stays when the other node retires key 1 |

use std::cmp::Ordering;

use super::rotation::EPOCH_ANY;
use crate::WireguardPeer;

/// Returns the epoch of the other node's key that pairs with this node's key of `epoch`. Both lists are ascending.
#[must_use]
pub fn partner(epoch: u32, own: &[u32], other: &[u32]) -> Option<u32> {
    if other.contains(&epoch) {
        return Some(epoch);
    }
    let (own_oldest, own_newest) = (*own.first()?, *own.last()?);
    let (other_oldest, other_newest) = (*other.first()?, *other.last()?);
    let are_rivals = own_oldest == other_oldest && own_newest.min(other_newest) > own_oldest;
    let (ours, theirs) = match own_newest.cmp(&other_newest) {
        _ if are_rivals => (own_newest, other_newest),
        Ordering::Less if other_newest != EPOCH_ANY => (own_newest, other_oldest),
        Ordering::Greater => (own_oldest, other_newest),
        _ => (own_oldest, other_oldest),
    };
    (epoch == ours && !own.contains(&theirs)).then_some(theirs)
}

/// Returns the peers for the device whose key has `epoch`. `peers` are sorted by node, then by epoch.
pub fn peers_of_device<'a>(
    epoch: u32,
    own: &'a [u32],
    peers: &'a [WireguardPeer],
) -> impl Iterator<Item = &'a WireguardPeer> {
    let nodes = peers.chunk_by(|one, next| one.node_index == next.node_index);
    nodes.filter_map(move |keys| {
        let other = [keys.first()?.key.epoch, keys.last()?.key.epoch];
        let partner = partner(epoch, own, &other)?;
        keys.iter().find(|peer| peer.key.epoch == partner)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(own: &[u32], other: &[u32]) -> Vec<(u32, u32)> {
        let paired = |epoch: &u32| Some((*epoch, partner(*epoch, own, other)?));
        own.iter().filter_map(paired).collect()
    }

    /// Only the order of the epochs matters, so four numbers give every case.
    #[test]
    fn any_two_nodes_agree_on_at_least_one_pair() {
        let single = (0..4).map(|epoch| vec![epoch]);
        let double = (0..4).flat_map(|new| (0..new).map(move |old| vec![old, new]));
        let all: Vec<Vec<u32>> = single.chain(double).collect();
        for own in &all {
            for other in &all {
                let found = pairs(own, other);
                let mirrored = pairs(other, own).into_iter();
                let mirrored: Vec<_> = mirrored.map(|(theirs, ours)| (ours, theirs)).collect();
                assert!(!found.is_empty(), "{own:?} {other:?}");
                assert_eq!(found, mirrored, "{own:?} {other:?}");
                for epoch in own.iter().filter(|epoch| other.contains(epoch)) {
                    assert!(found.contains(&(*epoch, *epoch)), "{own:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn a_node_without_epochs_pairs_with_the_present_key() {
        assert_eq!(pairs(&[3, 4], &[EPOCH_ANY]), [(3, EPOCH_ANY)]);
    }
}

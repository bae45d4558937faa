//! Chooses a node's part of a backend list that is too long, so that all nodes together use all backends.

use clustermesh_ebpf_abi::BackendValue;

use crate::hashes::weight;
use crate::kernel::tables::ip;

/// Keeps `most` backends, in their order. By rendezvous hashing, one backend's change replaces at most one other.
pub(crate) fn keep_subset(list: &mut Vec<BackendValue>, most: usize, node: &str) {
    let rank = |backend: &BackendValue| weight(node, ip(&backend.address));
    if list.len() > most {
        let mut ranks = Vec::from_iter(list.iter().map(rank));
        let last = *ranks.select_nth_unstable(most.saturating_sub(1)).1;
        list.retain(|backend| rank(backend) <= last);
        list.truncate(most);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn all_backends_get_about_the_same_number_of_nodes() {
        let backend = |number: u128| BackendValue {
            frontend_tag: 0,
            address: number.to_be_bytes(),
            port_be: [0, 80],
            cluster_id: 1,
        };
        let mut users = BTreeMap::new();
        for node in 0..400 {
            let mut list = Vec::from_iter((0..100).map(backend));
            keep_subset(&mut list, 25, &format!("n{node}"));
            assert!(list.len() == 25 && list.is_sorted());
            for kept in list {
                *users.entry(kept).or_insert(0) += 1;
            }
        }
        assert!(
            users.len() == 100 && users.values().all(|count| (60..140).contains(count)),
            "{users:?}"
        );
    }
}

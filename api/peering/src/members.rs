//! The pod addresses of a peer that the roster connects. They are mapped, unless this cluster has accepted the real ones.
//!
//! The peer's own word cannot change that. But addresses that are real already stay so, when the roster takes over from `[[peers]]`.

use std::borrow::Cow;

use clustermesh_keyspace::reader::Reader;
use ipnetwork::IpNetwork;

use super::aliases;
use super::relay::config_of;
use crate::settings::{ClusterSettings, Tie};

fn is_of_roster(settings: &ClusterSettings, peer: &str) -> bool {
    matches!(settings.tie(peer), Some(Tie::Group | Tie::Linked))
}

/// Whether nothing may be copied from the peer without a [choice](aliases::choose) of its addresses.
#[must_use]
pub fn needs_aliases(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> bool {
    is_of_roster(settings, peer) && config_of(reader, peer).is_none_or(|copy| copy.has_stand_ins())
}

/// The settings for that choice. They accept the peer's ranges that are real now, unless the operator has named others.
#[must_use]
pub fn keeping_real<'a>(
    reader: &dyn Reader,
    settings: &'a ClusterSettings,
    peer: &str,
) -> Cow<'a, ClusterSettings> {
    let (mut settings, agreed) = (Cow::Borrowed(settings), settings.peer_ranges.get(peer));
    if !is_of_roster(&settings, peer) || agreed.is_some_and(|all| all.accepted_pod_cidrs.is_some())
    {
        return settings;
    }
    let real: Vec<IpNetwork> = match aliases::stored(reader, &settings, peer) {
        Some(chosen) => {
            let kept = chosen
                .ranges
                .0
                .into_iter()
                .filter(|(real, here)| real == here);
            kept.map(|(real, _)| real.into()).collect()
        }
        None => {
            let copy = config_of(reader, peer).filter(|copy| !copy.has_stand_ins());
            let facts = copy.and_then(|copy| copy.addressing().cloned());
            facts.map_or_else(Vec::new, |facts| {
                [facts.pod_cidrs, facts.pod_networks].concat()
            })
        }
    };
    if !real.is_empty() {
        let all = &mut settings.to_mut().peer_ranges;
        all.entry(peer.to_owned()).or_default().accepted_pod_cidrs = Some(real);
    }
    settings
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::{Addressing, ClusterConfig};

    use super::*;
    use crate::relay::config_key;
    use crate::settings::example;
    use clustermesh_keyspace::reader::MapReader;

    #[test]
    fn only_addresses_that_are_real_already_stay_so() {
        let (mut store, mut settings) = (MapReader::new(), example());
        let judge = |store: &MapReader, settings: &ClusterSettings| {
            let agreed = keeping_real(store, settings, "c2")
                .peer_ranges
                .get("c2")
                .cloned();
            let accepted = agreed.and_then(|agreed| agreed.accepted_pod_cidrs);
            (needs_aliases(store, settings, "c2"), accepted)
        };
        assert_eq!(judge(&store, &settings), (false, None));
        settings.ties.insert("c2".to_owned(), Tie::Group);
        assert_eq!(judge(&store, &settings), (true, None));

        let pods = vec!["10.2.0.0/16".parse().unwrap()];
        let mut copy = ClusterConfig::default();
        copy.set_addressing(Some(Addressing {
            pod_cidrs: pods.clone(),
            ..Addressing::default()
        }));
        for (is_mapped, expected) in [(true, None), (false, Some(pods))] {
            copy.set_stand_ins(is_mapped);
            store.put(config_key("c2"), copy.encode());
            assert_eq!(judge(&store, &settings), (is_mapped, expected));
        }
        let agreed = settings.peer_ranges.entry("c2".to_owned()).or_default();
        agreed.accepted_pod_cidrs = Some(Vec::new());
        assert_eq!(judge(&store, &settings), (false, Some(Vec::new())));
    }
}

//! The versions of agents: objects for which some are too old, and peers that run too old ones.
//!
//! An agent skips the fields that it does not know, so it could let pass what a new kind of rule denies.

use std::collections::BTreeMap;

use clustermesh_api::keys::Kind;
use clustermesh_api::manifest::Manifest;
use clustermesh_api::records::Node;
use clustermesh_api::{Record, RecordKey};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::PEER_OUTDATED;
use clustermesh_conditions::mesh::some_of;
use clustermesh_rpc::v1::PeerStatus;

use crate::keys;
use crate::manifests::{ApplyError, object_name};
use crate::reader::Reader;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// A kind, or a part of a kind, that agents enforce only from some release on.
#[derive(Clone, Copy, Debug)]
pub struct Requirement {
    /// Its name in the refusal.
    pub feature: &'static str,
    /// The first release whose agents enforce it.
    pub version: &'static str,
    /// Whether an object has it.
    pub is_in: fn(&Manifest) -> bool,
}

/// An entry goes once the server refuses the sessions of all agents before its version.
pub const REQUIREMENTS: &[Requirement] = &[];

/// Refuses the objects for which a connected agent is too old. A stored object may keep what it has, so that it can be mended.
/// `numbers` parses a version.
///
/// # Errors
/// One for each such object and requirement.
pub fn check_agents<'a>(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    requirements: &[Requirement],
    manifests: impl Iterator<Item = &'a Manifest>,
    numbers: fn(&str) -> Vec<u64>,
) -> Result<(), Vec<ApplyError>> {
    let (mut errors, mut nodes) = (Vec::new(), None);
    for manifest in manifests {
        for needed in requirements.iter().filter(|of| (of.is_in)(manifest)) {
            if stored(reader, &manifest.key()).is_some_and(|before| (needed.is_in)(&before)) {
                continue;
            }
            let nodes = nodes
                .get_or_insert_with(|| versions(reader, &Kind::Nodes.state_prefix(&settings.name)));
            let older = nodes.iter().filter(|(node, version)| {
                numbers(version) < numbers(needed.version) && is_connected(reader, node)
            });
            let older = Vec::from_iter(older.map(|(node, _)| node.as_str()));
            if !older.is_empty() {
                let name = &manifest.metadata().name;
                errors.push(ApplyError::OldAgents {
                    object: object_name(manifest.kind(), manifest.namespace(), name),
                    feature: needed.feature,
                    version: needed.version,
                    nodes: some_of(older.into_iter()),
                });
            }
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

fn stored(reader: &dyn Reader, key: &RecordKey) -> Option<Manifest> {
    let kv = reader.get(&keys::bytes(key))?;
    match Record::decode_pair(&kv.key, &kv.value) {
        Ok((_, Record::Manifest(stored))) => Some(stored.into_manifest()),
        _ => None,
    }
}

/// Name and agent's version of the nodes below `prefix`. Those of other products have no version, and are left out.
fn versions(reader: &dyn Reader, prefix: &str) -> Vec<(String, String)> {
    let records = reader.list(prefix.as_bytes());
    let nodes = records.iter().filter_map(|kv| Node::decode(&kv.value).ok());
    nodes
        .filter_map(|node| Some((node.name, node.extension?.agent_version)))
        .collect()
}

/// Finds the peers that have nodes with too old agents. Peers tell no version of their own.
#[derive(Debug, Default)]
pub struct OutdatedPeers {
    turn: usize,
    /// By peer: its revision at the last look, and the result.
    seen: BTreeMap<String, (i64, Option<Condition>)>,
}

impl OutdatedPeers {
    /// Reads the nodes of at most one peer, because a large mesh has too many for each pass.
    pub fn conditions(
        &mut self,
        reader: &dyn Reader,
        peers: &[PeerStatus],
        is_too_old: fn(&str) -> bool,
    ) -> Vec<Condition> {
        self.seen
            .retain(|name, _| peers.iter().any(|peer| peer.cluster == *name));
        self.turn = (self.turn + 1) % peers.len().max(1);
        if let Some(peer) = peers.get(self.turn)
            && self.seen.get(&peer.cluster).map(|seen| seen.0) != Some(peer.revision)
        {
            let mut nodes = versions(reader, &Kind::Nodes.cache_prefix(&peer.cluster));
            nodes.retain(|(_, version)| is_too_old(version));
            let found = nodes.first().map(|(_, version)| {
                let names = some_of(nodes.iter().map(|(node, _)| node.as_str()));
                let cause = format!("the agents of {names} run a release as old as {version}");
                PEER_OUTDATED.raise(format!("peer {}", peer.cluster), cause)
            });
            self.seen
                .insert(peer.cluster.clone(), (peer.revision, found));
        }
        let found = self.seen.values();
        found.filter_map(|(_, found)| found.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clustermesh_rpc::v1::Hello;

    use super::*;
    use crate::claims::plan_hello_from;
    use crate::test_support::{Lab, commit, hello, service, with};

    const PODS_ONLY: Requirement = Requirement {
        feature: "podsOnly",
        version: "0.10.0",
        is_in: |manifest| matches!(manifest, Manifest::Service(of) if of.spec.pods_only),
    };

    fn numbers(version: &str) -> Vec<u64> {
        version.split('.').map(|of| of.parse().unwrap()).collect()
    }

    fn join(lab: &mut Lab, node: &str, address: &str, version: &str) {
        let hello = Hello {
            agent_version: version.to_owned(),
            ..hello(node, address)
        };
        let plan = plan_hello_from(&lab.reader, &lab.settings, &hello, address.parse().ok());
        commit(&mut lab.reader, plan.unwrap());
    }

    #[test]
    fn an_object_waits_for_the_connected_agents_that_are_too_old_for_it() {
        let check = |lab: &Lab, json: &Bytes| {
            let manifests = [Manifest::from_json(json).unwrap()];
            let (reader, settings) = (&lab.reader, &lab.settings);
            check_agents(reader, settings, &[PODS_ONLY], manifests.iter(), numbers)
                .map_err(|errors| errors[0].to_string())
        };
        let mut lab = Lab::new();
        let plain = service("cart", &[("app", "cart")], &[]);
        let for_pods = with(&plain, "/spec/podsOnly", true.into());
        join(&mut lab, "w1", "192.0.2.1", "0.9.0");
        join(&mut lab, "w2", "192.0.2.2", "0.10.0");
        lab.connect("w2");
        assert_eq!(check(&lab, &for_pods), Ok(()), "w1 is not connected");

        lab.connect("w1");
        assert_eq!(check(&lab, &plain), Ok(()));
        lab.apply(std::slice::from_ref(&plain));
        let refusal = check(&lab, &for_pods).unwrap_err();
        let expected = "cart: podsOnly needs agents of 0.10.0 or later, and those of w1 would";
        assert!(refusal.contains(expected), "{refusal}");

        lab.apply(std::slice::from_ref(&for_pods));
        assert_eq!(check(&lab, &for_pods), Ok(()), "it is stored already");
    }

    #[test]
    fn a_peer_is_outdated_until_its_last_old_agent_is_upgraded() {
        let (mut lab, mut outdated) = (Lab::new(), OutdatedPeers::default());
        let mut peers = ["c2", "c3"].map(|name| PeerStatus {
            cluster: name.to_owned(),
            ..PeerStatus::default()
        });
        join(&mut lab, "w1", "192.0.2.1", "0.2.0");
        let own = lab.reader.get(&keys::node(&lab.settings.name, "w1"));
        let record = String::from_utf8(own.unwrap().value.to_vec()).unwrap();
        for (version, expected) in [("0.2.0", &["peer c2"][..]), ("0.3.0", &[][..])] {
            let copy = record.replace("\"0.2.0\"", &format!("\"{version}\""));
            lab.reader.put(Kind::Nodes.cache_prefix("c2") + "w1", copy);
            peers[0].revision += 1;
            let mut pass = || outdated.conditions(&lab.reader, &peers, |of| of == "0.2.0");
            pass();
            let objects = Vec::from_iter(pass().into_iter().map(|found| found.object));
            assert_eq!(objects, expected);
        }
    }
}

//! Carries the policies that a new store may lack over a restart. The record cache has only those that the store has.

use std::collections::BTreeMap;
use std::sync::Arc;

use clustermesh_api::keys::RecordKey;
use clustermesh_api::manifest::{
    CidrGroupManifest, CiliumRule, ClusterNetworkPolicySpec, NetworkPolicySpec,
};
use clustermesh_node_core::Observation;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::policy::{PolicyName, PolicyRecords, Subject};
use clustermesh_rpc::v1::agent_watch_response::Message;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::record_cache;
use crate::base::state::{RETAINED_FILE, StateError, StateFiles};
use crate::contract::node::Node;

/// Releases up to 0.3.0 kept these copies of records. The policies and identities there include the retained ones.
pub(super) const OLD_FILES: [&str; 5] = [
    "policies.json",
    "cilium-policies.json",
    "tier-policies.json",
    "identities.json",
    "workloads.json",
];

/// The contents of the file. It is empty unless a store has lost records.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    policies: Vec<Policy<NetworkPolicySpec>>,
    cilium: Vec<Policy<Vec<CiliumRule>>>,
    tiers: Vec<Policy<ClusterNetworkPolicySpec>>,
    identities: Vec<Identity>,
    groups: BTreeMap<Box<str>, CidrGroupManifest>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Policy<S> {
    /// Empty if the policy applies to all.
    #[serde(default)]
    namespace: String,
    name: String,
    #[serde(alias = "rules")]
    spec: S,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Identity {
    identity: u32,
    subject: Subject,
}

fn to_list<S: ToOwned + ?Sized>(all: &BTreeMap<PolicyName, Arc<S>>) -> Vec<Policy<S::Owned>> {
    let entry = |(name, spec): (&PolicyName, &Arc<S>)| Policy {
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        spec: S::to_owned(spec),
    };
    all.iter().map(entry).collect()
}

fn from_list<S, T: From<S>>(all: Vec<Policy<S>>) -> impl Iterator<Item = (PolicyName, T)> {
    all.into_iter().map(|of| {
        let (namespace, name) = (of.namespace.into(), of.name.into());
        (PolicyName { namespace, name }, of.spec.into())
    })
}

impl Stored {
    fn of(records: &PolicyRecords) -> Self {
        let identities = records.subjects.iter().map(|(identity, subject)| Identity {
            identity: *identity,
            subject: subject.clone(),
        });
        Self {
            policies: to_list(&records.policies),
            cilium: to_list(&records.cilium),
            tiers: to_list(&records.tiers),
            identities: identities.collect(),
            groups: BTreeMap::clone(&records.groups),
        }
    }

    fn add_to(self, records: &mut PolicyRecords) {
        records.policies.extend(from_list(self.policies));
        records.cilium.extend(from_list(self.cilium));
        records.tiers.extend(from_list(self.tiers));
        let identities = self.identities.into_iter();
        records
            .subjects
            .extend(identities.map(|of| (of.identity, of.subject)));
        Arc::make_mut(&mut records.groups).extend(self.groups);
    }

    /// Reads the file, and moves the contents of the [`OLD_FILES`] into it.
    fn read(files: &StateFiles) -> Result<Self, StateError> {
        let mut stored: Self = files.read_rules(RETAINED_FILE)?;
        let paths = OLD_FILES.map(|name| files.dir().join(name));
        if !paths.iter().any(|path| path.exists()) {
            return Ok(stored);
        }
        // Later entries win. After a rollback, the old files are the newer ones.
        let [policies, cilium, tiers, identities, _] = OLD_FILES;
        stored.policies.append(&mut files.read_rules(policies)?);
        stored.cilium.append(&mut files.read_rules(cilium)?);
        stored.tiers.append(&mut files.read_rules(tiers)?);
        stored.identities.append(&mut files.read_rules(identities)?);
        let migrate = || -> anyhow::Result<()> {
            files.write(RETAINED_FILE, &stored)?;
            Ok(paths
                .iter()
                .try_for_each(|of| record_cache::remove_file(of))?)
        };
        if let Err(error) = migrate() {
            warn!(%error, "cannot migrate the state files of an earlier release; the next start retries");
        }
        Ok(stored)
    }
}

pub(super) struct RetainedFile {
    node: Node,
    /// The contents of the file. It is locked from a snapshot to its write, so that no older one replaces a newer one.
    stored: Mutex<Stored>,
}

impl RetainedFile {
    pub(super) fn open(node: Node) -> Result<Self, StateError> {
        let stored = Mutex::new(Stored::read(&node.files)?);
        Ok(Self { node, stored })
    }

    /// Returns the policies and labels of the last run. Those of an outdated cache are better than none.
    pub(super) fn earlier(&self, decoder: &Decoder) -> Observation {
        let Node { config, files, .. } = &self.node;
        let mut records = PolicyRecords {
            is_enforced_for_node: config.policies_for_node,
            is_enforced_to_node: config.egress_policies_for_node,
            ..PolicyRecords::default()
        };
        for message in record_cache::listing(files.dir()).into_iter().flatten() {
            let Message::Listing(listing) = message else {
                continue;
            };
            // Most records are addresses and backends, and decoding them would delay the start.
            for kv in listing.kvs {
                if let Ok(RecordKey::Manifest { .. } | RecordKey::Identity { .. }) =
                    RecordKey::parse(&kv.key)
                    && let Ok(change) = decoder.decode(&kv.key, Some(&kv.value))
                {
                    change.add_to(&mut records);
                }
            }
        }
        self.stored.lock().clone().add_to(&mut records);
        let own = self
            .node
            .pods
            .borrow()
            .iter()
            .map(|pod| pod.identity)
            .collect();
        Observation::EarlierPolicies(Box::new(records), own)
    }

    /// Brings the file in step with the model, and waits for all state files.
    pub(super) fn store_and_flush(&self) {
        let mut stored = self.stored.lock();
        let snapshot = self.node.reconciler.snapshot();
        let next = snapshot.and_then(|now| Some(Stored::of(&now.policies_for_next_run()?)));
        if let Some(next) = next.filter(|next| *next != *stored) {
            self.node.files.write_behind(RETAINED_FILE, next.clone());
            *stored = next;
        }
        drop(stored);
        self.node.files.flush();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use clustermesh_api::IdentitySplit;

    use super::*;
    use crate::fixture::Fixture;

    const TIER: &str = r#"[{"name": "all", "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}}}]"#;

    /// Starts another run, and returns what it knows of the last one.
    fn next_run(fixture: &Fixture) -> (RetainedFile, PolicyRecords) {
        let file = RetainedFile::open(fixture.node.clone()).unwrap();
        let decoder = Decoder::new("a".into(), IdentitySplit::Clusters255);
        let Observation::EarlierPolicies(records, _) = file.earlier(&decoder) else {
            panic!("another observation");
        };
        (file, *records)
    }

    fn counts(of: &PolicyRecords) -> [usize; 3] {
        [of.policies.len(), of.cilium.len(), of.tiers.len()]
    }

    fn unpack(version: &str, to: &Path) {
        let older = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integration/older");
        let mut tar = Command::new("tar");
        tar.args(["--strip-components=3", "-xzf"]);
        tar.arg(older.join(version).join("data.tar.gz"));
        assert!(
            tar.arg("-C")
                .arg(to)
                .arg("a/n1/state")
                .status()
                .unwrap()
                .success()
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_policies_of_each_release_outlast_the_removal_of_their_files() {
        for version in ["0.1.1", "0.1.2", "0.2.0", "0.3.0"] {
            let fixture = Fixture::new("");
            let dir = fixture.files.dir();
            unpack(version, dir);
            record_cache::uninstall(dir, dir).unwrap();
            std::fs::write(dir.join("tier-policies.json"), TIER).unwrap();
            for _ in 0..2 {
                let (_, records) = next_run(&fixture);
                assert_eq!(counts(&records), [1, 1, 1], "{version}");
                assert_eq!(records.subjects.len(), 1, "{version}");
                assert!(OLD_FILES.iter().all(|name| !dir.join(name).exists()));
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_file_has_the_policies_only_while_the_store_may_lack_them() {
        let fixture = Fixture::new("");
        let dir = fixture.files.dir();
        unpack("0.3.0", dir);
        OLD_FILES
            .iter()
            .for_each(|name| record_cache::remove_file(&dir.join(name)).unwrap());
        let (file, cached) = next_run(&fixture);
        assert_eq!(counts(&cached), [1, 1, 0]);
        record_cache::uninstall(dir, dir).unwrap();

        let observe = |all| {
            fixture.reconciler.observe_all(all);
            file.store_and_flush();
            counts(&next_run(&fixture).1)
        };
        let earlier = Observation::EarlierPolicies(Box::new(cached), Default::default());
        assert_eq!(
            observe(vec![Observation::ListingBegins, earlier]),
            [0, 0, 0]
        );
        assert_eq!(observe(vec![Observation::NewStore(0)]), [1, 1, 0]);
        assert_eq!(observe(vec![Observation::ListingEnds]), [1, 1, 0]);
        let end = Observation::Time(clustermesh_node_core::ABSENCE_GRACE_MS);
        assert_eq!(observe(vec![end]), [0, 0, 0]);
    }
}

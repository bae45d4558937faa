//! Policies that an earlier run has stored. They hold until the records are there.

use std::collections::{BTreeMap, HashMap};

use clustermesh_ebpf::abi::{POLICED_EGRESS, POLICED_INGRESS, PolicedValue};
use clustermesh_node_core::kernel::plan::Entries;
use clustermesh_node_core::policy::{PolicyRecords, PolicyStep, Subject};
use tracing::{info, warn};

use super::PolicyFeature;
use crate::contract::node::Node;
use crate::kernel::host::HOST_DEVICE;

impl PolicyFeature {
    /// Returns the policies and labels of the last run, which a new store may lack.
    pub(super) fn earlier_records(&self) -> PolicyRecords {
        let identities = self.node.files.identities().unwrap_or_else(|error| {
            warn!(%error, "cannot read the identities of the last run; using only those of the server");
            Vec::new()
        });
        let mut earlier = self.lock().stored.clone();
        earlier
            .subjects
            .extend(identities.into_iter().map(|of| (of.identity, of.subject)));
        earlier
    }

    /// Lets pods of an earlier run ask for the same names as before. The kernel's maps still have their other rules.
    /// After a removal, these maps are new: then the pods that policies select get and send nothing yet.
    pub(super) fn hold_to_earlier(&self) -> anyhow::Result<()> {
        let Node { maps, files, .. } = &self.node;
        if self.is_audit() {
            return Ok(());
        }
        let workloads = files.workloads()?;
        let by_name: HashMap<(&str, &str), &BTreeMap<String, String>> = workloads
            .iter()
            .map(|held| ((held.namespace.as_str(), held.name.as_str()), &held.labels))
            .collect();
        // These have all labels, also those of the cluster and the service account.
        let identities = files.identities().unwrap_or_default();
        let known: HashMap<u32, &Subject> = identities
            .iter()
            .map(|held| (held.identity, &held.subject))
            .collect();
        let pods = self.node.pods.borrow().clone();
        let mut inner = self.lock();
        // A machine that is itself a workload must reach its server first.
        for pod in pods.iter().filter(|pod| pod.host_interface != HOST_DEVICE) {
            let name = (pod.namespace.as_str(), pod.name.as_str());
            let by_labels = || {
                let labels = by_name.get(&name)?;
                Some(Subject::new(&pod.namespace, (*labels).clone()))
            };
            let subject = known.get(&pod.identity).copied().cloned();
            if let Some(subject) = subject.or_else(by_labels) {
                inner.stored.subjects.insert(pod.identity, subject);
            }
        }
        let stored = &inner.stored;
        self.note_dns_rules(stored);
        let own = stored.subjects.keys().copied();
        self.allow_names(stored, &PolicyRecords::default());
        self.names.update(stored, own);
        if !maps.endpoints.is_empty()? {
            return Ok(());
        }
        // Maps of policies may outlive the one of pods. Their flags also say which kinds of entries there are.
        let held = &inner.tables.policed;
        let missing = stored.subjects.iter();
        let missing = missing.filter(|(identity, _)| !held.contains_key(*identity));
        let selected = missing.filter_map(|(identity, subject)| {
            let flags = stored.policed(subject) | subject.mtls_flags();
            (flags != 0).then_some((*identity, PolicedValue { flags }))
        });
        let mut selected: BTreeMap<u32, PolicedValue> = selected.collect();
        if files.has_damage() {
            let all = pods.iter().filter(|pod| pod.host_interface != HOST_DEVICE);
            for pod in all.filter(|pod| !held.contains_key(&pod.identity)) {
                let value = selected
                    .entry(pod.identity)
                    .or_insert(PolicedValue { flags: 0 });
                value.flags |= POLICED_INGRESS | POLICED_EGRESS;
            }
        }
        if !selected.is_empty() {
            // Programs of an earlier layout go on with their own maps.
            info!(
                "the eBPF maps are new; by these, pods that network policies select get and send nothing until the records \
                 are there"
            );
            let selected = Entries::Upsert(Vec::from_iter(selected));
            self.take(&mut inner, &PolicyStep::Policed(selected))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use clustermesh_api::manifest::CiliumRule;
    use clustermesh_ebpf::abi::{EndpointValue, POLICED_DENIES};
    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::kernel::tables::address;
    use clustermesh_node_core::policy::{CiliumRules, PolicyName};
    use tokio::sync::watch;

    use super::*;
    use crate::base::config::PolicyMode;
    use crate::base::state::{StoredEndpoint, StoredWorkload};
    use crate::fixture::{Fixture, stored_pod};
    use crate::policy::state::{CILIUM_POLICIES_FILE, StoredCiliumPolicy};

    const RULE: &str = r#"{"endpointSelector":{"matchLabels":{"app":"db"}},"egress":[{"toPorts":[
        {"ports":[{"port":"53"}],"rules":{"dns":[{"matchName":"api.example.org"}]}}]}]}"#;
    const DB: u32 = 65_537;

    fn pod(ip: IpAddr) -> StoredEndpoint {
        StoredEndpoint {
            addresses: vec![ip],
            identity: DB,
            ..stored_pod("db-0")
        }
    }

    fn start(fixture: &Fixture, mode: PolicyMode, ip: IpAddr) -> PolicyFeature {
        let mut node = fixture.node.clone();
        Arc::make_mut(&mut node.config).policy_mode = mode;
        node.pods = watch::Sender::new(Arc::new(vec![pod(ip)])).subscribe();
        PolicyFeature::take_over(node, fixture.policy.metrics.clone()).unwrap()
    }

    fn query(name: &str) -> Vec<u8> {
        let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            query.push(u8::try_from(label.len()).unwrap());
            query.extend(label.as_bytes());
        }
        query.extend([0, 0, 1, 0, 1]);
        query
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pods_ask_for_all_names_where_policies_are_in_audit_mode() {
        let fixture = Fixture::new("");
        let rule: CiliumRule = serde_json::from_str(RULE).unwrap();
        let policy = Change::CiliumPolicy {
            policy: PolicyName {
                namespace: "shop".into(),
                name: "db".into(),
            },
            rules: Some(CiliumRules::from([rule])),
        };
        let labels = [("app".to_owned(), "db".to_owned())];
        let identity = Change::Identity {
            identity: DB,
            subject: Some(Box::new(Subject::new("shop", labels))),
        };
        fixture.apply(policy);
        fixture.apply(identity);
        let _held = fixture.policy.hold(DB);
        assert!(fixture.round());
        let snapshot = fixture.reconciler.snapshot().unwrap();
        let ip = IpAddr::from([10, 1, 1, 4]);
        for (mode, expected) in [(PolicyMode::Audit, true), (PolicyMode::Enforce, false)] {
            let keeper = start(&fixture, mode, ip);
            assert!(keeper.enforce(&snapshot));
            assert_eq!(keeper.may_ask(ip, &query("www.example.org")), expected);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_without_the_server_opens_no_pod() {
        let fixture = Fixture::new("");
        let policy = StoredCiliumPolicy {
            namespace: "shop".to_owned(),
            name: "db".to_owned(),
            rules: vec![serde_json::from_str(RULE).unwrap()],
        };
        fixture
            .files
            .write(CILIUM_POLICIES_FILE, &[policy])
            .unwrap();
        let workload = StoredWorkload {
            namespace: "shop".to_owned(),
            name: "db-0".to_owned(),
            labels: [("app".to_owned(), "db".to_owned())].into(),
            identity: DB,
            has_sidecar: false,
        };
        fixture.files.store_workloads(&[workload]).unwrap();
        let [ip, other] = [4, 5].map(|host| IpAddr::from([10, 1, 1, host]));
        let [allowed, hidden] = ["api.example.org", "www.example.org"].map(query);
        let policed = &fixture.maps.policed;

        // While nothing is enforced, nothing is held back.
        let keeper = start(&fixture, PolicyMode::Audit, ip);
        assert!(keeper.may_ask(ip, &hidden));
        assert!(policed.is_empty().unwrap());

        let keeper = start(&fixture, PolicyMode::Enforce, ip);
        assert!(keeper.may_ask(ip, &allowed) && !keeper.may_ask(ip, &hidden));
        assert!(keeper.may_ask(other, &hidden));
        let closed = POLICED_EGRESS | clustermesh_ebpf::abi::POLICED_TO_HOST;
        assert_eq!(policed.get(&DB).unwrap().unwrap().flags, closed);

        // After an upgrade the map of pods may be new, while those of policies are not.
        let flags = POLICED_EGRESS | POLICED_DENIES;
        policed.upsert(&[(DB, PolicedValue { flags })]).unwrap();
        drop(start(&fixture, PolicyMode::Enforce, ip));
        assert_eq!(policed.get(&DB).unwrap().unwrap().flags, flags);

        // Maps that an earlier run has filled say what holds.
        policed.delete(&[DB]).unwrap();
        let endpoint = EndpointValue {
            ifindex: 7,
            identity: DB,
            pod_mac: [0; 6],
            host_mac: [0; 6],
            flags: 0,
        };
        let endpoints = &fixture.maps.endpoints;
        endpoints.upsert(&[(address(ip), endpoint)]).unwrap();
        let keeper = start(&fixture, PolicyMode::Enforce, ip);
        assert!(!keeper.may_ask(ip, &hidden));
        assert!(policed.is_empty().unwrap());
    }
}

//! Shared by the tests: manifests, sessions, and a reader that applies plans as the store does.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::records::SessionState;
use clustermesh_rpc::v1::{
    EndpointReadiness, Hello, PortReadiness, ReportReadiness, UpsertEndpoint,
};

use crate::allocate::{Plan, lost_allocations, plan_reserve};
use crate::claims::{NodeMemo, plan_hello_from, plan_readiness, plan_session, plan_upsert};
use crate::enrolment::{NodeCertificate, check_certificate};
use crate::manifests::plan_apply;
use crate::reader::MapReader;
use crate::settings::{ClusterSettings, example};
use crate::step::Step;

/// Applies a plan as the store does: only when its guards hold.
pub(crate) fn commit<T>(reader: &mut MapReader, plan: Plan<T>) -> T {
    assert!(
        plan.txn.holds(reader),
        "guards fail on the reader that was planned on: {:?}",
        plan.txn.guards()
    );
    reader.apply(plan.txn.writes().clone());
    plan.result
}

/// Whether a machine's certificate with this key is refused.
pub(crate) fn is_cut_off(reader: &MapReader, node: &str, key_sha256: &str) -> bool {
    let certificate = NodeCertificate {
        node,
        key_sha256,
        is_machine: true,
    };
    check_certificate(reader, certificate).is_err()
}

pub(crate) fn workload(name: &str, labels: &[(&str, &str)]) -> Bytes {
    let labels: serde_json::Map<_, _> = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).into()))
        .collect();
    serde_json::json!({
        "apiVersion": "clustermesh.io/v1", "kind": "Workload",
        "metadata": {"name": name, "namespace": "shop", "labels": labels}, "spec": {}
    })
    .to_string()
    .into()
}

pub(crate) fn service(
    name: &str,
    selector: &[(&str, &str)],
    annotations: &[(&str, &str)],
) -> Bytes {
    let map = |pairs: &[(&str, &str)]| -> serde_json::Map<String, serde_json::Value> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).into()))
            .collect()
    };
    serde_json::json!({
        "apiVersion": "clustermesh.io/v1", "kind": "Service",
        "metadata": {"name": name, "namespace": "shop", "annotations": map(annotations)},
        "spec": {"selector": map(selector), "ports": [{"name": "http", "port": 80, "targetPort": 8080}]}
    })
    .to_string()
    .into()
}

/// `manifest` with `value` at `path` (`/spec/node`, for instance).
pub(crate) fn with(manifest: &Bytes, path: &str, value: serde_json::Value) -> Bytes {
    let mut manifest: serde_json::Value = serde_json::from_slice(manifest).unwrap();
    let (parent, field) = path.rsplit_once('/').unwrap();
    manifest.pointer_mut(parent).unwrap()[field] = value;
    manifest.to_string().into()
}

/// A cluster with its manifests and nodes, for tests that need one.
pub(crate) struct Lab {
    pub(crate) settings: ClusterSettings,
    pub(crate) reader: MapReader,
    pub(crate) now_unix_ms: i64,
}

impl Lab {
    pub(crate) fn new() -> Self {
        Self {
            settings: example(),
            reader: MapReader::new(),
            now_unix_ms: 1_000_000,
        }
    }

    pub(crate) fn apply(&mut self, manifests: &[Bytes]) -> Vec<clustermesh_rpc::v1::ObjectOutcome> {
        let plan = plan_apply(&self.reader, &self.settings, manifests, self.now_unix_ms).unwrap();
        commit(&mut self.reader, plan)
    }

    pub(crate) fn node(&mut self, name: &str, underlay: &str) {
        let (hello, seen) = (hello(name, underlay), underlay.parse().ok());
        let plan = plan_hello_from(&self.reader, &self.settings, &hello, seen).unwrap();
        commit(&mut self.reader, plan);
    }

    pub(crate) fn connect(&mut self, node: &str) {
        let plan = plan_session(&self.reader, node, SessionState::Connected, "run", 15, 0);
        commit(&mut self.reader, plan);
    }

    /// Takes a ledger that is newer than the store.
    pub(crate) fn reserve(&mut self, node: &str, ledger: BTreeMap<String, u64>) {
        let (lost, mut from) = (lost_allocations(&self.reader, node, i64::MAX, ledger), 0);
        loop {
            let plan = plan_reserve(&self.reader, &lost, from, 0);
            match commit(&mut self.reader, plan) {
                Step::More(next) => from = next,
                Step::Done(()) => return,
            }
        }
    }

    pub(crate) fn endpoint(&mut self, node: &str, name: &str, address: &str) {
        let plan = plan_upsert(
            &self.reader,
            &self.settings,
            node,
            &mut NodeMemo::default(),
            &claim(name, &[address]),
        )
        .unwrap();
        commit(&mut self.reader, plan);
    }

    pub(crate) fn ready(&mut self, node: &str, address: &str, ready: bool) {
        let report = ReportReadiness {
            request_id: 0,
            endpoints: vec![EndpointReadiness {
                address: address.to_owned(),
                ports: vec![PortReadiness {
                    port: 8080,
                    protocol: "TCP".to_owned(),
                    ready,
                    ..PortReadiness::default()
                }],
            }],
        };
        let plan = plan_readiness(&self.reader, &self.settings, node, &report).unwrap();
        commit(&mut self.reader, plan);
    }
}

pub(crate) fn hello(node: &str, underlay: &str) -> Hello {
    Hello {
        node: node.to_owned(),
        boot_id: "boot".to_owned(),
        underlay_addresses: vec![underlay.to_owned()],
        ..Default::default()
    }
}

pub(crate) fn claim(name: &str, addresses: &[&str]) -> UpsertEndpoint {
    UpsertEndpoint {
        request_id: 0,
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        addresses: addresses.iter().map(|a| (*a).to_owned()).collect(),
    }
}

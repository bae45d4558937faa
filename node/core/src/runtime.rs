//! Decides which pods and TracingPolicies the agent feeds to `clustermesh-runtime`.

use std::collections::BTreeMap;

use clustermesh_api::manifest::TracingPolicyManifest;
use clustermesh_api::runtime::{Item, Pod};
use serde::{Deserialize, Serialize};

use crate::Model;
use crate::records::WorkloadName;

/// Returns the key of a pod in the feed.
#[must_use]
pub fn pod_key(sandbox: &str) -> String {
    format!("pod/{sandbox}")
}

/// An attached pod.
#[derive(Clone, Debug)]
pub struct Traced<'a> {
    /// Its name.
    pub workload: WorkloadName,
    /// See [`Pod::uid`].
    pub uid: &'a str,
    /// See [`Pod::sandbox`].
    pub sandbox: &'a str,
    /// See [`Pod::is_machine`].
    pub is_machine: bool,
}

/// The contents of the feed, each by its key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Items {
    /// The policies have been listed, in this run or an earlier one.
    pub is_known: bool,
    policies: BTreeMap<String, TracingPolicyManifest>,
    pods: BTreeMap<String, Pod>,
}

impl Items {
    /// Returns the next contents. `model` is `None` until the records have been listed. `admitted` has the pods within
    /// CNI ADD, by key.
    #[must_use]
    pub fn next<'a>(
        mut self,
        model: Option<&Model>,
        attached: impl Iterator<Item = Traced<'a>>,
        admitted: BTreeMap<String, Pod>,
    ) -> Self {
        if let Some(model) = model {
            // A new store that lacks policies was not told to delete them.
            if !model.is_distrusted() {
                self.policies.clear();
            }
            for (name, policy) in model.tracing_policies() {
                let key = format!("policy/{}/{}", name.namespace, name.name);
                self.policies.insert(key, policy.clone());
            }
            self.is_known = true;
        }
        let mut pods = admitted;
        for pod in attached {
            let key = pod_key(pod.sandbox);
            // A pod can outlive its Workload. It then keeps its labels, and with them its policies.
            let declared = model.and_then(|model| model.workload(&pod.workload));
            let before = pods.get(&key).or_else(|| self.pods.get(&key));
            let labels = declared.map(|workload| &workload.labels);
            let labels = labels.or(before.map(|before| &before.labels)).cloned();
            let details = declared
                .map(|workload| &workload.details)
                .or(before.map(|before| &before.details));
            let pod = Pod {
                namespace: pod.workload.namespace.into(),
                name: pod.workload.name.into(),
                uid: pod.uid.to_owned(),
                sandbox: pod.sandbox.to_owned(),
                labels: labels.unwrap_or_default(),
                is_machine: pod.is_machine,
                details: details.cloned().unwrap_or_default(),
                ..Pod::default()
            };
            pods.insert(key, pod);
        }
        Self { pods, ..self }
    }

    /// Returns the name of a policy that can kill processes of this pod.
    #[must_use]
    pub fn enforcing(&self, pod: &Pod) -> Option<&str> {
        let mut policies = self.policies.values();
        let found = policies.find(|of| of.selects(&pod.namespace, &pod.labels) && of.enforces());
        found.map(|policy| policy.metadata.name.as_str())
    }

    /// Returns the entries of the feed for this node.
    pub fn entries(
        &self,
        cluster: &str,
        node: &str,
        redact: &[String],
    ) -> impl Iterator<Item = (String, Item)> {
        let node = Item::Node {
            cluster: cluster.to_owned(),
            name: node.to_owned(),
            redact: redact.to_vec(),
        };
        let policies = self.policies.clone().into_iter();
        let policies = policies.map(|(key, policy)| (key, Item::Policy(Box::new(policy))));
        let pods = self.pods.clone().into_iter();
        let pods = pods.map(|(key, pod)| (key, Item::Pod(pod)));
        policies.chain(pods).chain([("node".to_owned(), node)])
    }
}

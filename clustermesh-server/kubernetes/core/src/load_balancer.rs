//! The allocated addresses in the status of Services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kube_core::ApiResource;
use serde_json::{Value, json};

use crate::status::Written;

/// The addresses that a Service's status must have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Status {
    /// Namespace of the Service.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its `resourceVersion`. A Service that has changed since then is decided anew.
    pub version: Option<String>,
    /// The addresses.
    pub addresses: BTreeSet<IpAddr>,
}

impl Written for Status {
    fn object(&self) -> (ApiResource, &str, &str) {
        (
            ApiResource::erase::<Service>(&()),
            &self.namespace,
            &self.name,
        )
    }

    fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    fn status(&self) -> Value {
        let ingress: Value = self.addresses.iter().map(|ip| json!({"ip": ip})).collect();
        json!({"loadBalancer": {"ingress": ingress}})
    }
}

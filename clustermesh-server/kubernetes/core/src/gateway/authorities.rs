//! Certificate authorities in ConfigMaps, for the certificates of clients and of backends.

use clustermesh_api::limits::MAX_MANIFEST_BYTES;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;

/// A ConfigMap without its other keys, which may be large.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConfigMap {
    metadata: ObjectMeta,
    data: Option<Data>,
}

#[derive(Clone, Debug, Deserialize)]
struct Data {
    #[serde(rename = "ca.crt")]
    pem: Option<String>,
}

impl Resource for ConfigMap {
    const API_VERSION: &'static str = "v1";
    const GROUP: &'static str = "";
    const KIND: &'static str = "ConfigMap";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "configmaps";
    type Scope = NamespaceResourceScope;
}

impl Metadata for ConfigMap {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The PEM of a ConfigMap's authorities, or why it cannot be used.
pub type Bundle = Result<String, &'static str>;

pub fn bundle(map: ConfigMap) -> Option<Bundle> {
    map.data?.pem.map(checked)
}

pub fn checked(pem: String) -> Bundle {
    let mut store = RootCertStore::empty();
    let is_readable = CertificateDer::pem_slice_iter(pem.as_bytes())
        .all(|read| read.is_ok_and(|der| store.add(der).is_ok()));
    if pem.len() > MAX_MANIFEST_BYTES / 8 {
        Err("ca.crt is longer than 32 KiB")
    } else if pem.contains("PRIVATE KEY-----") {
        Err("ca.crt has a private key; remove it")
    } else if !is_readable || store.is_empty() {
        Err("ca.crt must be certificates in PEM")
    } else {
        Ok(pem)
    }
}

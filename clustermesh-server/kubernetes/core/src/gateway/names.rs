//! The names of objects, and of the manifests that come from them.

use clustermesh_api::manifest::Reference;
use clustermesh_api::names::check_dns_subdomain;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest as _, Sha256};

/// Begins the names of the manifests of Gateways and of their Secrets.
pub const PREFIX: &str = "gateway.";

/// Namespace and name.
pub type Name = (String, String);

pub fn name_of(metadata: &ObjectMeta) -> Name {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&metadata.namespace), text(&metadata.name))
}

/// In seconds. Of two objects in conflict, the older one wins.
pub fn created(metadata: &ObjectMeta) -> i64 {
    metadata
        .creation_timestamp
        .as_ref()
        .map_or(0, |time| time.0.as_second())
}

pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The reference to the manifest that `Plan::add` makes under this name.
pub fn reference(namespace: &str, name: String) -> Reference {
    Reference {
        namespace: Some(namespace.to_owned()),
        name: fitted(name),
    }
}

/// A name can be too long with its prefix, or have a part that is too long.
pub fn fitted(name: String) -> String {
    if check_dns_subdomain(&name).is_ok() {
        return name;
    }
    let (prefix, rest) = name.split_once('.').unwrap_or_default();
    format!("{prefix}.{}", hashed(rest, rest))
}

/// A DNS label that begins like `readable` and is unique for `identity`.
pub fn hashed(readable: &str, identity: &str) -> String {
    let start: String = readable.replace('.', "-").chars().take(46).collect();
    format!("{start}-{:016x}", digest(identity))
}

pub fn digest(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    digest
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

//! Settings for all listeners and routes of a gateway.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Reference;
use super::proxy_route::is_default;

/// Settings for all listeners and routes of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySettings {
    /// CIDRs of the load balancers and CDNs in front. Only they can speak for a client.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub trusted_proxies: Vec<IpNetwork>,
    /// TCP connections of trusted proxies begin with a header of the PROXY protocol, version 1 or 2.
    #[serde(skip_serializing_if = "is_default")]
    pub proxy_protocol: bool,
    /// The header in which trusted proxies name the client, such as `X-Forwarded-For`.
    #[serde(skip_serializing_if = "is_default")]
    pub client_header: Option<String>,
    /// Trusted proxies also set `X-Forwarded-Proto`, `X-Forwarded-Host` and `X-Forwarded-Port`.
    #[serde(skip_serializing_if = "is_default")]
    pub forwarded_headers: bool,
    /// Backends get a trusted proxy's whole `X-Forwarded-For` with its own address appended, instead of only the client.
    #[serde(skip_serializing_if = "is_default")]
    pub append_forwarded_for: bool,
    /// The ProxyCertificate for server names that have no other, on HTTPS listeners without certificates.
    #[serde(skip_serializing_if = "is_default")]
    pub default_certificate: Option<Reference>,
    /// The only accepted version, `TLSv1.2` or `TLSv1.3`. Left out: both.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_version: Option<TlsVersion>,
    /// The header `Strict-Transport-Security`, for responses by HTTPS that have none.
    #[serde(skip_serializing_if = "is_default")]
    pub hsts: Option<String>,
    /// Compresses responses with gzip.
    #[serde(skip_serializing_if = "is_default")]
    pub compression: Option<Compression>,
    /// The proxy reads a request's whole body before it connects to an HTTP/1.1 backend.
    #[serde(skip_serializing_if = "is_default")]
    pub buffer_requests: bool,
    /// The proxy writes a line of JSON for each request to its standard output.
    #[serde(skip_serializing_if = "is_default")]
    pub access_log: bool,
    /// Names of headers keep their case in HTTP/1.1. Otherwise they become lower case.
    #[serde(skip_serializing_if = "is_default")]
    pub preserve_header_case: bool,
    /// Backends always get the normal form of a path, and encoded slashes get status 400.
    #[serde(skip_serializing_if = "is_default")]
    pub normalize_paths: Option<bool>,
}

impl GatewaySettings {
    /// Whether an address is that of a trusted proxy.
    #[must_use]
    pub fn trusts(&self, address: IpAddr) -> bool {
        self.trusted_proxies
            .iter()
            .any(|range| range.contains(address.to_canonical()))
    }
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub enum TlsVersion {
    /// RFC 5246.
    #[serde(rename = "TLSv1.2")]
    V12,
    /// RFC 8446.
    #[serde(rename = "TLSv1.3")]
    V13,
}

/// The responses that the proxy compresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Compression {
    /// Media types, such as `text/html`, or `*`.
    pub types: Vec<String>,
    /// Shorter responses stay as they are.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes_min: u32,
    /// From 1, the fastest, to 9. Left out: 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub level: Option<u32>,
}

//! The settings of an IngressClass or GatewayClass. `ingress::settings` reads them from a ConfigMap.

use std::collections::BTreeMap;

use clustermesh_api::manifest::GatewaySettings;
use ipnetwork::IpNetwork;

use super::names::Name;

/// The chart's ConfigMap, for classes without parameters.
pub const DEFAULT_CONFIG: &str = "clustermesh-gateway";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub gateway: Box<GatewaySettings>,
    /// The Secret of the default certificate.
    pub certificate: Option<Name>,
    pub traffic_policy: Option<&'static str>,
    /// The addresses to which ExternalName Services may lead.
    pub external_ranges: Vec<IpNetwork>,
    /// For Ingresses, by the names of annotations.
    pub defaults: BTreeMap<String, String>,
    /// Proxies stand in front, but nobody has said which. Source ranges would see their addresses.
    pub lacks_trust: bool,
    /// Why the class serves nothing. It keeps its addresses.
    pub refusal: Option<String>,
    /// About the keys without an effect.
    pub ignored: Option<String>,
}

//! The values of the schema: typed, and written byte for byte as Cilium writes them.
//!
//! Our additions to its records travel under one more JSON key, `clustermesh.io`.

mod cluster_config;
mod endpoint_slice;
pub(crate) mod error;
mod evacuation;
pub(crate) mod identity;
mod ip;
pub(crate) mod json;
mod node;
mod own;
mod service;
mod spiffe;
mod timestamp;

pub use cluster_config::{
    Addressing, ClusterConfig, ClusterConfigCapabilities, ClusterConfigExtension,
    EndpointSlicesExportMode, Relayed, Rewriting,
};
pub use endpoint_slice::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForZone,
    HOST_BY_NODES, HOST_DIRECT, HOST_LABEL, NOT_READY_ANNOTATION, SERVICE_NAME_LABEL,
};
pub use error::{DecodeError, IdentityError};
pub use evacuation::{EvacuationOrder, Extent};
pub use identity::{
    CLUSTER_LABEL, Identity, LOCAL_LABEL, Label, NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX,
    SERVICE_ACCOUNT_LABEL, SOURCE_K8S,
};
pub use ip::{IpExtension, IpIdentityPair, NamedPort};
pub use node::{
    AddressType, HOST_NAME_LABEL, NextWireguardKey, Node, NodeAddress, NodeEgress, NodeExtension,
    NodeL2Gaps, NodeMachine, NodeSending, NodeWireguard, WIREGUARD_ENCRYPTION_KEY,
    WIREGUARD_PORT_DEFAULT, ZONE_LABEL,
};
pub use own::{PortReadiness, Readiness, Session, SessionState};
pub use service::{
    BackendZone, ClusterService, EXCLUDED_LABEL, PortMap, ServicePortNumber, ZoneName,
};
pub use spiffe::{JwtKey, Published, SpiffeRoot, SpiffeTrust, TrustDomains, check_audiences};
pub use timestamp::Timestamp;

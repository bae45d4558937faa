//! Names by which the controller marks its objects.

/// Name of the controller where Kubernetes wants one.
pub const MANAGER: &str = "clustermesh";
/// `metadata.owner` of all that comes from Kubernetes.
pub const OWNER: &str = "kubernetes";
/// Selectors see a Service's `loadBalancerClass` as this label. It is empty for a Service without one.
pub const CLASS_LABEL: &str = "clustermesh.io/load-balancer-class";
/// Manages the EndpointSlices that lead to connectors. The manager of the imports' other slices deletes those that it does not know.
pub const CONNECTOR_MANAGER: &str = "clustermesh-connector";

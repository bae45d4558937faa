//! The features that records turn on for this node.

use clustermesh_api::exclusions::Part;
use clustermesh_api::manifest::{GATEWAY_IDENTITY_LABEL, StoredManifest};

use super::Model;
use super::sources::OWN;

impl Model {
    /// False for a feature that a setting or a policy of pods turns on.
    #[must_use]
    pub fn uses(&self, part: Part) -> bool {
        match part {
            Part::EgressGateway => self.is_egress_gateway(OWN, &self.settings.node),
            Part::Ingress => self.routing_records().any(|record| match &**record {
                StoredManifest::ProxyGateway(gateway) => {
                    !gateway.metadata.labels.contains_key(GATEWAY_IDENTITY_LABEL)
                        && gateway
                            .spec
                            .nodes
                            .iter()
                            .any(|of| **of == *self.settings.node)
                }
                _ => false,
            }),
            Part::HostFirewall => {
                let (cluster, node) = (&self.settings.cluster, &self.settings.node);
                !self.policies().restricting_node(cluster, node).is_empty()
            }
            Part::Overlap => !self.nodes.mapped.is_empty(),
            Part::ServiceRoutes => self.routing_records().any(|record| match &**record {
                StoredManifest::ProxyRoute(route) => {
                    route.spec.parents.iter().any(|of| of.service.is_some())
                }
                _ => false,
            }),
            _ => false,
        }
    }
}

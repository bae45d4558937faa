//! A record with its key to the change that it means for a node.

use std::sync::Arc;

use clustermesh_api::bgp::Password;
use clustermesh_api::runtime::DETAILS_ANNOTATION;
use clustermesh_api::{
    Record, RecordKey, Tree,
    address::AddressOrPrefix,
    keys::Origin,
    limits::MAX_PEERS,
    manifest::{ManifestKind, StoredManifest},
    names::POD_UID_ANNOTATION,
    records::{EndpointSlicesExportMode, HOST_BY_NODES},
    stand_in::{SPARE_TUNNEL_ADDRESSES, SPARES_PER_PEER_MAX},
};

use super::{Decoder, declaration, legacy_groups, node_record, service_name, slice_record};
use crate::announce::Announced;
use crate::change::Change;
use crate::policy::{PolicyName, Rules, Subject};
use crate::records::{AddressOwner, ClusterConfig, ClusterName, PodName, WorkloadDeclaration};
use crate::refused::{Reason, Refusal};
use crate::spiffe::Roots;

/// The pod ranges of one peer that the kill switch takes.
const POD_RANGES_MAX: usize = 64;

impl Decoder {
    /// Returns the change; no record means that it was deleted. Records that this node reads elsewhere change nothing.
    pub(super) fn change(&self, key: RecordKey, record: Option<Record>) -> Result<Change, Refusal> {
        let change = match key {
            RecordKey::Node {
                tree,
                cluster,
                name,
            } if self.readable(tree, &cluster) => Change::Node {
                cluster: self.name_of(&cluster),
                name: name.into(),
                node: match record {
                    Some(Record::Node(node)) => {
                        Some(Box::new(node_record(&node, *cluster == *self.cluster)))
                    }
                    _ => None,
                },
            },
            RecordKey::Ip { origin, address } if self.reads(&origin) => {
                self.address(&origin, &address, record)
            }
            // Our own copy of this record is for peers; our backends come from slices.
            RecordKey::Service {
                tree: Tree::Cache,
                cluster,
                namespace,
                name,
            } if self.readable(Tree::Cache, &cluster) => Change::LegacyBackends {
                cluster: self.name_of(&cluster),
                service: service_name(namespace, name),
                groups: match record {
                    Some(Record::Service(service)) => Some(legacy_groups(&service)),
                    _ => None,
                },
            },
            RecordKey::EndpointSlice {
                tree,
                cluster,
                namespace,
                name,
            } if self.readable(tree, &cluster) => {
                self.slice(&cluster, format!("{namespace}/{name}"), record)?
            }
            // A service that becomes shared has slices of both kinds for a moment, perhaps with the same name.
            RecordKey::LocalEndpointSlice { namespace, name } => {
                self.slice(&self.cluster, format!("{namespace}/{name}/local"), record)?
            }
            RecordKey::ClusterConfig { cluster } => self.cluster_config(&cluster, record),
            RecordKey::Identity { origin, id } if self.reads(&origin) => Change::Identity {
                identity: id,
                subject: match record {
                    Some(Record::Identity(identity)) => {
                        Some(Box::new(Subject::of_identity(&identity)))
                    }
                    _ => None,
                },
            },
            RecordKey::Manifest {
                kind,
                namespace,
                name,
            } => {
                let record = match record {
                    Some(Record::Manifest(stored)) => Some(stored),
                    _ => None,
                };
                self.manifest(kind, namespace, name, record)
            }
            _ => Change::Nothing,
        };
        Ok(change)
    }

    fn manifest(
        &self,
        kind: ManifestKind,
        namespace: String,
        name: String,
        record: Option<StoredManifest>,
    ) -> Change {
        match kind {
            ManifestKind::Drill => Change::Drill {
                cluster: self.name_of(&name),
                record: match record {
                    Some(StoredManifest::Drill(drill)) => Some(Box::new(drill)),
                    _ => None,
                },
            },
            ManifestKind::CloudNode => Change::CloudNode {
                name: name.into(),
                record: match record {
                    Some(StoredManifest::CloudNode(stored)) => Some(Box::new(stored)),
                    _ => None,
                },
            },
            ManifestKind::Service => Change::Service {
                service: service_name(namespace, name),
                declaration: match record {
                    Some(StoredManifest::Service(stored)) => Some(Box::new(declaration(&stored))),
                    _ => None,
                },
            },
            ManifestKind::Workload => Change::Workload {
                workload: service_name(namespace, name),
                declaration: match record {
                    Some(StoredManifest::Workload(stored)) => Some(Box::new(WorkloadDeclaration {
                        is_of_kubernetes: stored
                            .object
                            .metadata
                            .annotations
                            .contains_key(POD_UID_ANNOTATION),
                        has_sidecar: stored.object.has_sidecar(),
                        details: stored
                            .object
                            .metadata
                            .annotations
                            .get(DETAILS_ANNOTATION)
                            .cloned()
                            .unwrap_or_default(),
                        labels: stored.object.metadata.labels,
                        identity: Some(stored.status.identity).filter(|identity| *identity != 0),
                    })),
                    _ => None,
                },
            },
            ManifestKind::EgressGatewayPolicy => Change::EgressPolicy {
                policy: service_name(namespace, name),
                record: match record {
                    Some(StoredManifest::EgressGatewayPolicy(policy)) => Some(Arc::new(policy)),
                    _ => None,
                },
            },
            ManifestKind::ProxyGateway
            | ManifestKind::ProxyRoute
            | ManifestKind::ProxyCertificate
            | ManifestKind::ProxyPasswordFile => Change::Routing {
                kind,
                name: service_name(namespace, name),
                record: record.map(Arc::new),
            },
            ManifestKind::LoadBalancerPool => Change::Announced(match record {
                Some(StoredManifest::LoadBalancerPool(pool)) => {
                    Announced::Pool(name, Some(Box::new(pool.spec)))
                }
                _ => Announced::Pool(name, None),
            }),
            ManifestKind::LoadBalancerIp => Change::Announced(Announced::Claim(
                service_name(namespace, name),
                match record {
                    Some(StoredManifest::LoadBalancerIp(claim)) => Some(Box::new(claim)),
                    _ => None,
                },
            )),
            ManifestKind::BgpNeighbor => Change::Announced(match record {
                Some(StoredManifest::BgpNeighbor(neighbor)) => {
                    Announced::Neighbor(name, Some(Box::new(neighbor.spec)))
                }
                _ => Announced::Neighbor(name, None),
            }),
            ManifestKind::BgpPassword => Change::Announced(Announced::Password(
                format!("{namespace}/{name}"),
                match record {
                    Some(StoredManifest::BgpPassword(of)) => Some(Password(of.spec.password)),
                    _ => None,
                },
            )),
            ManifestKind::NetworkPolicy => policy(service_name(namespace, name), record),
            ManifestKind::CiliumPolicy => {
                cilium_policy(&self.cluster, service_name(namespace, name), record)
            }
            ManifestKind::CidrGroup => Change::CidrGroup {
                name: name.into(),
                group: match record {
                    Some(StoredManifest::CidrGroup(group)) => Some(Box::new(group)),
                    _ => None,
                },
            },
            ManifestKind::TracingPolicy => Change::TracingPolicy {
                policy: service_name(namespace, name),
                manifest: match record {
                    Some(StoredManifest::TracingPolicy(policy)) => Some(Box::new(policy)),
                    _ => None,
                },
            },
            ManifestKind::ClusterNetworkPolicy => {
                cluster_policy(service_name(namespace, name), record)
            }
            _ => Change::Nothing,
        }
    }

    fn name_of(&self, cluster: &str) -> ClusterName {
        if cluster == &*self.cluster {
            self.cluster.clone()
        } else {
            cluster.into()
        }
    }

    /// Own records are read where we publish them, peers' records in their copies.
    fn readable(&self, tree: Tree, cluster: &str) -> bool {
        (tree == Tree::State) == (cluster == &*self.cluster)
    }

    /// As [`Self::readable`], for keys that name no cluster if it is the own one.
    fn reads(&self, origin: &Origin) -> bool {
        match origin {
            Origin::Own => true,
            Origin::Copy(cluster) => self.readable(Tree::Cache, cluster),
        }
    }

    fn address(
        &self,
        origin: &Origin,
        address: &AddressOrPrefix,
        record: Option<Record>,
    ) -> Change {
        let cluster = match origin {
            Origin::Own => self.cluster.clone(),
            Origin::Copy(cluster) => self.name_of(cluster),
        };
        let pod = match &record {
            Some(Record::Ip(pair)) if self.keeps_names && !pair.k8s_pod_name.is_empty() => {
                Some(Arc::new(PodName {
                    cluster: cluster.clone(),
                    namespace: pair.k8s_namespace.as_str().into(),
                    name: pair.k8s_pod_name.as_str().into(),
                }))
            }
            _ => None,
        };
        let owner = match record {
            Some(Record::Ip(pair)) => Some(AddressOwner {
                identity: pair.id,
                host: pair.host_ip.map(|host| host.to_canonical()),
            }),
            _ => None,
        };
        Change::Address {
            cluster,
            prefix: address.network(),
            owner,
            pod,
        }
    }

    fn cluster_config(&self, cluster: &str, record: Option<Record>) -> Change {
        let evacuates = match &record {
            // There are no more clusters, whatever a peer says.
            Some(Record::ClusterConfig(config)) => {
                config.orders(cluster).take(MAX_PEERS + 1).collect()
            }
            _ => Box::default(),
        };
        let spiffe_roots = match &record {
            Some(Record::ClusterConfig(config)) => config.spiffe().map(Roots::of),
            _ => None,
        };
        let chosen = match &record {
            Some(Record::ClusterConfig(config)) => config
                .addressing()
                .and_then(|facts| facts.aliases.get(&*self.cluster)),
            _ => None,
        };
        let spares = chosen
            .into_iter()
            .flat_map(|chosen| chosen.spares.iter().take(SPARES_PER_PEER_MAX))
            // With any other address, a peer could divert the packets of pods and hosts to this node.
            .filter(|(_, spare)| SPARE_TUNNEL_ADDRESSES.contains(**spare))
            .map(|(real, spare)| (*real, *spare))
            .collect();
        let pod_ranges = match &record {
            Some(Record::ClusterConfig(config)) if cluster != &*self.cluster => {
                let rewritten = config
                    .extension
                    .as_ref()
                    .and_then(|of| of.rewritten.as_ref());
                let real = config.addressing().into_iter().flat_map(|of| &of.pod_cidrs);
                let as_known = |range: &_| rewritten.map_or(*range, |how| how.pods.network(*range));
                real.take(POD_RANGES_MAX).map(as_known).collect()
            }
            _ => Box::default(),
        };
        let config = match record {
            Some(Record::ClusterConfig(config)) => Some(ClusterConfig {
                id: u16::try_from(config.id).unwrap_or(0),
                slices: matches!(
                    config.capabilities.endpoint_slices_export_mode,
                    EndpointSlicesExportMode::ServicesAndEndpointSlices
                        | EndpointSlicesExportMode::EndpointSlicesOnly
                ),
                is_policy_local: config.policy_default_local_cluster(),
            }),
            _ => None,
        };
        Change::Cluster {
            name: self.name_of(cluster),
            config,
            evacuates,
            spiffe_roots,
            spares,
            pod_ranges,
        }
    }

    /// `name` is unique among the slices of the cluster.
    fn slice(
        &self,
        cluster: &str,
        name: String,
        record: Option<Record>,
    ) -> Result<Change, Refusal> {
        let slice = match record {
            // This cluster's clients connect to its exported hosts directly.
            Some(Record::EndpointSlice(slice))
                if cluster == &*self.cluster && slice.is_of_host(HOST_BY_NODES) =>
            {
                None
            }
            Some(Record::EndpointSlice(slice)) => {
                let slice = slice_record(&slice).map_err(|detail| Refusal {
                    reason: Reason::Malformed,
                    object: format!("endpoint slice {cluster}/{name}"),
                    detail,
                })?;
                Some(Box::new(slice))
            }
            _ => None,
        };
        Ok(Change::Slice {
            cluster: self.name_of(cluster),
            name: name.into(),
            slice,
        })
    }
}

fn policy(policy: PolicyName, record: Option<StoredManifest>) -> Change {
    match record {
        Some(StoredManifest::NetworkPolicy(stored)) if stored.metadata.is_audited() => {
            let rules = Rules::Kubernetes(Arc::new(stored.spec));
            Change::AuditedPolicy { policy, rules }
        }
        Some(StoredManifest::NetworkPolicy(stored)) => Change::Policy {
            policy,
            // A clone has no spare capacity.
            spec: Some(Arc::new(stored.spec.clone())),
        },
        _ => Change::Policy { policy, spec: None },
    }
}

fn cilium_policy(cluster: &str, policy: PolicyName, record: Option<StoredManifest>) -> Change {
    let Some(StoredManifest::CiliumPolicy(stored)) = record else {
        let rules = None;
        return Change::CiliumPolicy { policy, rules };
    };
    let is_audited = stored.metadata.is_audited();
    let rules = stored.lowered(cluster).collect();
    if is_audited {
        let rules = Rules::Cilium(rules);
        Change::AuditedPolicy { policy, rules }
    } else {
        let rules = Some(rules);
        Change::CiliumPolicy { policy, rules }
    }
}

fn cluster_policy(policy: PolicyName, record: Option<StoredManifest>) -> Change {
    match record {
        Some(StoredManifest::ClusterNetworkPolicy(stored)) if stored.metadata.is_audited() => {
            let rules = Rules::InTier(Arc::new(stored.spec));
            Change::AuditedPolicy { policy, rules }
        }
        Some(StoredManifest::ClusterNetworkPolicy(stored)) => Change::ClusterPolicy {
            policy,
            spec: Some(Arc::new(stored.spec)),
        },
        _ => Change::ClusterPolicy { policy, spec: None },
    }
}

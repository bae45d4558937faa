//! `apply` and `delete`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use clustermesh_api::{
    manifest::{
        DEFAULT_NAMESPACE, KIND_CIDR_GROUP, KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY,
        KIND_CLUSTER_EGRESS_POLICY, KIND_CLUSTER_NETWORK_POLICY, KIND_EGRESS_GATEWAY_POLICY,
        KIND_EGRESS_IP_POOL, KIND_NETWORK_POLICY, KIND_NODE, KIND_PEER_VIEW, KIND_SERVICE,
        KIND_WORKLOAD, Manifest,
    },
    names::{check_cluster_name, check_dns_label, check_dns_subdomain},
    v1::{ObjectOutcome, ObjectRef, object_outcome::Action},
};
use serde_json::{Value, json};

use crate::{
    connect::connect,
    global::{GlobalArgs, Output},
    manifests,
    output::{self, printable},
};

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// YAML (several documents) or JSON; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Let the server check, store nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Delete what these manifests name; - reads standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["kind", "object"])]
    pub file: Option<PathBuf>,
    /// Kind of the object
    #[arg(value_enum, required_unless_present = "file", requires = "object")]
    pub kind: Option<ObjectKind>,
    /// NAMESPACE/NAME, or NAME in namespace default; NAME alone for kinds without a namespace
    pub object: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ObjectKind {
    /// A Service
    #[value(aliases = ["services", "Service"])]
    Service,
    /// A Workload
    #[value(aliases = ["workloads", "Workload"])]
    Workload,
    /// Limits on what a peer may see: NAME alone, that of the other cluster
    #[value(name = "peerview", aliases = ["peerviews", "PeerView"])]
    PeerView,
    /// A machine that is gone for good, with its endpoints; it must not be connected
    #[value(aliases = ["nodes", "Node"])]
    Node,
    /// A network policy
    #[value(name = "networkpolicy", aliases = ["networkpolicies", "NetworkPolicy", "netpol"])]
    NetworkPolicy,
    /// A CiliumNetworkPolicy
    #[value(
        name = "ciliumnetworkpolicy",
        aliases = ["ciliumnetworkpolicies", "CiliumNetworkPolicy", "cnp"]
    )]
    CiliumNetworkPolicy,
    /// A CiliumClusterwideNetworkPolicy: NAME alone
    #[value(
        name = "ciliumclusterwidenetworkpolicy",
        aliases = ["ciliumclusterwidenetworkpolicies", "CiliumClusterwideNetworkPolicy", "ccnp"]
    )]
    CiliumClusterwideNetworkPolicy,
    /// A ClusterNetworkPolicy: NAME alone
    #[value(
        name = "clusternetworkpolicy",
        aliases = ["clusternetworkpolicies", "ClusterNetworkPolicy"]
    )]
    ClusterNetworkPolicy,
    /// A CiliumCIDRGroup: NAME alone
    #[value(name = "ciliumcidrgroup", aliases = ["ciliumcidrgroups", "CiliumCIDRGroup", "ccg"])]
    CiliumCidrGroup,
    /// A policy for egress gateways
    #[value(name = "egressgatewaypolicy", aliases = ["egressgatewaypolicies", "EgressGatewayPolicy", "egp"])]
    EgressGatewayPolicy,
    /// A policy for egress gateways of the whole cluster, or a CiliumEgressGatewayPolicy: NAME alone
    #[value(
        name = "clusteregressgatewaypolicy",
        aliases = ["clusteregressgatewaypolicies", "ClusterEgressGatewayPolicy", "ciliumegressgatewaypolicy",
            "ciliumegressgatewaypolicies", "CiliumEgressGatewayPolicy", "cegp"]
    )]
    ClusterEgressGatewayPolicy,
    /// Addresses for egress gateways: NAME alone
    #[value(name = "egressippool", aliases = ["egressippools", "EgressIPPool"])]
    EgressIpPool,
}

pub async fn apply(global: &GlobalArgs, args: &ApplyArgs) -> Result<()> {
    let manifests = manifests::read(&args.file)?;
    let client = connect(global).await?;
    let json = manifests.iter().map(Manifest::to_json).collect();
    let response = client.apply(json, args.dry_run).await?;
    manifests.iter().for_each(note_dropped);
    print(global, &response.objects, response.revision, args.dry_run)
}

/// Says which parts of a policy allow nothing yet.
fn note_dropped(manifest: &Manifest) {
    if let Manifest::CiliumPolicy(policy) = manifest {
        let name = &policy.metadata.name;
        for field in policy.dropped() {
            output::note(&format!(
                "clustermesh: {} {name}: {field} is not supported yet; traffic that only this field allows is dropped",
                policy.kind
            ));
        }
    }
}

pub async fn delete(global: &GlobalArgs, args: &DeleteArgs) -> Result<()> {
    let objects = references(args)?;
    let client = connect(global).await?;
    let response = client.delete(objects).await?;
    print(global, &response.objects, response.revision, false)
}

fn references(args: &DeleteArgs) -> Result<Vec<ObjectRef>> {
    if let Some(file) = &args.file {
        let reference = |manifest: &Manifest| ObjectRef {
            kind: manifest.kind().to_owned(),
            namespace: manifest.namespace().to_owned(),
            name: manifest.metadata().name.clone(),
        };
        return Ok(manifests::read(file)?.iter().map(reference).collect());
    }
    let object = args.object.as_deref().unwrap_or_default();
    if args.kind == Some(ObjectKind::PeerView) {
        check_cluster_name(object)?;
        return Ok(vec![ObjectRef {
            kind: KIND_PEER_VIEW.to_owned(),
            namespace: String::new(),
            name: object.to_owned(),
        }]);
    }
    let without_namespace = match args.kind {
        Some(ObjectKind::Node) => Some(KIND_NODE),
        Some(ObjectKind::CiliumClusterwideNetworkPolicy) => Some(KIND_CILIUM_CLUSTERWIDE_POLICY),
        Some(ObjectKind::ClusterNetworkPolicy) => Some(KIND_CLUSTER_NETWORK_POLICY),
        Some(ObjectKind::CiliumCidrGroup) => Some(KIND_CIDR_GROUP),
        Some(ObjectKind::ClusterEgressGatewayPolicy) => Some(KIND_CLUSTER_EGRESS_POLICY),
        Some(ObjectKind::EgressIpPool) => Some(KIND_EGRESS_IP_POOL),
        _ => None,
    };
    if let Some(kind) = without_namespace {
        check_dns_subdomain(object)?;
        return Ok(vec![ObjectRef {
            kind: kind.to_owned(),
            namespace: String::new(),
            name: object.to_owned(),
        }]);
    }
    let (namespace, name) = object
        .split_once('/')
        .unwrap_or((DEFAULT_NAMESPACE, object));
    ensure!(!name.is_empty(), "{object:?} is not NAMESPACE/NAME");
    check_dns_label(namespace)?;
    check_dns_subdomain(name)?;
    let kind = match args.kind {
        Some(ObjectKind::Workload) => KIND_WORKLOAD,
        Some(ObjectKind::NetworkPolicy) => KIND_NETWORK_POLICY,
        Some(ObjectKind::CiliumNetworkPolicy) => KIND_CILIUM_POLICY,
        Some(ObjectKind::EgressGatewayPolicy) => KIND_EGRESS_GATEWAY_POLICY,
        _ => KIND_SERVICE,
    };
    Ok(vec![ObjectRef {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }])
}

pub fn print(
    global: &GlobalArgs,
    objects: &[ObjectOutcome],
    revision: i64,
    dry_run: bool,
) -> Result<()> {
    match global.output {
        Output::Json => {
            let objects: Vec<Value> = objects.iter().map(to_json).collect();
            output::json(&json!({ "revision": revision, "dryRun": dry_run, "objects": objects }))
        }
        Output::Table => {
            let lines: String = objects
                .iter()
                .map(|object| to_line(object, dry_run))
                .collect();
            output::print(&lines)
        }
    }
}

fn action(object: &ObjectOutcome) -> &'static str {
    match object.action() {
        Action::Unchanged => "unchanged",
        Action::Created => "created",
        Action::Configured => "configured",
        Action::Deleted => "deleted",
        Action::NotFound => "not found",
    }
}

fn to_json(object: &ObjectOutcome) -> Value {
    let mut json = json!({
        "kind": object.kind,
        "namespace": object.namespace,
        "name": object.name,
        "action": action(object),
    });
    if !object.addresses.is_empty() {
        json["addresses"] = json!(object.addresses);
    }
    if object.identity != 0 {
        json["identity"] = json!(object.identity);
    }
    json
}

fn to_line(object: &ObjectOutcome, dry_run: bool) -> String {
    let kind = object.kind.to_lowercase();
    let place = if object.namespace.is_empty() {
        String::new()
    } else {
        format!("{}/", object.namespace)
    };
    let mut line = format!("{kind} {place}{} {}", object.name, action(object));
    if !object.addresses.is_empty() {
        line.push_str(&format!(", addresses {}", object.addresses.join(" ")));
    }
    if object.identity != 0 {
        line.push_str(&format!(", identity {}", object.identity));
    }
    if dry_run {
        line.push_str(" (dry run)");
    }
    let mut line = printable(&line);
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete_args(object: &str) -> DeleteArgs {
        DeleteArgs {
            file: None,
            kind: Some(ObjectKind::Workload),
            object: Some(object.to_owned()),
        }
    }

    #[test]
    fn an_object_is_named_with_or_without_namespace() {
        let named = |object| references(&delete_args(object)).map(|mut list| list.remove(0));
        let reference = named("shop/cart").unwrap();
        assert_eq!(
            (reference.kind.as_str(), reference.namespace.as_str()),
            ("Workload", "shop")
        );
        assert_eq!(named("cart").unwrap().namespace, "default");
        for bad in ["", "shop/", "/cart", "a/b/c", "Shop/cart"] {
            assert!(named(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_node_has_no_namespace() {
        let args = |object: &str| DeleteArgs {
            kind: Some(ObjectKind::Node),
            ..delete_args(object)
        };
        let reference = references(&args("w3")).unwrap().remove(0);
        assert_eq!(
            (reference.kind.as_str(), reference.namespace.as_str()),
            ("Node", "")
        );
        assert!(references(&args("shop/w3")).is_err());
    }

    #[test]
    fn outcomes_are_printed_with_what_the_server_decided() {
        let object = ObjectOutcome {
            kind: "Service".to_owned(),
            namespace: "shop".to_owned(),
            name: "cart".to_owned(),
            action: Action::Created.into(),
            addresses: vec!["10.96.0.7".to_owned(), "fd00::7".to_owned()],
            identity: 0,
        };
        assert_eq!(
            to_line(&object, true),
            "service shop/cart created, addresses 10.96.0.7 fd00::7 (dry run)\n"
        );
        assert_eq!(
            to_json(&object)["addresses"],
            json!(["10.96.0.7", "fd00::7"])
        );
        assert!(to_json(&object).get("identity").is_none());
    }
}

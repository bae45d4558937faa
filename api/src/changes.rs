//! Behaviours that an upgrade changes, for the check before it.
//!
//! A server's status lists the changes that it has, so a name that the status lacks is a change that the next upgrade brings.
//! A server of 0.3.0 lists none, and follows the names in its store instead, which every server therefore still writes.
//! A new entry also needs its objects in `cli/src/upgrade/affected.rs`.

use serde::{Deserialize, Serialize};

macro_rules! changes {
    ($($variant:ident = $name:literal, $effect:literal, $edit:literal;)*) => {
        /// A behaviour that differs from that of a cluster which can still be upgraded.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Change {
            $(#[doc = $effect] #[serde(rename = $name)] $variant,)*
        }

        impl Change {
            /// All that this release knows.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Its name in the store, and for `upgrade --accept`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The new behaviour.
            #[must_use]
            pub const fn effect(self) -> &'static str {
                match self { $(Self::$variant => $effect,)* }
            }

            /// The edit that keeps an affected object working.
            #[must_use]
            pub const fn edit(self) -> &'static str {
                match self { $(Self::$variant => $edit,)* }
            }
        }
    };
}

changes! {
    StrictPolicyPeers = "strict_policy_peers",
        "policy rules for external addresses match no node, API server or backend of a Service",
        "allow `kube-apiserver`, the DNS pods and nodes by rules of their own";
    LocalExports = "local_exports",
        "the ClusterIP of an exported Service leads only to its own cluster",
        "give the Service the annotation `service.cilium.io/global: \"true\"`, or call its name in `clusterset.local`";
    ServiceFields = "service_fields",
        "`publishNotReadyAddresses` of global Services takes effect, as do `interfaces` and external IPs of announcements",
        "remove those fields where you do not want them";
    StrictMtlsClients = "strict_mtls_clients",
        "a strict mTLS client sends no TCP to a pod of which its node has no record",
        "let the clients retry, or label them `permissive`";
    StrictWait = "strict_wait",
        "`status --wait` fails while anything is not in force",
        "repair what `status` names, or add `--revisions-only`";
    InterClusterEncryption = "inter_cluster_encryption",
        "the chart's agents encrypt to other clusters, and the MTU of their pods falls",
        "open UDP 51871 and 51872 between the clusters' nodes, or set the Helm value `encryption.interCluster=false`";
    NginxRouting = "nginx_routing",
        "routes pass paths as they were sent, a wildcard skips hosts with paths of their own, and gateways remove `ssl-client-*` headers",
        "set `normalizePaths` on the gateway, and give each host all its paths";
    HostPolicyExemptions = "host_policy_exemptions",
        "the default deny of a host policy spares BGP, gateways and health checks",
        "add deny rules for those that must not pass";
    ChainedProxy = "chained_proxy",
        "L7 rules, mTLS and routes between Services apply on chained nodes, so ports that such rules closed now open",
        "delete the L7 rules and routes that should not apply";
    ConnectionResets = "connection_resets",
        "TCP connections to a node that has been silent for ten seconds are reset",
        "set `resetConnections: false` in the Service's failover settings";
    UnlimitedVmReturn = "unlimited_vm_return",
        "a VM returns by its key after any time. The upgrade revokes those that have lost that right already",
        "revoke the VMs that you have retired, or set `enrolment.return_seconds = 604800` on the servers";
    VmEncryption = "vm_encryption",
        "VMs encrypt to their own cluster, and their agents restart for that",
        "open UDP 51871 and 51872 between nodes and VMs, or set their cluster to \"off\" in `[encryption.clusters]` of the shared settings";
    LeanChainedFlows = "lean_chained_flows",
        "chained nodes record no flows within the cluster, unless a policy or a Service concerns them",
        "set `chaining.all_flows = true` for the new agents";
    DenyAllClusters = "deny_all_clusters",
        "deny rules cover the pods and nodes of all clusters",
        "add the label `io.cilium.k8s.policy.cluster` to the rule's selector, to deny only this cluster";
    EncryptionByDefault = "encryption_by_default",
        "an agent without `encryption.mode` encrypts to other clusters, and the MTU of its pods falls",
        "open UDP 51871 and 51872 between the clusters' nodes, or set `mode = \"off\"` in `[encryption]` of its node.toml and of the VMs' shared settings";
    OnlyListedPeers = "only_listed_peers",
        "only peers of this cluster may read its records",
        "add each cluster that reads this one to `[[peers]]`";
    ClearTextRefused = "clear_text_refused",
        "a node that must encrypt to another cuts it off if that one does not encrypt",
        "turn encryption on there first, or set that cluster to \"off\" in your `[encryption.clusters]`";
    MetricsPorts = "metrics_ports",
        "the chart's ports for metrics and health move from 9962, 9964 and 9966 to 19962, 19964 and 19966",
        "change the ports in these policies, and in your own firewalls and scrape targets";
    AllowOwnCluster = "allow_own_cluster",
        "selectors in allow rules, the entity `cluster` and `nodes: {}` mean only this cluster",
        "add the label `io.cilium.k8s.policy.cluster` to the selectors that must match peers, and use the entities `remote-node`, `ingress` or `cluster-mesh`";
    EgressToOwnNode = "egress_to_own_node",
        "a default deny of egress includes the pod's own node",
        "allow the entity `host`, or the nodes' network, where pods need their node";
    HostPoliciesEnforced = "host_policies_enforced",
        "every node and VM enforces the host policies that select it, whatever `host_firewall` says",
        "allow your own access in these policies, narrow their `nodeSelector`, or put them into audit mode";
    NodesClosedToGuests = "nodes_closed_to_guests",
        "through the mesh, VMs and other clusters reach a node only for Services, gateways and the mesh's own ports",
        "allow further ports, such as SSH or the API server's, by a host policy with `enableDefaultDeny: {ingress: false}`";
    VmsAsWorkloads = "vms_as_workloads",
        "a VM's ingress policies also stop nodes at its underlay address, its egress policies cover the external backends of Services, and a gateway on a VM no longer passes as `ingress` alone",
        "admit the nodes that call such a VM, as for SSH, by the entity `cluster`; allow those backends by `toServices`; admit the labels of a VM that serves a gateway";
    GuardedHosts = "guarded_hosts",
        "PeerViews and the ingress policies of its Service's namespace guard an exported host, and a client's denial of its address or of `world` holds in every cluster",
        "admit the peers' clients as you would for a pod with the Service's labels; narrow the clients' denials, and allow the host in a host policy that denies egress by default";
    LocalPodsHidden = "local_pods_hidden",
        "peers get no records of the pods in a namespace with `clustermesh.cilium.io/global: \"false\"`, so their policies cannot select those",
        "remove the annotation where such pods call a peer's pods that have ingress policies";
    ChainedGateways = "chained_gateways",
        "the ingress policies of a chained pod also stop the gateway on its own node",
        "admit the cluster's nodes there by `fromNodes: [{}]`, or give the gateway an identity pod";
    GuardedPodNetworks = "guarded_pod_networks",
        "pods send no UDP, except DNS, to other hosts in the pod networks of an encrypted peer",
        "let that peer export such a host, or narrow its `cluster.podNetworks`";
}

//! The list of commands. Each command's own arguments stand in its module.

pub mod groups;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::alarm::AlarmArgs;
use crate::bgp::BgpArgs;
use crate::ca::CaArgs;
use crate::check::CheckArgs;
use crate::connectivity::ConnectivityArgs;
use crate::convert::ConvertArgs;
use crate::dev_ca::DevCaArgs;
use crate::drill::DrillArgs;
use crate::egress::EgressArgs;
use crate::encryption::EncryptionArgs;
use crate::evacuate::EvacuateArgs;
use crate::events::EventsArgs;
use crate::explain::ExplainArgs;
use crate::flows::FlowsArgs;
use crate::get::GetArgs;
use crate::global::GlobalArgs;
use crate::history::HistoryArgs;
use crate::inspect::{LogLevelArgs, TargetArgs};
use crate::install::{InstallArgs, UninstallArgs};
use crate::member::MemberArgs;
use crate::mesh::MeshArgs;
use crate::objects::{ApplyArgs, DeleteArgs};
use crate::pair::{ConnectArgs, DisconnectArgs};
use crate::policy::PolicyArgs;
use crate::runtime::RuntimeArgs;
use crate::service::ServiceArgs;
use crate::snapshot::SnapshotArgs;
use crate::spiffe::SpiffeArgs;
use crate::status::StatusArgs;
use crate::sysdump::SysdumpArgs;
use crate::troubleshoot::TroubleshootArgs;
use crate::ui::UiArgs;
use crate::upgrade::UpgradeArgs;
use crate::version::VersionArgs;
use crate::vm::VmArgs;

const EXIT_CODES: &str = "\
Exit codes:
  0  done; also `status --wait` in a cluster without nodes, which it says
  1  failed: no connection, refused by the server, a file that cannot be read,
     or `status --wait` ran out of time, or found something not in force or cut off
  2  wrong usage
  3  `drill` has found a service or a node that does not fail over,
     or `check` an object that would not be served in full";

/// Operate a mesh of clusters.
#[derive(Debug, Parser)]
#[command(name = "clustermesh", version = clustermesh_process::release::description(), after_help = EXIT_CODES, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the cluster, its peers and nodes, and what every node has applied
    #[command(after_help = "\
Examples:
  clustermesh status
  clustermesh status --context east
  clustermesh status --wait --timeout 30s
  clustermesh status -o json | jq '.nodes[].applied'")]
    Status(StatusArgs),
    /// List records of this cluster and of the copies of its peers
    #[command(after_help = "\
Examples:
  clustermesh get nodes
  clustermesh get endpoints -n shop --cluster c2
  clustermesh get identities -o json")]
    Get(GetArgs),
    /// Show which backends of a service get connections, or switch its active cluster
    #[command(after_help = "\
Examples:
  clustermesh service status shop/cart
  clustermesh service status shop/cart -o json | jq '.backends[] | select(.used)'")]
    Service(ServiceArgs),
    /// Store manifests; all or none
    #[command(after_help = "\
Examples:
  clustermesh apply -f shop.yaml
  clustermesh apply -f - < shop.yaml
  clustermesh apply -f shop.yaml --dry-run")]
    Apply(ApplyArgs),
    /// Delete stored manifests, or a machine that is gone for good; a missing object is reported, but is no failure
    #[command(after_help = "\
Examples:
  clustermesh delete -f shop.yaml
  clustermesh delete service shop/cart
  clustermesh delete workload vm-1
  clustermesh delete node w3")]
    Delete(DeleteArgs),
    /// Show which Ingresses, routes, policies and address pools would be served in full, differently, or not at all
    #[command(after_help = "\
It changes nothing, and needs no installation. Exit status 3 says that an object would not be served in full.

Examples:
  clustermesh check --context east
  clustermesh check -f manifests --set external-traffic-policy=Local -o json")]
    Check(CheckArgs),
    /// Print SMI's TrafficSplits and TrafficTargets as HTTPRoutes and network policies
    #[command(after_help = "\
Examples:
  clustermesh convert -f smi.yaml > converted.yaml")]
    Convert(ConvertArgs),
    /// Send new connections to other clusters, and established ones on request
    #[command(after_help = "\
Given in the cluster that is to be left, the order moves the clients of all clusters.
Given in another one, it moves that cluster's own clients, also while the evacuated
cluster cannot be reached; the members of its group follow, and so do peers with
peers.follow_evacuations.
Take it back where it was given. A service without a ready backend in any other
cluster keeps those that it has; `clustermesh status` names it.

Examples:
  clustermesh evacuate b --dry-run
  clustermesh evacuate b --namespace shop --percent 10
  clustermesh evacuate b
  clustermesh evacuate b --drain 60s && ssh b-node1 reboot
  clustermesh evacuate b --drain 60s --reset
  clustermesh evacuate b --undo")]
    Evacuate(EvacuateArgs),
    /// Make some nodes treat a cluster as dead for a while, and report how their services fail over
    #[command(after_help = "\
New connections of these nodes really move to other backends. No packet is dropped,
and a service with nowhere to go keeps its backends. The drill ends by itself, also
if this command dies. Ctrl-C or `clustermesh delete drill CLUSTER` ends it at once.
The exit code is 3 if a service has nowhere to go, or a node does not fail over.

Examples:
  clustermesh drill b --all --dry-run
  clustermesh drill b --node w1,w2
  clustermesh drill b -l topology.kubernetes.io/zone=east-1a --duration 5m -o json")]
    Drill(DrillArgs),
    /// List, add, promote, remove and replace replicas of the cluster's store
    #[command(after_help = "\
Examples:
  clustermesh member list
  clustermesh member add https://s4.example.net:2380
  clustermesh member promote s4
  clustermesh member remove 8e9e05c52164694d
  clustermesh member replace s2 https://s4.example.net:2380")]
    Member(MemberArgs),
    /// Back up the cluster's store, inspect a backup, make a new store from one
    #[command(after_help = "\
Examples:
  clustermesh snapshot save backup.db
  clustermesh snapshot status backup.db -o json
  clustermesh snapshot restore backup.db --data-dir /var/lib/clustermesh/server --name r1 --cluster c1
  clustermesh snapshot restore backup.db --data-dir /var/lib/clustermesh/server --name r1 --cluster c1 \\
    --initial-cluster r1=https://s1:2380,r2=https://s2:2380,r3=https://s3:2380
  (for r2 and r3 the same with --name r2 or r3, and with the --token that this prints)")]
    Snapshot(SnapshotArgs),
    /// List and end alarms of the cluster's store
    #[command(after_help = "\
Examples:
  clustermesh alarm list
  clustermesh alarm disarm
  clustermesh alarm disarm --member s2")]
    Alarm(AlarmArgs),
    /// Show how this machine's packets to other nodes are encrypted (WireGuard), rotate keys; asks the node agent, not the server
    #[command(after_help = "\
Examples:
  clustermesh encryption status
  clustermesh encryption status --verify
  clustermesh encryption status --context east --node n1
  clustermesh encryption rotate --wait
  clustermesh encryption status -o json | jq '.peers[] | select(.traffic != \"encrypted\")'")]
    Encryption(EncryptionArgs),
    /// Show the roots and JWT keys of workloads' SVIDs, or write the OIDC documents that let clouds trust the JWTs
    #[command(after_help = "\
Examples:
  clustermesh spiffe status
  clustermesh spiffe oidc --out site")]
    Spiffe(SpiffeArgs),
    /// Show or rotate the cluster's CA, and revoke peers
    #[command(after_help = "\
Examples:
  clustermesh ca status
  clustermesh ca rotate
  clustermesh ca revoke peer west")]
    Ca(CaArgs),
    /// Show flows: connections, drops and their reasons, as `hubble observe` does
    #[command(after_help = "\
Examples:
  clustermesh flows --summary
  clustermesh flows --namespace shop
  clustermesh flows --dropped --to shop/db --follow
  clustermesh flows --verdict DROPPED --from-namespace shop --not --to-port 53
  clustermesh flows --since 10m --port 5432 -o json | jq .flow.source.pod_name")]
    Flows(FlowsArgs),
    /// Show process events of pods and VMs, as `tetra getevents` does: exec, exit, and matches of TracingPolicies
    #[command(after_help = "\
Examples:
  clustermesh events --namespace shop
  clustermesh events --pod shop/web --type exec --follow
  clustermesh events --type policy --since 10m -o json | jq .process_kprobe.policy_name")]
    Events(EventsArgs),
    /// Show a workload's process tree, or write a TracingPolicy from the binaries that it has run
    #[command(after_help = "\
Examples:
  clustermesh runtime tree shop/web
  clustermesh runtime learn shop/web")]
    Runtime(RuntimeArgs),
    /// Find out why a connection fails, with real packets; without FROM and TO, check the servers and their peers
    #[command(after_help = "\
With FROM and TO, that pod or VM resolves the name and connects. The command names the step
that fails and the remedy, and exits with 1 unless the packets pass. It needs the role of an operator or responder.

Otherwise it checks name, TCP, certificates, versions, permissions, clocks and MTU, and exits
with 1 if one is wrong. It then contacts only what flags and configuration name.

Examples:
  clustermesh troubleshoot shop/web-1 orders:80
  clustermesh troubleshoot shop/web-1 http://cart.shop:8080/items
  clustermesh troubleshoot shop/orders
  clustermesh troubleshoot
  clustermesh troubleshoot west -o json | jq '.checks[] | select(.ok | not)'
  clustermesh troubleshoot west --server-config /etc/clustermesh/server.toml")]
    Troubleshoot(TroubleshootArgs),
    /// Test Kubernetes clusters with real traffic between probe pods: pod to pod, Services, DNS, MTU, encryption, policy
    #[command(after_help = "\
Examples:
  clustermesh connectivity test
  clustermesh connectivity test --context east --to-context west --junit-file results.xml
  clustermesh connectivity test --test mtu,encryption --node-selector pool=edge --keep")]
    Connectivity(ConnectivityArgs),
    /// Show who changed what and when, with diffs, and the mesh's own events: failovers, lost peers, VMs, restores
    #[command(after_help = "\
Examples:
  clustermesh history --since 2h
  clustermesh history networkpolicy/shop/db
  clustermesh history peer -o json | jq '.entries[].action'")]
    History(HistoryArgs),
    /// Show or change the log filter of running daemons; a change ends by itself
    #[command(after_help = "\
Examples:
  clustermesh log-level debug --for 10m --node n1
  clustermesh log-level clustermesh_server::mesh::peering=debug --server s2
  clustermesh log-level --reset --controller")]
    LogLevel(LogLevelArgs),
    /// Show the effective configuration of running daemons, without secrets
    #[command(after_help = "\
Examples:
  clustermesh config --server
  clustermesh config --node n1 --process agent -o json | jq '.processes[].configuration.mtu'")]
    Config(TargetArgs),
    /// Pack what a bug report needs into one archive, without secrets
    #[command(after_help = "\
Examples:
  clustermesh sysdump
  clustermesh sysdump report.tar.gz --flows 2000")]
    Sysdump(SysdumpArgs),
    /// Serve the web UI on this machine: problems, clusters, services, service map, flows
    #[command(after_help = "\
Examples:
  clustermesh ui
  clustermesh ui --listen 127.0.0.1:8080
  ssh -t -L 9968:127.0.0.1:9968 admin-host clustermesh ui")]
    Ui(UiArgs),
    /// Explain what happens to a connection: allowed or dropped, by which policy, to which backend, over which path; or to a URL at a gateway
    #[command(after_help = "\
The answer follows from what is on record. Nothing is sent to SRC or DST. Network
policies stand only in the store of their own cluster: if DST is in another one,
name its context or its server, too. The exit code is 0 for every verdict.
`clustermesh troubleshoot SRC DST` sends real packets, and exits with 1 if they fail.

Examples:
  clustermesh explain shop/web-1 shop/db:5432
  clustermesh explain shop/web-1 shop/api:80 --method DELETE --path /orders/7
  clustermesh explain https://shop.example/cart --method POST --header x-canary:1
  clustermesh explain shop/web-1 203.0.113.7:443
  clustermesh explain shop/web-1 west/shop/db-0:5432 --peer-endpoint https://west.example.net:2379
  clustermesh explain shop/web-1 west/shop/db-0:5432 --context east --peer-context west
  clustermesh explain w1 shop/dns:53 --protocol udp -o json | jq .verdict")]
    Explain(ExplainArgs),
    /// Preview what network policies would drop or allow
    #[command(after_help = "\
Examples:
  clustermesh policy preview -f new.yaml
  clustermesh policy preview -f old.yaml --delete --since 10m")]
    Policy(PolicyArgs),
    /// Show the egress gateways through which pods reach external networks
    #[command(after_help = "\
Examples:
  clustermesh egress status
  clustermesh egress status shop/billing")]
    Egress(EgressArgs),
    /// Show the BGP sessions of all nodes and why one is down, or the routes of a node
    #[command(after_help = "\
Examples:
  clustermesh bgp status
  clustermesh bgp routes --node n1
  clustermesh bgp status -o json | jq '.sessions[] | select(.problem != \"\")'")]
    Bgp(BgpArgs),
    /// Enrol VMs and bare-metal hosts (external workloads), and serve their ports beside pods
    #[command(after_help = "\
Examples:
  clustermesh vm token create --labels app=db
  clustermesh vm pending
  clustermesh vm list
  clustermesh vm expose db --port 5432
  clustermesh vm revoke db-1")]
    Vm(VmArgs),
    /// Install the Helm chart in a Kubernetes cluster, with values that fit it, and wait for its pods
    #[command(after_help = "\
It finds the pod CIDR, the CNI directories and other CNI plugins, and says what it chose.
It needs Helm 3.14 or newer in PATH. The result is an ordinary Helm release.

Examples:
  clustermesh install --context east
  clustermesh install --context west --join TOKEN
  clustermesh install --dry-run
  clustermesh install --cluster-name east --cluster-id 1 -f values.yaml --set ui.enabled=true")]
    Install(InstallArgs),
    /// Check what this release changes, replace the Helm chart, keep its values, and wait for its pods
    #[command(after_help = "\
Examples:
  clustermesh upgrade --check
  clustermesh upgrade --context east
  clustermesh upgrade --set server.replicas=3")]
    Upgrade(UpgradeArgs),
    /// Remove the Helm chart, and what its agents have set up on the nodes
    #[command(after_help = "\
Examples:
  clustermesh uninstall --context east
  clustermesh uninstall --keep-nodes --yes")]
    Uninstall(UninstallArgs),
    /// Build a mesh: invite, join, group and remove clusters
    #[command(after_help = "\
Examples:
  clustermesh mesh init --context hub --group prod
  clustermesh mesh invite shop7 --context hub --group prod
  clustermesh mesh join TOKEN --context shop7
  clustermesh mesh members
  clustermesh mesh remove shop7 --context hub")]
    Mesh(MeshArgs),
    /// Connect two Kubernetes clusters without a roster: each gets the other's address, CA and a certificate to read with
    #[command(after_help = "\
Examples:
  clustermesh connect --context east --to-context west
  clustermesh connect --kubeconfig east.yaml --to-kubeconfig west.yaml --dry-run
  clustermesh connect --context east --to-context merged --pod-addresses mapped
  clustermesh connect --context east --to-context west --declare manifests")]
    Connect(ConnectArgs),
    /// Undo `connect`: each cluster forgets the other's records, and refuses its certificate
    #[command(after_help = "\
Examples:
  clustermesh disconnect --context east --to-context west
  clustermesh disconnect --context east west")]
    Disconnect(DisconnectArgs),
    /// Show the versions of this command, and of the cluster's chart, server and agents
    #[command(after_help = "\
Examples:
  clustermesh version --context east
  clustermesh version --client")]
    Version(VersionArgs),
    /// Make a certificate authority and certificates for tests and development
    #[command(after_help = "\
Examples:
  clustermesh dev-ca init --dir pki
  clustermesh dev-ca issue server c1-server --cluster c1 --san 127.0.0.1 --dir pki
  clustermesh dev-ca issue node w1 --cluster c1 --dir pki
  clustermesh dev-ca issue operator admin --cluster c1 --dir pki")]
    DevCa(DevCaArgs),
    /// Print a completion script
    #[command(after_help = "\
Examples:
  clustermesh completion bash > /etc/bash_completion.d/clustermesh")]
    Completion {
        /// Shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    #[command(after_help = "\
Examples:
  clustermesh man /usr/local/share/man/man1")]
    Man {
        /// Directory for the pages; made when it does not exist
        directory: PathBuf,
    },
}

#[cfg(test)]
mod documented;
#[cfg(test)]
mod tests;

//! A new denial also stops what a node or VM sends on an open connection, where nftables enforces its policies.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};

const HOST_POLICY: &str =
    "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: hosts},
    spec: {nodeSelector: {}, enableDefaultDeny: {ingress: false}, RULES}}";

/// A UDP flow whose client has sent once, and then only listens.
pub struct Feed {
    pub server: UdpSocket,
    pub client: UdpSocket,
}

impl Feed {
    pub async fn open(client: &str, server: &str, at: SocketAddr) -> Result<Self> {
        let bind = |netns, own: SocketAddr| {
            let socket = in_netns(&netns_path(netns), move || Ok(UdpSocket::bind(own)?))?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            anyhow::Ok(socket)
        };
        let feed = Self {
            server: bind(server, at)?,
            client: bind(client, "0.0.0.0:0".parse()?)?,
        };
        feed.client.connect(at)?;
        until(&format!("{at} gets a subscription"), || async {
            feed.client.send(b"x")?;
            let (_, client) = feed.server.recv_from(&mut [0])?;
            Ok(Some(feed.server.connect(client)?))
        })
        .await?;
        feed.flows().await?;
        Ok(feed)
    }

    pub async fn flows(&self) -> Result<()> {
        // Earlier datagrams must not count.
        while self.client.recv(&mut [0]).is_ok() {}
        until("the feed arrives", || async {
            self.server.send(b"x")?;
            Ok(Some(self.client.recv(&mut [0]).map(drop)?))
        })
        .await
    }
}

/// The kernel tells a socket that nftables has dropped its datagram.
fn is_denied(socket: &UdpSocket) -> bool {
    socket
        .send(b"x")
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let (node, other, of_vm, outsider) = (a.node(0), a.node(1), a.node(2), b.node(2));
    let enforce = async |manifest: &str| {
        a.apply(manifest).await?;
        a.wait_converged().await
    };
    b.apply(&workload("web", "web")).await?;
    let far = b.node(0).add_pod(NAMESPACE, "web").await?;
    let token = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ])
        .await?;
    let vm = Machine::boot(of_vm, "db-1").await?;
    vm.paste(token.trim()).await?;
    let at = |address: String, port| anyhow::Ok(SocketAddr::new(address.parse::<IpAddr>()?, port));
    let router = node.pod_cidrs().await?.remove(0).replace(".0/24", ".1");

    enforce(&HOST_POLICY.replace("RULES", "ingress: [{fromEntities: [cluster-mesh]}]")).await?;
    let to_guest = Feed::open(far.netns(), node.netns(), at(router, 7000)?).await?;
    let denied = Feed::open(
        other.netns(),
        node.netns(),
        at(node.underlay_addresses().0, 7001)?,
    )
    .await?;
    let allowed = Feed::open(
        other.netns(),
        node.netns(),
        at(node.underlay_addresses().0, 7002)?,
    )
    .await?;
    enforce(&HOST_POLICY.replace(
        "RULES",
        "ingressDeny: [{toPorts: [{ports: [{port: '7001', protocol: UDP}]}]}]",
    ))
    .await?;
    ensure!(
        is_denied(&to_guest.server),
        "the feed outlasts the rule that opened the node"
    );
    ensure!(is_denied(&denied.server), "the feed outlasts a deny rule");
    allowed.flows().await?;

    let host = outsider.underlay_addresses().0;
    enforce(&format!(
        "{{apiVersion: clustermesh.io/v1, kind: Service, metadata: {{namespace: {NAMESPACE}, name: external}}, spec: {{
          ports: [{{port: 7000, protocol: UDP}}], endpoints: [{{addresses: [{host}], ports: [{{port: 7000, protocol: UDP}}]}}]}}}}"
    ))
    .await?;
    let to_node = Feed::open(
        other.netns(),
        of_vm.netns(),
        at(of_vm.underlay_addresses().0, 7000)?,
    )
    .await?;
    let to_outsider = Feed::open(
        outsider.netns(),
        of_vm.netns(),
        at(of_vm.underlay_addresses().0, 7003)?,
    )
    .await?;
    let from_backend = Feed::open(of_vm.netns(), outsider.netns(), at(host.clone(), 7000)?).await?;
    let from_outsider = Feed::open(of_vm.netns(), outsider.netns(), at(host, 7001)?).await?;
    enforce(&format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{namespace: {NAMESPACE}, name: closed}},
          spec: {{podSelector: {{}}, policyTypes: [Ingress, Egress]}}}}"
    ))
    .await?;
    ensure!(
        is_denied(&to_node.server),
        "the feed outlasts the VM's ingress policy"
    );
    ensure!(
        is_denied(&from_backend.client),
        "the VM reaches a Service's external backend"
    );
    to_outsider.flows().await?;
    from_outsider.flows().await?;
    vm.kill().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_denial_ends_the_feeds_of_nodes_and_vms_and_spares_all_others() {
    let config = LabConfig {
        nodes_per_cluster: 3,
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

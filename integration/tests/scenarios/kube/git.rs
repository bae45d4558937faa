//! The chart's values connect two clusters and part them again, without a command. Their CAs change. The test plays their API servers.

mod declarations;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use clustermesh_ca::{Authority, Bundle, CA_LIFE, Certificate, Profile, Subject};
use clustermesh_integration::kube::fake::serve;
use clustermesh_integration::kube::git::shared_ca;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::{Value, json};
use tokio::process::Command;

use super::chart_servers::{Machine, Objects};

const OWN: &str = "/api/v1/namespaces/mesh";
const CONNECTIONS: &str = "/apis/clustermesh.io/v1alpha1/namespaces/mesh/clusterconnections";

/// A cluster with the chart's server and controller.
struct Site<'a> {
    cluster: &'a Cluster,
    objects: Arc<Objects>,
    machine: Machine<'a>,
    /// A node without the server.
    spare: Machine<'a>,
}

impl<'a> Site<'a> {
    fn new(cluster: &'a Cluster, flags: &str) -> Self {
        let (name, id) = (cluster.name(), cluster.id());
        let address: SocketAddr = format!("172.30.{id}.1:8001").parse().unwrap();
        let objects = Arc::new(Objects::of(cluster.nodes()));
        let list = json!({"metadata": {}, "items": []});
        objects.put(CONNECTIONS, list);
        serve(cluster.router_netns(), address, Arc::clone(&objects)).unwrap();
        let flags = format!("--cluster {name} --cluster-id {id} --pod-cidr 10.{id}.0.0/16 {flags}");
        let [machine, spare] =
            [0, 1].map(|place| Machine::new(cluster.node(place), address, flags.trim()));
        Self {
            cluster,
            objects,
            machine,
            spare,
        }
    }

    /// A field of its entry for `peer`, as the server has last read it from the Secret.
    fn stored(&self, peer: &str, field: &str) -> anyhow::Result<String> {
        let cached: Value =
            serde_json::from_slice(&std::fs::read(self.machine.folder.join("out/peers.json"))?)?;
        Ok(cached[peer][field].as_str().unwrap_or_default().to_owned())
    }

    /// Gives it a CA. Returns the entry that `clustermesh connect` would write for it in the cluster `other`.
    async fn certify(&self, other: &str) -> anyhow::Result<Value> {
        let (now, entry) = (SystemTime::now(), self.entry());
        let ca = Authority::create("first", now)?;
        self.put_secret(
            "clustermesh-ca",
            &[("ca.crt", &ca.certificate), ("ca.key", &ca.key)],
        )
        .await;
        let subject = Subject::new(Profile::Peer, other, other);
        let issued = Authority::load(&ca)?.issue(None, subject, now, CA_LIFE)?;
        Ok(json!({
            "id": entry["clusterID"], "podCidrs": entry["podCIDRs"], "endpoints": entry["endpoints"],
            "ca": ca.certificate, "certificate": issued.certificate, "key": issued.key
        }))
    }

    /// Declares `peer` by a ClusterConnection, whose key does not follow from this cluster's present CA.
    fn declare(&self, other: &Self, peer: &mut Value) {
        let mut spec = other.entry();
        (spec["ca"], spec["certificate"]) = (peer["ca"].clone(), peer["certificate"].clone());
        peer["declared"] = true.into();
        let object = json!({"metadata": {"name": other.cluster.name()}, "spec": spec});
        self.objects
            .put(CONNECTIONS, json!({"metadata": {}, "items": [object]}));
    }

    /// Its entry in the value `peers`.
    fn entry(&self) -> Value {
        let (id, (address, _)) = (self.cluster.id(), self.cluster.node(0).underlay_addresses());
        json!({"clusterID": id, "podCIDRs": [format!("10.{id}.0.0/16")], "endpoints": [format!("https://{address}:12379")]})
    }

    async fn apply(&self, name: &str, peers: &Value) {
        let id = self.cluster.id();
        let mut render = self.machine.command("clustermesh-kubernetes");
        render.args(["manifest", "--namespace=mesh"]).args([
            format!("--set=cluster.name={name}"),
            format!("--set=cluster.id={id}"),
            format!("--set=cluster.podCIDR=10.{id}.0.0/16"),
            format!("--set=peers={peers}"),
        ]);
        let text = String::from_utf8(run(&mut render).await.unwrap().stdout).unwrap();
        let config = text
            .split("\n---\n")
            .find(|of| of.contains("server.toml: |"));
        let config = serde_saphyr::from_str(config.unwrap()).unwrap();
        self.objects
            .put(&format!("{OWN}/configmaps/clustermesh-config"), config);
    }

    async fn put_secret(&self, name: &str, entries: &[(&str, &str)]) {
        let (mut data, path) = (json!({}), self.machine.folder.join("plain"));
        for (key, text) in entries {
            std::fs::write(&path, text).unwrap();
            let encoded = run(Command::new("base64").arg("--wrap=0").arg(&path)).await;
            data[*key] = String::from_utf8(encoded.unwrap().stdout).unwrap().into();
        }
        let secret = json!({"metadata": {"name": name}, "data": data});
        self.objects.put(&format!("{OWN}/secrets/{name}"), secret);
    }

    async fn start(&self) -> [Process; 3] {
        let (server, folder) = (self.machine.start().await, &self.machine.folder);
        let mut controller = self.machine.command("clustermesh-kubernetes");
        controller
            .args(["controller", "--cluster", self.cluster.name()])
            .args(["--namespace", "mesh", "--name", "one", "--out"])
            .arg(folder.join("controller"));
        let start = |name: &str, mut command: Command| {
            Process::start(name, &mut command, &folder.join(format!("{name}.log"))).unwrap()
        };
        let sidecar = start("sidecar", self.machine.of_pod("renew"));
        [server, sidecar, start("controller", controller)]
    }

    /// Waits for exactly these peers, and for whether each is synced.
    async fn until_peers(&self, wanted: &[(&str, bool)]) {
        until("the server's peers", || async {
            let status: Value =
                serde_json::from_str(&self.machine.cli(&["status", "-o", "json"]).await?)?;
            let peers = status["peers"].as_array().into_iter().flatten();
            let found = peers.map(|of| (of["cluster"].as_str().unwrap(), of["state"] == "synced"));
            anyhow::ensure!(found.eq(wanted.iter().copied()), "{}", status["peers"]);
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_connect_two_clusters_and_remove_only_their_own_peers() {
    let config = LabConfig::two_by_two().unwrap();
    let lab = Lab::build(config).await.unwrap();
    let [a, b] = [0, 1].map(|place| Site::new(lab.cluster(place), ""));
    let (ca, ca_key) = shared_ca().unwrap();
    let secret = "clustermesh-shared-ca";
    a.put_secret(secret, &[("ca.crt", &ca), ("ca.key", &ca_key)])
        .await;
    // As cert-manager makes it: with a DNS name, and without one of our subjects.
    let issuer = Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&ca_key).unwrap()).unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let of_b = CertificateParams::new(["b.peer.clustermesh.internal".to_owned()]).unwrap();
    let (of_b, key) = (
        of_b.signed_by(&key, &issuer).unwrap().pem(),
        key.serialize_pem(),
    );
    // As `clustermesh connect` writes it. Nothing listens there.
    let north = json!({
        "id": 9, "podCidrs": ["10.9.0.0/16"], "endpoints": ["https://127.0.0.1:1"], "ca": ca, "certificate": of_b, "key": key
    });
    a.put_secret("clustermesh-peers", &[("north", &north.to_string())])
        .await;
    let peers = json!({"a": a.entry(), "b": b.entry()});
    tokio::join!(a.apply("a", &peers), b.apply("b", &peers));
    let processes = tokio::join!(a.start(), b.start());

    until("an event names the missing Secret", || async {
        let events = b.objects.below(&format!("{OWN}/events"));
        let is_it = |event: &Value| {
            event["reason"] == "PeerRefused" && event["message"].to_string().contains(secret)
        };
        Ok(events.iter().any(is_it).then_some(()))
    })
    .await
    .unwrap();
    b.put_secret(
        secret,
        &[("ca.crt", &ca), ("tls.crt", &of_b), ("tls.key", &key)],
    )
    .await;
    a.until_peers(&[("b", true), ("north", false)]).await;
    b.until_peers(&[("a", true)]).await;

    // A lost values file gives the default name, and no peers.
    a.apply("main", &json!({})).await;
    until("the controller refuses those values", || async {
        let log = std::fs::read_to_string(a.machine.folder.join("controller.log"))?;
        Ok(log.contains("values of another cluster").then_some(()))
    })
    .await
    .unwrap();
    a.until_peers(&[("b", true), ("north", false)]).await;

    a.apply("a", &json!({})).await;
    a.until_peers(&[("north", false)]).await;
    b.until_peers(&[("a", false)]).await;
    drop(processes);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotations_and_renewals_reach_the_secrets_and_outlast_the_pods() -> anyhow::Result<()> {
    let lab = Lab::build(LabConfig::two_by_two()?).await?;
    let [a, b] = [0, 1].map(|place| Site::new(lab.cluster(place), ""));
    let now = SystemTime::now();
    for (site, other) in [(&a, &b), (&b, &a)] {
        site.apply(site.cluster.name(), &json!({})).await;
        let mut peer = site.certify(other.cluster.name()).await?;
        if other.cluster.name() == "a" {
            other.declare(site, &mut peer);
        }
        other
            .put_secret(
                "clustermesh-peers",
                &[(site.cluster.name(), &peer.to_string())],
            )
            .await;
    }
    let (of_a, of_b) = tokio::join!(a.start(), b.start());
    let file =
        |site: &Site<'_>, name: &str| std::fs::read_to_string(site.machine.folder.join(name));
    let until_all_trust_only = async |ca: &str| {
        let wanted = [Certificate::from_pem(ca)?];
        until("all have only the new CA", || async {
            let map = a.objects.below(&format!("{OWN}/configmaps/clustermesh-ca"));
            let published = map[0]["data"]["ca.crt"].as_str().unwrap().to_owned();
            for text in [
                published,
                file(&a, "controller/ca.crt")?,
                b.stored("a", "ca")?,
            ] {
                anyhow::ensure!(Bundle::parse(&text)?.authorities == wanted, "{text}");
            }
            let status: Value =
                serde_json::from_str(&a.machine.cli(&["ca", "status", "-o", "json"]).await?)?;
            Ok((status["stage"] == "none"
                && status["holders"][1]["issuer"] == status["authorities"][0]["id"])
                .then_some(()))
        })
        .await
    };

    // Returns the certificate with which A reads B, once B has revoked all others of A.
    let until_only_key = async |revoked: usize| {
        until("B revokes A's earlier key", || async {
            let serials = Bundle::parse(&file(&b, "out/ca.crt")?)?.revoked();
            let present = Certificate::from_pem(&a.stored("b", "certificate")?)?;
            anyhow::ensure!(
                serials.len() == revoked && !serials.contains(&present.serial),
                "{serials:?}"
            );
            Ok(Some(present))
        })
        .await
    };
    let first = until_only_key(1).await?;

    // By the command, by an edit of the Secret, and by cert-manager.
    a.machine.cli(&["ca", "rotate", "--timeout=60s"]).await?;
    until_all_trust_only(&file(&a, "out/ca.crt")?).await?;
    assert_ne!(until_only_key(2).await?.key_id, first.key_id);
    assert!(
        Bundle::parse(&file(&b, "out/ca.crt")?)?
            .revoked()
            .contains(&first.serial)
    );
    for (secret, certificate, key) in [
        ("clustermesh-ca", "ca.crt", "ca.key"),
        ("clustermesh-next-ca", "tls.crt", "tls.key"),
    ] {
        // A renewal keeps the subject.
        let subject = Certificate::from_pem(&file(&a, "out/ca.crt")?)?.subject;
        let ca = Authority::create(subject.trim_start_matches("CN="), now)?;
        a.put_secret(secret, &[(certificate, &ca.certificate), (key, &ca.key)])
            .await;
        until_all_trust_only(&ca.certificate).await?;
    }

    let last = Certificate::from_pem(&file(&a, "out/ca.crt")?)?;
    for process in of_a.into_iter().chain(of_b) {
        process.stop(Signal::SIGKILL).await?;
    }
    for site in [&a, &b] {
        std::fs::remove_dir_all(site.machine.folder.join("out"))?;
    }
    let of_b = b.start().await;
    assert!(Certificate::from_pem(&b.stored("a", "certificate")?)?.is_signed_by(&last));
    let of_a = a.start().await;
    a.until_peers(&[("b", true)]).await;
    b.until_peers(&[("a", true)]).await;

    a.machine.cli(&["ca", "revoke", "peer", "b"]).await?;
    let map = a.objects.below(&format!("{OWN}/configmaps/clustermesh-ca"));
    assert!(map[0].to_string().contains("X509 CRL"));
    b.until_peers(&[("a", false)]).await;
    drop((of_a, of_b));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

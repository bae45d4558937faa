//! Clusters with CAs of their own, which know each other by a third one.

use std::time::Duration;

use clustermesh_api::peer_secret::shared_ca_name;
use clustermesh_client::{ClientConfig, TlsPaths};
use clustermesh_server::config::Config;
use rcgen::CertificateParams;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const EXPORTED: &str = "cilium/cluster-config/c1";

/// A certificate with this subject, for the names of `clusters`.
fn issue(shared: &Pki, (role, of): (&str, &str), clusters: &[&str]) -> TlsPaths {
    let names: Vec<String> = clusters.iter().map(|of| shared_ca_name(of)).collect();
    shared.issue_with(role, of, &clusters.concat(), |params| {
        params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
    })
}

fn section(tls: &TlsPaths, peer: &str, rest: &str) -> String {
    format!(
        "[[peers]]\nname = \"{peer}\"\nshared_ca = true\nserver_name = \"{}\"\nca = {:?}\ncert = {:?}\nkey = {:?}\n{rest}\n",
        shared_ca_name(peer),
        tls.ca,
        tls.cert,
        tls.key
    )
}

/// Cluster 1, which waits for cluster 2 to dial in. It also has the peer `c3`, without the shared CA.
async fn first(pki: &Pki, shared: &Pki) -> Cluster {
    let own = issue(shared, ("peer", "c1"), &["c1"]);
    let peers = section(&own, "c2", "endpoints = []\nrelay = true")
        + "[[peers]]\nname = \"c3\"\nendpoints = []\nrelay = true\nserver_name = \"c3\"";
    Cluster::start_with(pki, 1, &[], peers.leak()).await
}

fn client(address: std::net::SocketAddr, tls: TlsPaths, name: &str) -> Client {
    let config = ClientConfig {
        endpoints: vec![format!("https://{address}")],
        tls: Some(tls.into()),
        server_name: Some(name.to_owned()),
    };
    Client::new(&config).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_copy_each_other_until_one_forgets_the_other() {
    let [of_one, of_two, shared] = [Pki::new(), Pki::new(), Pki::new()];
    let mut one = first(&of_one, &shared).await;
    let (mut two, tls) = (
        Cluster::start(&of_two, 2, &[]).await,
        issue(&shared, ("peer", "c2"), &["c2"]),
    );
    let dials = format!("endpoints = [\"{}\"]\nrelay = true", one.address());
    two.extra = section(&tls, "c1", &dials).leak();
    // Reverse tunnels lead to the configured port, which is 0 at the first start.
    two.stop().await;
    two.restart(&of_two).await;
    let (at_one, at_two) = (one.operator(&of_one), two.operator(&of_two));
    write(&at_one, node(1, "e1", 1)).await;
    write(&at_two, node(2, "w1", 2)).await;
    until_there(&at_one, "cilium/cache/nodes/v1/c2/w1").await;
    until_there(&at_two, "cilium/cache/nodes/v1/c1/e1").await;

    let open = client(one.address(), tls, &shared_ca_name("c1"));
    open.get(EXPORTED).await.unwrap();
    one.extra = "";
    one.configure(&of_one);
    until_gone(&at_one, "cilium/cache/nodes/v1/c2/w1").await;
    assert!(open.get(EXPORTED).await.is_err());
    until_state(&at_two, State::Unreachable).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_the_shared_ca_makes_the_peer_of_its_name_and_nothing_else() {
    let (pki, shared) = (Pki::new(), Pki::new());
    let one = first(&pki, &shared).await;
    let name = shared_ca_name("c1");
    for role in ["operator", "server", "node", "reader", "peer"] {
        for (clusters, reads) in [
            (&["c2"][..], true),
            (&["c1"], false),
            (&["c3"], false),
            (&["c4"], false),
            (&["*"], false),
            (&["c1", "c2"], false),
        ] {
            let tls = issue(&shared, (role, "c1"), clusters);
            let holder = client(one.address(), tls.clone(), &name);
            let case = format!("{role} {clusters:?}");
            assert_eq!(holder.get(EXPORTED).await.is_ok(), reads, "{case}");
            assert!(holder.get("clustermesh.io/x").await.is_err(), "{case}");
            assert!(holder.put(put("k", "v")).await.is_err(), "{case}");
            let ca = pki.dir.path().join("ca.crt");
            let as_member = client(one.address(), TlsPaths { ca, ..tls }, "127.0.0.1");
            assert!(as_member.get(EXPORTED).await.is_err(), "{case}");
        }
    }
    // The cluster's own CA does not count under the shared name, and still does under the usual one.
    let tls = TlsPaths {
        ca: shared.dir.path().join("ca.crt"),
        ..issue(&pki, ("peer", "c2"), &["c2"])
    };
    assert!(
        client(one.address(), tls, &name)
            .get(EXPORTED)
            .await
            .is_err()
    );
    let member = one.node(&pki, "n1");
    member.get("clustermesh.io/x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hello_that_arrives_in_pieces_selects_the_shared_ca() {
    let (pki, shared) = (Pki::new(), Pki::new());
    let one = first(&pki, &shared).await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, target) = (proxy.local_addr().unwrap(), one.address());
    tokio::spawn(async move {
        let (mut near, _) = proxy.accept().await.unwrap();
        let mut far = TcpStream::connect(target).await.unwrap();
        let mut piece = [0; 20];
        near.read_exact(&mut piece).await.unwrap();
        far.write_all(&piece).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        _ = copy_bidirectional(&mut near, &mut far).await;
    });
    let tls = issue(&shared, ("peer", "c2"), &["c2"]);
    let holder = client(address, tls, &shared_ca_name("c1"));
    holder.get(EXPORTED).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_peers_of_the_shared_ca_need_the_same_files_and_their_own_name() {
    let (pki, shared) = (Pki::new(), Pki::new());
    let mut one = Cluster::start(&pki, 1, &[]).await;
    let peer = |name, role| {
        let tls = issue(&shared, (role, "c1"), &["c1"]);
        section(&tls, name, "endpoints = []\nrelay = true")
    };
    for (peers, key) in [
        (
            peer("c2", "peer") + &peer("c3", "server"),
            "peers[1].shared_ca",
        ),
        (
            peer("c2", "peer").replace("\nca = ", "\n# "),
            "peers[0].shared_ca",
        ),
        (
            peer("c2", "peer").replace("c2.peer", "c3.peer"),
            "peers[0].server_name",
        ),
    ] {
        one.extra = peers.leak();
        let error = Config::load(&one.configure(&pki)).unwrap_err().to_string();
        assert!(error.contains(key), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_outlasts_the_addition_of_a_shared_ca_and_not_the_removal_of_its_own() {
    let [pki, old, new] = [Pki::new(), Pki::new(), Pki::new()];
    let [old_ca, file] = [&old, &new].map(|pki| pki.dir.path().join("ca.crt"));
    let [old_ca, new_ca] = [&old_ca, &file].map(|path| std::fs::read_to_string(path).unwrap());
    let one = first(&pki, &new).await;
    let [of_old, of_new] = [&old, &new].map(|shared| {
        let tls = TlsPaths {
            ca: file.clone(),
            ..issue(shared, ("peer", "c2"), &["c2"])
        };
        client(one.address(), tls, &shared_ca_name("c1"))
    });
    for (trusted, reads) in [(old_ca + &new_ca, true), (new_ca, false)] {
        std::fs::write(&file, trusted).unwrap();
        crate::support::soon("the change", async {
            while of_old.get(EXPORTED).await.is_ok() != reads {
                of_new.get(EXPORTED).await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    }
}

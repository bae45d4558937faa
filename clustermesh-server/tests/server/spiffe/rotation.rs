//! Changed files of `[spiffe]`. OpenSSL makes the outside CAs, and verifies the SVIDs.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clustermesh_api::records::{ClusterConfig, SpiffeTrust};
use clustermesh_ca::WorkloadAuthority;
use clustermesh_client::{Client, ClientError};
use clustermesh_jwt::{KeySet, Token};
use clustermesh_process::files::write_durably;
use serde_json::json;
use tonic::Code;

use super::{WEB, for_jwt, for_x509, pem};
use crate::group::Group;
use crate::support::{Cluster, Pki, client, soon};

const PAUSE: Duration = Duration::from_millis(200);
const CA: &str = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign";
/// Commands that write a key in the older PEM forms, as cert-manager and Vault do.
const PKCS1: &str = "genrsa -traditional -out KEY 2048";
const SEC1_P256: &str = "ecparam -genkey -name prime256v1 -out KEY";
const SEC1_P384: &str = "ecparam -genkey -name secp384r1 -out KEY";

fn openssl(dir: &Path, arguments: &str) -> Result<(), String> {
    let mut command = Command::new("openssl");
    let output = command
        .current_dir(dir)
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let said = || {
        format!(
            "openssl {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        )
    };
    output.status.success().ok_or_else(said)
}

/// Makes NAME.crt and NAME.key. `more` may name a parent.
fn make_ca(dir: &Path, name: &str, key: &str, more: &str) {
    openssl(dir, &key.replace("KEY", &format!("{name}.key"))).unwrap();
    let request =
        format!("req -x509 -days 30 -key {name}.key -out {name}.crt -subj /O=test/CN={name}");
    openssl(dir, &format!("{request} {CA} {more}")).unwrap();
}

fn below(parent: &str) -> String {
    format!("-CA {parent}.crt -CAkey {parent}.key")
}

/// Gives a replica a CA with its root. The CA's key also serves as the JWT key, which saves making another.
fn install(dir: &Path, replica: usize, ca: &str, root: &str) {
    let files = [
        (ca, "key", "key"),
        (ca, "crt", "crt"),
        (root, "crt", "root"),
    ];
    for (name, suffix, target) in files {
        let bytes = std::fs::read(dir.join(format!("{name}.{suffix}"))).unwrap();
        write_durably(&dir.join(format!("replica{replica}.{target}")), &bytes).unwrap();
    }
}

fn table(dir: &Path, more: &str) -> String {
    let stem = dir.join("replica0").display().to_string();
    format!(
        "[spiffe]\nca_cert = '{stem}.crt'\nca_key = '{stem}.key'\nca_roots = '{stem}.root'\njwt_key = '{stem}.key'\n\
         publish_seconds = 1\n{more}"
    )
}

/// Retries while a busy group elects its leader. A refusal to sign fails the test.
async fn answer<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> T {
    soon("an answer", async {
        loop {
            match call().await {
                Ok(answer) => return answer,
                Err(error) => assert_ne!(error.code(), Some(Code::FailedPrecondition), "{error}"),
            }
            tokio::time::sleep(PAUSE).await;
        }
    })
    .await
}

async fn trust(client: &Client) -> SpiffeTrust {
    let stored = answer(async || client.get("cilium/cluster-config/c1").await)
        .await
        .unwrap();
    ClusterConfig::decode(&stored.value).unwrap().into_spiffe()
}

/// Splits concatenated certificates, each of which has a length of two bytes.
fn split(mut der: &[u8]) -> Vec<String> {
    let mut all = Vec::new();
    while let [0x30, 0x82, high, low, ..] = *der {
        let (one, rest) = der.split_at(4 + usize::from(u16::from_be_bytes([high, low])));
        all.push(pem("CERTIFICATE", one));
        der = rest;
    }
    all
}

/// Verifies the chain in `svid.pem` against the roots of a file.
fn verify(dir: &Path, roots: &str, more: &str) -> Result<(), String> {
    openssl(
        dir,
        &format!(
            "verify -x509_strict -purpose sslserver -trusted {roots} -untrusted svid.pem {more} svid.pem"
        ),
    )
}

/// Requests both SVIDs, and verifies them against the bundle. Returns whether `root` and the last JWT key have signed them.
async fn is_signed_by(dir: &Path, node: &Client, root: &str) -> bool {
    let svid = answer(async || node.sign_svid(for_x509("shop", "web-0")).await).await;
    let jwt = answer(async || node.sign_jwt(for_jwt("shop", "web-0")).await).await;
    let now = trust(node).await;
    let roots = now
        .roots
        .iter()
        .map(|root| pem("CERTIFICATE", &root.key.der()));
    std::fs::write(dir.join("bundle.pem"), String::from_iter(roots)).unwrap();
    std::fs::write(dir.join("svid.pem"), split(&svid.certificate).concat()).unwrap();
    verify(dir, "bundle.pem", "").unwrap();
    let token = Token::read(&jwt.token).unwrap();
    let signer = now.jwt_keys.iter().position(|key| {
        let keys = KeySet::parse(json!({"keys": [key.key]}).to_string().as_bytes()).unwrap();
        token.verify(&keys).is_ok()
    });
    signer.unwrap() + 1 == now.jwt_keys.len() && verify(dir, &format!("{root}.crt"), "").is_ok()
}

async fn until(what: &str, is_so: impl AsyncFn() -> bool) {
    soon(what, async {
        while !is_so().await {
            tokio::time::sleep(PAUSE).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_rotate_to_an_outside_ca_one_by_one_and_always_sign() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    make_ca(dir, "old", SEC1_P256, "");
    make_ca(dir, "upstream", SEC1_P384, "");
    let constrained = "-addext nameConstraints=critical,permitted;DNS:example.net";
    make_ca(
        dir,
        "new",
        PKCS1,
        &format!("{} {constrained}", below("upstream")),
    );
    (0..3).for_each(|replica| install(dir, replica, "old", "old"));
    let mut group = Group::start_with(&pki, &table(dir, ""));
    for (index, replica) in group.replicas.iter_mut().enumerate().skip(1) {
        replica.kill();
        let text = std::fs::read_to_string(&replica.config).unwrap();
        std::fs::write(
            &replica.config,
            text.replace("/replica0.", &format!("/replica{index}.")),
        )
        .unwrap();
        replica.start();
    }
    let (operator, own) = (group.client_of_all(0), pki.issue("node", "c1", "n1"));
    until("the Workload", async || {
        operator.apply(vec![WEB.into()], false).await.is_ok()
    })
    .await;
    let nodes = Vec::from_iter(
        group
            .replicas
            .iter()
            .map(|replica| client(replica.address, own.clone())),
    );
    for node in &nodes {
        until("a ready replica", async || {
            node.sign_jwt(for_jwt("shop", "web-0")).await.is_ok()
        })
        .await;
    }
    for (replica, node) in nodes.iter().enumerate() {
        assert!(replica > 0 || is_signed_by(dir, node, "old").await);
        assert!(!is_signed_by(dir, node, "upstream").await);
        install(dir, replica, "new", "upstream");
        until("the new CA signs", async || {
            is_signed_by(dir, node, "upstream").await
        })
        .await;
    }
    let bundle = trust(&operator).await;
    assert_eq!((bundle.roots.len(), bundle.jwt_keys.len()), (2, 2));
    assert_eq!(bundle.jwt_keys[1].key.alg, "RS256");
    let after_a_day = clustermesh_process::clock::unix_ms() / 1_000 + 86_460;
    let error = verify(dir, "bundle.pem", &format!("-attime {after_a_day}")).unwrap_err();
    assert!(error.contains("certificate has expired"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_may_wait_for_its_files_and_a_restart_keeps_the_old_root() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    make_ca(dir, "first", SEC1_P256, "");
    make_ca(dir, "second", SEC1_P256, "");
    let waiting = &*table(dir, "wait_for_files = true").leak();
    let mut cluster = Cluster::start_with(&pki, 1, &[], waiting).await;
    cluster
        .operator(&pki)
        .apply(vec![WEB.into()], false)
        .await
        .unwrap();
    let signs = async |cluster: &Cluster, root: &str| {
        let node = cluster.node(&pki, "n1");
        until("both keys", async || {
            node.sign_svid(for_x509("shop", "web-0")).await.is_ok()
                && node.sign_jwt(for_jwt("shop", "web-0")).await.is_ok()
        })
        .await;
        assert!(is_signed_by(dir, &node, root).await);
        trust(&node).await.roots.len()
    };
    let error = cluster
        .node(&pki, "n1")
        .sign_svid(for_x509("shop", "web-0"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no usable key"), "{error}");
    install(dir, 0, "first", "first");
    assert_eq!(signs(&cluster, "first").await, 1);

    cluster.stop().await;
    install(dir, 0, "second", "second");
    cluster.restart(&pki).await;
    assert_eq!(signs(&cluster, "second").await, 2);

    // A start without the table withdraws all keys at once.
    for extra in ["", waiting] {
        cluster.stop().await;
        cluster.extra = extra;
        cluster.restart(&pki).await;
    }
    assert_eq!(signs(&cluster, "second").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_jwt_key_stops_no_certificate() {
    let pki = Pki::new();
    // This key is good for a CA only.
    make_ca(pki.dir.path(), "own", SEC1_P384, "");
    install(pki.dir.path(), 0, "own", "own");
    let waiting = table(pki.dir.path(), "wait_for_files = true").leak();
    let cluster = Cluster::start_with(&pki, 1, &[], waiting).await;
    cluster
        .operator(&pki)
        .apply(vec![WEB.into()], false)
        .await
        .unwrap();
    let node = cluster.node(&pki, "n1");
    node.sign_svid(for_x509("shop", "web-0")).await.unwrap();
    let error = node.sign_jwt(for_jwt("shop", "web-0")).await.unwrap_err();
    assert!(error.to_string().contains("no usable key"), "{error}");
}

#[test]
fn outside_cas_with_unsupported_names_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make_ca(dir, "root", SEC1_P256, "");
    for (more, wanted) in [
        (
            "-addext nameConstraints=permitted;URI:c1",
            "name constraints",
        ),
        (
            "-addext nameConstraints=excluded;URI:c2",
            "name constraints",
        ),
        ("-subj /DC=net/DC=example/CN=own", "repeats an attribute"),
    ] {
        make_ca(dir, "own", SEC1_P384, &format!("{} {more}", below("root")));
        let [own, root, key] =
            ["own.crt", "root.crt", "own.key"].map(|name| std::fs::read(dir.join(name)).unwrap());
        let error = WorkloadAuthority::load("c1", &[own, root].concat(), &key).unwrap_err();
        assert!(error.to_string().contains(wanted), "{error}");
    }
}

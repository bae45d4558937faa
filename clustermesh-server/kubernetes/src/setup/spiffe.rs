//! The keys of the cluster's SPIFFE trust domain. Each replica's pod copies them from Secrets into the server's files, and
//! the server rotates to changed ones. A missing Secret of ours is created, so deleting it starts a rotation.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use clustermesh_ca::{Authority, JwtSigner};
use clustermesh_kubernetes_admin::cluster::{CONFLICT, Said as _};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client, Error};
use toml::Table;
use tracing::{info, warn};

use super::{ServerArgs, path_value, replace, section};
use crate::reconciler::{RESYNC_INTERVAL, Reconciler, of_objects};

/// Only the server's service account may read these.
const CA_SECRET: &str = "clustermesh-spiffe-ca";
const JWT_SECRET: &str = "clustermesh-spiffe-jwt";
/// Settings of `[spiffe]`, each of which is also the name of its file.
const CA_FILES: [&str; 3] = ["ca_cert", "ca_key", "ca_roots"];
const JWT_FILE: &str = "jwt_key";

/// Arguments about SVIDs.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SpiffeArgs {
    /// Issue SPIFFE certificates and tokens to workloads
    #[arg(long)]
    pub spiffe: bool,
    /// Secret with their CA, which somebody else maintains: tls.crt, tls.key and ca.crt
    #[arg(long, value_name = "NAME")]
    pub spiffe_ca_secret: Option<String>,
    /// The claim `iss` of their tokens
    #[arg(long, value_name = "URL")]
    pub spiffe_jwt_issuer: Option<String>,
}

type Data = BTreeMap<String, ByteString>;

/// Adds `[spiffe]` to the server's configuration, if the chart enables it.
pub(super) fn enable(args: &ServerArgs, table: &mut Table) -> Result<()> {
    if !args.svids.spiffe {
        // The operator's own settings in it would lack the files.
        table.remove("spiffe");
        return Ok(());
    }
    let spiffe = section(table, "spiffe")?;
    for name in CA_FILES.into_iter().chain([JWT_FILE]) {
        spiffe.insert(name.to_owned(), path_value(&args.out.join(file(name))));
    }
    if let Some(issuer) = &args.svids.spiffe_jwt_issuer {
        spiffe.insert("jwt_issuer".to_owned(), issuer.as_str().into());
    }
    // cert-manager runs in a pod, which needs the server for its network.
    spiffe.insert("wait_for_files".to_owned(), true.into());
    Ok(())
}

/// Writes the files for the first time.
pub(super) async fn fetch(client: &Client, args: &ServerArgs) {
    if args.svids.spiffe
        && let Err(error) = copy(client, args).await
    {
        warn!(
            error = format!("{error:#}"),
            "cannot read the keys of SVIDs; the server starts without them"
        );
    }
}

/// Keeps the files equal to the Secrets. Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    if !args.svids.spiffe {
        return pending().await;
    }
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let changes = [ca_secret(args), JWT_SECRET].map(|name| of_objects(secrets.clone(), Some(name)));
    let mut reconciler = Reconciler::new(
        "cannot read the keys of SVIDs, so the server keeps its present ones",
        RESYNC_INTERVAL,
        changes,
    );
    loop {
        reconciler.round(copy(client, args)).await;
    }
}

fn ca_secret(args: &ServerArgs) -> &str {
    args.svids.spiffe_ca_secret.as_deref().unwrap_or(CA_SECRET)
}

fn file(setting: &str) -> String {
    format!("spiffe-{setting}.pem")
}

fn write(args: &ServerArgs, setting: &str, bytes: &[u8]) -> Result<()> {
    let path = args.out.join(file(setting));
    match std::fs::read(&path) {
        Ok(known) if known == bytes => Ok(()),
        _ => replace(&path, bytes, 0o600),
    }
}

/// A fault in one Secret does not hold up the other.
async fn copy(client: &Client, args: &ServerArgs) -> Result<()> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let jwt = copy_jwt_key(&secrets, args).await;
    copy_ca(&secrets, args).await.and(jwt)
}

async fn copy_jwt_key(secrets: &Api<Secret>, args: &ServerArgs) -> Result<()> {
    let create = || Ok(vec![("jwt.key", JwtSigner::create()?)]);
    let data = shared(secrets, JWT_SECRET, create).await?;
    write(args, JWT_FILE, entry(&data, JWT_SECRET, "jwt.key")?)
}

async fn copy_ca(secrets: &Api<Secret>, args: &ServerArgs) -> Result<()> {
    let name = ca_secret(args);
    let create = || {
        if args.svids.spiffe_ca_secret.is_some() {
            bail!("Secret {}/{name} does not exist", args.namespace);
        }
        // Verifiers find a root by its name, so each has another.
        let now = SystemTime::now();
        let since = clustermesh_process::clock::unix_seconds(now);
        let ca = Authority::create(&format!("SPIFFE CA {since} of {}", args.cluster), now)?;
        Ok(vec![("ca.crt", ca.certificate), ("ca.key", ca.key)])
    };
    let data = shared(secrets, name, create).await?;
    let [certificate, key] = match data.contains_key("ca.key") {
        true => ["ca.crt", "ca.key"],
        false => ["tls.crt", "tls.key"],
    };
    let roots = entry(&data, name, "ca.crt").unwrap_or_default();
    let contents = [
        entry(&data, name, certificate)?,
        entry(&data, name, key)?,
        roots,
    ];
    CA_FILES
        .into_iter()
        .zip(contents)
        .try_for_each(|(setting, bytes)| write(args, setting, bytes))
}

fn entry<'a>(data: &'a Data, secret: &str, key: &str) -> Result<&'a [u8]> {
    let bytes = data
        .get(key)
        .with_context(|| format!("Secret {secret} lacks {key}"))?;
    Ok(&bytes.0)
}

/// Returns the data of a Secret. The first replica that misses it creates it.
async fn shared(
    secrets: &Api<Secret>,
    name: &str,
    create: impl FnOnce() -> Result<Vec<(&'static str, String)>>,
) -> Result<Data> {
    let cannot = |verb: &str| format!("cannot {verb} Secret {name}");
    if let Some(secret) = secrets
        .get_opt(name)
        .await
        .said()
        .with_context(|| cannot("read"))?
    {
        return Ok(secret.data.unwrap_or_default());
    }
    let data = create()?.into_iter();
    let data = data.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes())));
    let mut secret = Secret {
        data: Some(data.collect()),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    let stored = match secrets.create(&PostParams::default(), &secret).await {
        Err(Error::Api(status)) if status.code == CONFLICT => secrets.get(name).await,
        created => created.inspect(|_| info!(secret = name, "created a key for SVIDs")),
    };
    Ok(stored
        .said()
        .with_context(|| cannot("create"))?
        .data
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use clap::Parser as _;
    use clustermesh_ca::WorkloadAuthority;
    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};
    use tokio::time::timeout;

    use super::*;

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        server: ServerArgs,
    }

    type Secrets = Arc<Mutex<BTreeMap<String, Value>>>;

    /// An API server that has only Secrets.
    fn client(secrets: &Secrets) -> Client {
        let secrets = Arc::clone(secrets);
        let service = tower::service_fn(move |request: Request<Body>| {
            let secrets = Arc::clone(&secrets);
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect_bytes().await.unwrap();
                let mut secrets = secrets.lock().unwrap();
                let mut name = head.uri.path().rsplit('/').next().unwrap().to_owned();
                if head.method == Method::POST {
                    let secret: Value = serde_json::from_slice(&body).unwrap();
                    name = secret["metadata"]["name"].as_str().unwrap().to_owned();
                    assert!(secrets.insert(name.clone(), secret).is_none());
                }
                let absent = json!({"status": "Failure", "reason": "NotFound", "code": 404});
                let (status, answer) = secrets
                    .get(&name)
                    .map_or((404, &absent), |found| (200, found));
                let body = Body::from(answer.to_string().into_bytes());
                Ok::<_, !>(Response::builder().status(status).body(body).unwrap())
            }
        });
        Client::new(service, "mesh")
    }

    fn args(out: &Path, more: &str) -> ServerArgs {
        let flags = format!(
            "x --cluster east --cluster-id 1 --pod-cidr 10.1.0.0/16 --namespace mesh --node n1 --spiffe --out {} {more}",
            out.display()
        );
        Arguments::parse_from(flags.split_whitespace()).server
    }

    /// The roots and the JWT key, as a server with this configuration reads them.
    fn keys(table: &Table) -> Option<(Vec<Vec<u8>>, String)> {
        let read = |setting: &str| std::fs::read(table["spiffe"][setting].as_str()?).ok();
        let certificates = [read("ca_cert")?, read("ca_roots")?].concat();
        let ca = WorkloadAuthority::load("east", &certificates, &read("ca_key")?).unwrap();
        let jwt = JwtSigner::load_all(&read("jwt_key")?).unwrap().remove(0);
        Some((ca.roots, jwt.public.kid))
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_share_the_keys_and_a_deleted_secret_gives_them_a_new_one() {
        let (secrets, dir) = (Secrets::default(), tempfile::tempdir().unwrap());
        let client = client(&secrets);
        let replicas = ["0", "1"].map(|name| args(&dir.path().join(name), ""));
        let mut tables = [Table::new(), Table::new()];
        for (args, table) in replicas.iter().zip(&mut tables) {
            enable(args, table).unwrap();
            fetch(&client, args).await;
        }
        let before = keys(&tables[0]).unwrap();
        assert_eq!(keys(&tables[1]).unwrap(), before);
        secrets.lock().unwrap().remove(CA_SECRET).unwrap();
        for args in &replicas {
            let _ = timeout(Duration::from_secs(10), follow(&client, args)).await;
        }
        let after = keys(&tables[0]).unwrap();
        assert_eq!(keys(&tables[1]).unwrap(), after);
        assert!(after.0 != before.0 && after.1 == before.1);
        let mut off = replicas[0].clone();
        off.svids.spiffe = false;
        enable(&off, &mut tables[0]).unwrap();
        assert!(tables[0].is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_server_starts_before_an_outside_secret_exists_and_follows_it() {
        let (secrets, dir) = (Secrets::default(), tempfile::tempdir().unwrap());
        let args = args(
            dir.path(),
            "--spiffe-ca-secret theirs --spiffe-jwt-issuer https://id.example.net",
        );
        let (client, mut table) = (client(&secrets), Table::new());
        enable(&args, &mut table).unwrap();
        fetch(&client, &args).await;
        assert_eq!(table["spiffe"]["wait_for_files"].as_bool(), Some(true));
        assert_eq!(
            table["spiffe"]["jwt_issuer"].as_str(),
            Some("https://id.example.net")
        );
        assert_eq!(keys(&table), None);
        assert_eq!(Vec::from_iter(secrets.lock().unwrap().keys()), [JWT_SECRET]);
        let [ca, other] =
            ["theirs", "other"].map(|name| Authority::create(name, SystemTime::now()).unwrap());
        let [certificate, key, root] =
            [ca.certificate, ca.key, other.certificate].map(|pem| ByteString(pem.into()));
        let secret = json!({"metadata": {}, "data": {"tls.crt": certificate, "tls.key": key, "ca.crt": root}});
        secrets.lock().unwrap().insert("theirs".to_owned(), secret);
        let _ = timeout(Duration::from_secs(10), follow(&client, &args)).await;
        assert_eq!(keys(&table).unwrap().0.len(), 2);
    }
}

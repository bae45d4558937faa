//! Copies the keys of the cluster's SPIFFE trust domain from Secrets into the files of `[spiffe]`, and the issuer rotates to changed
//! ones. A missing Secret of ours is created, so deleting it starts a rotation.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use clustermesh_ca::{Authority, JwtSigner};
use clustermesh_kubernetes_secrets::calls::{CONFLICT, Said as _};
use clustermesh_kubernetes_secrets::reconciler::{RESYNC_INTERVAL, Reconciler, of_objects};
use clustermesh_process::files::{PRIVATE, install};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client, Error};
use tokio::time::timeout;
use tracing::info;

use crate::config::{Config, SecretsSection, SpiffeSection};

/// Only the server's service account may read these.
const CA_SECRET: &str = "clustermesh-spiffe-ca";
const JWT_SECRET: &str = "clustermesh-spiffe-jwt";
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(3);

type Data = BTreeMap<String, ByteString>;

#[derive(Clone)]
pub(super) struct Keys {
    secrets: Api<Secret>,
    cluster: String,
    files: SpiffeSection,
    /// The Secret in which another tool provides the CA.
    provided: Option<String>,
}

impl Keys {
    /// `None` without `[spiffe]`.
    pub fn of(client: &Client, config: &Config, section: &SecretsSection) -> Option<Self> {
        Some(Self {
            secrets: Api::default_namespaced(client.clone()),
            cluster: config.cluster.as_ref()?.name.clone(),
            files: config.spiffe.clone()?,
            provided: section.spiffe_ca.clone(),
        })
    }

    /// Lets a new pod issue SVIDs from its first call. [`Self::follow`] reports a failure.
    pub async fn fetch_missing(&self) {
        if !self.files.ca_cert.exists() {
            _ = timeout(FIRST_FETCH_TIMEOUT, self.copy()).await;
        }
    }

    /// Never returns.
    pub async fn follow(self) {
        let changes =
            [self.ca_secret(), JWT_SECRET].map(|name| of_objects(self.secrets.clone(), Some(name)));
        let mut reconciler = Reconciler::new(
            "cannot read the keys of SVIDs, so the server keeps its present ones",
            RESYNC_INTERVAL,
            changes,
        );
        loop {
            reconciler.round(self.copy()).await;
        }
    }

    fn ca_secret(&self) -> &str {
        self.provided.as_deref().unwrap_or(CA_SECRET)
    }

    /// A fault in one Secret does not hold up the other.
    async fn copy(&self) -> Result<()> {
        let jwt = self.copy_jwt_key().await;
        self.copy_ca().await.and(jwt)
    }

    async fn copy_jwt_key(&self) -> Result<()> {
        let create = || Ok(vec![("jwt.key", JwtSigner::create()?)]);
        let data = shared(&self.secrets, JWT_SECRET, create).await?;
        write(
            self.files.jwt_key.as_deref(),
            entry(&data, JWT_SECRET, "jwt.key")?,
        )
    }

    async fn copy_ca(&self) -> Result<()> {
        let name = self.ca_secret();
        let create = || {
            ensure!(self.provided.is_none(), "Secret {name} does not exist");
            // Verifiers find a root by its name, so each has another.
            let now = SystemTime::now();
            let since = clustermesh_process::clock::unix_seconds(now);
            let ca = Authority::create(&format!("SPIFFE CA {since} of {}", self.cluster), now)?;
            Ok(vec![("ca.crt", ca.certificate), ("ca.key", ca.key)])
        };
        let data = shared(&self.secrets, name, create).await?;
        let [certificate, key] = match data.contains_key("ca.key") {
            true => ["ca.crt", "ca.key"],
            false => ["tls.crt", "tls.key"],
        };
        let (certificate, key) = (entry(&data, name, certificate)?, entry(&data, name, key)?);
        write(Some(&self.files.ca_cert), certificate)?;
        write(Some(&self.files.ca_key), key)?;
        write(
            self.files.ca_roots.as_deref(),
            entry(&data, name, "ca.crt").unwrap_or_default(),
        )
    }
}

fn write(path: Option<&Path>, bytes: &[u8]) -> Result<()> {
    let changed = path.filter(|path| !std::fs::read(path).is_ok_and(|known| known == bytes));
    changed.map_or(Ok(()), |path| {
        install(path, bytes, PRIVATE).with_context(|| format!("cannot write {}", path.display()))
    })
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
    use std::sync::{Arc, Mutex};

    use clustermesh_ca::WorkloadAuthority;
    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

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

    fn replica(client: &Client, folder: &Path, provided: Option<&str>) -> Keys {
        let text = "tls = {ca = 'ca', cert = 'cert', key = 'key'}
            cluster = {name = 'east', id = 1}
            spiffe = {ca_cert = 'svid.crt', ca_key = 'svid.key', ca_roots = 'roots', jwt_key = 'jwt'}";
        let config = Config::parse(text, &folder.join("server.toml")).unwrap();
        let section = SecretsSection {
            peers_cache: folder.to_owned(),
            spiffe_ca: provided.map(str::to_owned),
        };
        Keys::of(client, &config, &section).unwrap()
    }

    /// The roots and the JWT key, as the issuer reads them.
    fn keys(Keys { files, .. }: &Keys) -> Option<(Vec<Vec<u8>>, String)> {
        let read = |path: &Path| std::fs::read(path).ok();
        let certificates = [read(&files.ca_cert)?, read(files.ca_roots.as_ref()?)?].concat();
        let ca = WorkloadAuthority::load("east", &certificates, &read(&files.ca_key)?).unwrap();
        let jwt = JwtSigner::load_all(&read(files.jwt_key.as_ref()?)?)
            .unwrap()
            .remove(0);
        Some((ca.roots, jwt.public.kid))
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_share_the_keys_and_a_deleted_secret_gives_them_a_new_one() {
        let (secrets, dir) = (Secrets::default(), tempfile::tempdir().unwrap());
        let client = client(&secrets);
        let replicas = ["0", "1"].map(|name| replica(&client, &dir.path().join(name), None));
        for replica in &replicas {
            replica.fetch_missing().await;
        }
        let before = keys(&replicas[0]).unwrap();
        assert_eq!(keys(&replicas[1]).unwrap(), before);
        secrets.lock().unwrap().remove(CA_SECRET).unwrap();
        for replica in &replicas {
            let _ = timeout(Duration::from_secs(10), replica.clone().follow()).await;
        }
        let after = keys(&replicas[0]).unwrap();
        assert_eq!(keys(&replicas[1]).unwrap(), after);
        assert!(after.0 != before.0 && after.1 == before.1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_server_starts_before_an_outside_secret_exists_and_follows_it() {
        let (secrets, dir) = (Secrets::default(), tempfile::tempdir().unwrap());
        let replica = replica(&client(&secrets), dir.path(), Some("theirs"));
        replica.fetch_missing().await;
        assert_eq!(keys(&replica), None);
        assert_eq!(Vec::from_iter(secrets.lock().unwrap().keys()), [JWT_SECRET]);
        let [ca, other] =
            ["theirs", "other"].map(|name| Authority::create(name, SystemTime::now()).unwrap());
        let [certificate, key, root] =
            [ca.certificate, ca.key, other.certificate].map(|pem| ByteString(pem.into()));
        let secret = json!({"metadata": {}, "data": {"tls.crt": certificate, "tls.key": key, "ca.crt": root}});
        secrets.lock().unwrap().insert("theirs".to_owned(), secret);
        let _ = timeout(Duration::from_secs(10), replica.clone().follow()).await;
        assert_eq!(keys(&replica).unwrap().0.len(), 2);
    }
}

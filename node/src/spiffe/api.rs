//! The gRPC calls of one connection to the Workload API.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_api::names::trust_domain_id;
use clustermesh_api::spiffe::spiffe_workload_api_server::SpiffeWorkloadApi;
use clustermesh_api::spiffe::{BundleUpdate, Ignored, Svid, SvidUpdate};
use clustermesh_node_core::spiffe::{Cache, Der, Holder, Missing};
use clustermesh_process::permits::Permits;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prost::bytes::Bytes;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::attest::Caller;
use super::metrics::SpiffeMetrics;
use crate::base::metrics::label;

/// The standard demands it, because a forged request through a workload (SSRF) rarely controls headers.
const SECURITY_HEADER: &str = "workload.spiffe.io";
/// Time that a new pod's call waits for its first SVID.
const FIRST_WAIT: Duration = Duration::from_secs(10);
const NO_JWT: &str = "Clustermesh issues X.509 SVIDs only";

type Updates<T> = BoxStream<'static, Result<T, Status>>;
type Answer<T> = Result<Response<T>, Status>;

pub(super) struct Api {
    pub caller: Caller,
    pub cache: watch::Receiver<Cache>,
    pub streams: Permits,
    pub metrics: SpiffeMetrics,
}

impl Api {
    fn refuse(&self, reason: &str, status: Status) -> Status {
        self.metrics
            .refused
            .get_or_create(&label("reason", reason))
            .inc();
        status
    }

    /// Sends what `read` returns, and again whenever that differs. The stream ends with the first error.
    async fn watch<T: Clone + PartialEq + Send + Sync + 'static>(
        &self,
        request: &Request<Ignored>,
        read: fn(&Cache, &Holder) -> Result<T, Missing>,
    ) -> Answer<Updates<T>> {
        if request
            .metadata()
            .get(SECURITY_HEADER)
            .is_none_or(|value| value != "true")
        {
            let text = format!("the request lacks the header {SECURITY_HEADER}: true");
            return Err(self.refuse("header", Status::invalid_argument(text)));
        }
        let holder = self.caller.clone().map_err(|unattested| {
            self.refuse(
                unattested.reason(),
                Status::permission_denied(unattested.to_string()),
            )
        })?;
        let permit = self
            .streams
            .take(Some(holder.ifindex.to_string()))
            .map_err(|_| {
                let text = "the caller has too many open streams; share one among its threads";
                self.refuse("streams", Status::resource_exhausted(text))
            })?;
        let mut cache = self.cache.clone();
        let is_decided =
            |cache: &Cache| matches!(read(cache, &holder), Ok(_) | Err(Missing::Denied(_)));
        drop(tokio::time::timeout(FIRST_WAIT, cache.wait_for(is_decided)).await);
        let first = read(&cache.borrow_and_update(), &holder);
        let first = first.map_err(|missing| self.refuse("no-svid", status(&missing)))?;
        let state = Some((cache, holder, first.clone(), permit));
        let later = stream::unfold(state, move |state| async move {
            let (mut cache, holder, last, permit) = state?;
            loop {
                cache.changed().await.ok()?;
                let now = read(&cache.borrow_and_update(), &holder);
                match now {
                    Ok(now) if now == last => {}
                    Ok(now) => return Some((Ok(now.clone()), Some((cache, holder, now, permit)))),
                    Err(missing) => return Some((Err(status(&missing)), None)),
                }
            }
        });
        Ok(Response::new(
            stream::iter([Ok(first)]).chain(later).boxed(),
        ))
    }
}

fn status(missing: &Missing) -> Status {
    match missing {
        Missing::Gone | Missing::Denied(_) => Status::permission_denied(missing.to_string()),
        Missing::Waiting | Missing::Failed(_) => Status::unavailable(missing.to_string()),
    }
}

fn bytes(der: &Der) -> Bytes {
    Bytes::from_owner(der.0.clone())
}

fn bundles(cache: &Cache) -> BTreeMap<String, Bytes> {
    let all = cache.bundles().iter();
    all.map(|(domain, roots)| (trust_domain_id(domain), bytes(roots)))
        .collect()
}

fn svid_update(cache: &Cache, holder: &Holder) -> Result<SvidUpdate, Missing> {
    let svid = cache.svid(holder)?;
    let mut federated_bundles = bundles(cache);
    let own = federated_bundles.remove(&trust_domain_id(cache.domain()));
    Ok(SvidUpdate {
        svids: vec![Svid {
            spiffe_id: svid.id.clone(),
            x509_svid: bytes(&svid.certificate),
            x509_svid_key: bytes(&svid.key),
            bundle: own.unwrap_or_default(),
        }],
        federated_bundles,
    })
}

/// A workload without an SVID can still verify others.
fn bundle_update(cache: &Cache, holder: &Holder) -> Result<BundleUpdate, Missing> {
    match cache.svid(holder) {
        Err(Missing::Gone) => Err(Missing::Gone),
        _ => Ok(BundleUpdate {
            bundles: bundles(cache),
        }),
    }
}

#[tonic::async_trait]
impl SpiffeWorkloadApi for Api {
    type FetchX509SVIDStream = Updates<SvidUpdate>;
    type FetchX509BundlesStream = Updates<BundleUpdate>;
    type FetchJWTBundlesStream = Updates<Ignored>;

    async fn fetch_x509svid(&self, request: Request<Ignored>) -> Answer<Updates<SvidUpdate>> {
        self.watch(&request, svid_update).await
    }

    async fn fetch_x509_bundles(&self, request: Request<Ignored>) -> Answer<Updates<BundleUpdate>> {
        self.watch(&request, bundle_update).await
    }

    async fn fetch_jwtsvid(&self, _: Request<Ignored>) -> Answer<Ignored> {
        Err(Status::unimplemented(NO_JWT))
    }

    async fn fetch_jwt_bundles(&self, _: Request<Ignored>) -> Answer<Updates<Ignored>> {
        Err(Status::unimplemented(NO_JWT))
    }

    async fn validate_jwtsvid(&self, _: Request<Ignored>) -> Answer<Ignored> {
        Err(Status::unimplemented(NO_JWT))
    }
}

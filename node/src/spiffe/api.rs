//! The gRPC calls of one connection to the Workload API.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_api::names::trust_domain_id;
use clustermesh_api::records::check_audiences;
use clustermesh_api::spiffe::spiffe_workload_api_server::SpiffeWorkloadApi;
use clustermesh_api::spiffe::{
    BundleUpdate, Ignored, JwtBundleUpdate, JwtRequest, JwtResponse, JwtSvid, Svid, SvidUpdate,
    ValidateRequest, ValidateResponse,
};
use clustermesh_node_core::spiffe::jwt::validate;
use clustermesh_node_core::spiffe::{Bundles, Cache, Der, Holder, Missing};
use clustermesh_process::clock::unix_ms;
use clustermesh_process::permits::{Permit, Permits};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prost::bytes::Bytes;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::attest::Caller;
use super::jwt::{Jwts, to_struct};
use super::metrics::SpiffeMetrics;
use crate::base::metrics::label;

/// The standard demands it, because a forged request through a workload (SSRF) rarely controls headers.
const SECURITY_HEADER: &str = "workload.spiffe.io";
/// Time that a new pod's call waits for its first SVID.
const FIRST_WAIT: Duration = Duration::from_secs(10);

pub(super) type Updates<T> = BoxStream<'static, Result<T, Status>>;
pub(super) type Answer<T> = Result<Response<T>, Status>;

pub(super) struct Api {
    pub caller: Caller,
    pub cache: watch::Receiver<Cache>,
    pub jwts: Jwts,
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

    /// Returns the calling workload, and the call's share of its limit.
    fn admit<T>(&self, request: &Request<T>) -> Result<(Holder, Permit), Status> {
        if request
            .metadata()
            .get(SECURITY_HEADER)
            .is_none_or(|value| value != "true")
        {
            let text = format!("the request lacks the header {SECURITY_HEADER}: true");
            return Err(self.refuse("header", Status::invalid_argument(text)));
        }
        self.identify()
    }

    /// The same without the header, which Envoy does not send.
    pub(super) fn identify(&self) -> Result<(Holder, Permit), Status> {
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
        Ok((holder, permit))
    }

    /// Returns what `read` returns, and a receiver of later changes. A new pod's call waits for its SVID.
    pub(super) async fn first<T>(
        &self,
        holder: &Holder,
        read: fn(&Cache, &Holder) -> Result<T, Missing>,
    ) -> Result<(T, watch::Receiver<Cache>), Status> {
        let mut cache = self.cache.clone();
        let is_decided =
            |cache: &Cache| matches!(read(cache, holder), Ok(_) | Err(Missing::Denied(_)));
        drop(tokio::time::timeout(FIRST_WAIT, cache.wait_for(is_decided)).await);
        let first = read(&cache.borrow_and_update(), holder);
        let first = first.map_err(|missing| self.refuse("no-svid", status(&missing)))?;
        Ok((first, cache))
    }

    /// Sends what `read` returns, and again whenever that differs. The stream ends with the first error.
    async fn watch<T: Clone + PartialEq + Send + Sync + 'static>(
        &self,
        request: &Request<Ignored>,
        read: fn(&Cache, &Holder) -> Result<T, Missing>,
    ) -> Answer<Updates<T>> {
        let (holder, permit) = self.admit(request)?;
        let (first, cache) = self.first(&holder, read).await?;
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

pub(super) fn status(missing: &Missing) -> Status {
    match missing {
        Missing::Gone | Missing::Denied(_) => Status::permission_denied(missing.to_string()),
        Missing::Waiting | Missing::Failed(_) => Status::unavailable(missing.to_string()),
    }
}

fn bytes(der: &Der) -> Bytes {
    Bytes::from_owner(der.0.clone())
}

fn bundles(all: &Bundles) -> BTreeMap<String, Bytes> {
    let all = all.iter();
    all.map(|(domain, roots)| (trust_domain_id(domain), bytes(roots)))
        .collect()
}

fn svid_update(cache: &Cache, holder: &Holder) -> Result<SvidUpdate, Missing> {
    let svid = cache.svid(holder)?;
    let mut federated_bundles = bundles(cache.bundles());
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
fn may_verify(cache: &Cache, holder: &Holder) -> Result<(), Missing> {
    match cache.svid(holder) {
        Err(Missing::Gone) => Err(Missing::Gone),
        _ => Ok(()),
    }
}

fn bundle_update(cache: &Cache, holder: &Holder) -> Result<BundleUpdate, Missing> {
    may_verify(cache, holder)?;
    let bundles = bundles(cache.bundles());
    Ok(BundleUpdate { bundles })
}

fn jwt_bundle_update(cache: &Cache, holder: &Holder) -> Result<JwtBundleUpdate, Missing> {
    may_verify(cache, holder)?;
    let bundles = bundles(cache.jwt_bundles());
    Ok(JwtBundleUpdate { bundles })
}

pub(super) fn own_id(cache: &Cache, holder: &Holder) -> Result<String, Missing> {
    Ok(cache.svid(holder)?.id.clone())
}

#[tonic::async_trait]
impl SpiffeWorkloadApi for Api {
    type FetchX509SVIDStream = Updates<SvidUpdate>;
    type FetchX509BundlesStream = Updates<BundleUpdate>;
    type FetchJWTBundlesStream = Updates<JwtBundleUpdate>;

    async fn fetch_x509svid(&self, request: Request<Ignored>) -> Answer<Updates<SvidUpdate>> {
        self.watch(&request, svid_update).await
    }

    async fn fetch_x509_bundles(&self, request: Request<Ignored>) -> Answer<Updates<BundleUpdate>> {
        self.watch(&request, bundle_update).await
    }

    async fn fetch_jwtsvid(&self, request: Request<JwtRequest>) -> Answer<JwtResponse> {
        let (holder, _permit) = self.admit(&request)?;
        let JwtRequest {
            mut audience,
            spiffe_id,
        } = request.into_inner();
        audience.sort_unstable();
        audience.dedup();
        check_audiences(&audience)
            .map_err(|text| self.refuse("jwt-request", Status::invalid_argument(text)))?;
        let (id, cache) = self.first(&holder, own_id).await?;
        if !spiffe_id.is_empty() && spiffe_id != id {
            let text = format!("the caller is {id}, and gets no token for another SPIFFE ID");
            return Err(self.refuse("jwt-request", Status::permission_denied(text)));
        }
        let jwt = self.jwts.fetch(&cache, &holder, audience).await;
        let jwt = jwt.map_err(|(reason, status)| self.refuse(reason, status))?;
        let svids = vec![JwtSvid {
            spiffe_id: jwt.id,
            svid: jwt.token,
        }];
        Ok(Response::new(JwtResponse { svids }))
    }

    async fn fetch_jwt_bundles(
        &self,
        request: Request<Ignored>,
    ) -> Answer<Updates<JwtBundleUpdate>> {
        self.watch(&request, jwt_bundle_update).await
    }

    async fn validate_jwtsvid(
        &self,
        request: Request<ValidateRequest>,
    ) -> Answer<ValidateResponse> {
        let (holder, _permit) = self.admit(&request)?;
        let ((), cache) = self.first(&holder, may_verify).await?;
        // The signature is verified outside the lock.
        let bundles = cache.borrow().jwt_bundles().clone();
        let ValidateRequest { audience, svid } = request.get_ref();
        let (spiffe_id, claims) =
            validate(&bundles, svid, audience, unix_ms()).map_err(|invalid| {
                self.refuse(
                    invalid.reason(),
                    Status::invalid_argument(invalid.to_string()),
                )
            })?;
        Ok(Response::new(ValidateResponse {
            spiffe_id,
            claims: claims.as_object().cloned().map(to_struct),
        }))
    }
}

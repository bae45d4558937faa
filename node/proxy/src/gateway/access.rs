//! Enforces the access control of a rule. Each failure denies the request.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_process::permits::Permits;
use clustermesh_proxy_core::access::{
    Access, Basic, Counters, Credentials, Denial, External, Original, Passwords, Slot,
};
use clustermesh_proxy_core::route::{Item, Plan, Rule};
use http::header::{AUTHORIZATION, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::buffer;
use super::forward::Forwarder;
use crate::http::{Body, answer};
use crate::telemetry::Fault;

/// Limit of the threads that compute password hashes.
static HASHING: Semaphore = Semaphore::const_new(2);
/// Limits of the requests that wait for a hash of one file: in all, and of one client.
const WAITING_MAX: (usize, usize) = (512, 128);
/// Limits for reading the body of an authentication service's response, so that its connection can be reused.
const DISCARD_BYTES_MAX: usize = 64 << 10;
const DISCARD_WITHIN: Duration = Duration::from_secs(1);
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The state that access control keeps across requests and changes of routes.
#[derive(Debug, Default)]
pub(super) struct Guards {
    files: HashMap<String, Arc<PasswordFile>>,
    counters: SharedCounters,
}

impl Guards {
    /// Replaces or removes one entry of the configuration.
    pub(super) fn set(&mut self, key: &str, item: Option<&Item>) {
        self.files.remove(key);
        if let Some(Item::Passwords(spec)) = item {
            let file = PasswordFile {
                passwords: Passwords::new(spec),
                waiting: Permits::new(WAITING_MAX.0, WAITING_MAX.1),
                turn: Arc::new(Semaphore::new(1)),
            };
            self.files.insert(key.to_owned(), Arc::new(file));
        }
    }
}

#[derive(Debug)]
struct PasswordFile {
    passwords: Passwords,
    waiting: Permits,
    /// A file has one hash under way, so guessing its passwords does not queue up before other files' users.
    turn: Arc<Semaphore>,
}

impl PasswordFile {
    /// `None` if too many requests wait.
    async fn verify(self: Arc<Self>, claimed: Credentials, client: IpAddr) -> Option<bool> {
        if self.passwords.remembers(&claimed) {
            return Some(true);
        }
        let _waiting = self.waiting.take(Some(client.to_string())).ok()?;
        let turn = self.turn.clone().acquire_owned().await.ok()?;
        // A browser sends many requests at once with the same password.
        if self.passwords.remembers(&claimed) {
            return Some(true);
        }
        let thread = HASHING.acquire().await.ok()?;
        let hash = tokio::task::spawn_blocking(move || {
            // The hash goes on if the client leaves.
            let _held = (turn, thread);
            self.passwords.verify(&claimed)
        });
        hash.await.ok()
    }
}

#[derive(Clone, Debug, Default)]
struct SharedCounters(Arc<Mutex<Counters>>);

impl SharedCounters {
    fn lock(&self) -> MutexGuard<'_, Counters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A concurrent request of a client, until it is dropped.
struct Counted(SharedCounters, Option<Slot>);

impl Drop for Counted {
    fn drop(&mut self) {
        if let Some(slot) = self.1.take() {
            self.0.lock().release(slot);
        }
    }
}

enum Refusal {
    Own(Denial),
    /// The response of the authentication service.
    Relayed(Box<Response<Body>>),
}

impl From<Denial> for Refusal {
    fn from(denial: Denial) -> Self {
        Self::Own(denial)
    }
}

impl Refusal {
    fn into_response(self) -> Response<Body> {
        let fault = match &self {
            Self::Own(Denial::TooLarge) => Fault::BodyTooLarge,
            Self::Own(Denial::Limited(_)) => Fault::RateLimit,
            Self::Own(Denial::Unavailable | Denial::Failed) => Fault::AuthFailed,
            _ => Fault::AccessDenied,
        };
        fault.count();
        match self {
            Self::Own(denial) => {
                let own = denial.into_response();
                let mut response = answer(own.status(), *own.body());
                response.headers_mut().extend(own.into_parts().0.headers);
                response
            }
            Self::Relayed(response) => *response,
        }
    }
}

impl Forwarder {
    /// Delivers a request if the rule's access control admits it.
    pub(super) async fn guard(
        &self,
        client: IpAddr,
        request: &mut Request<Body>,
        (rule, access): (&Rule, &Access),
        plan: &Plan,
        destination: &mut SocketAddr,
    ) -> Response<Body> {
        let mut quota = HeaderMap::new();
        let admitted = async {
            access.screen(client, request.body().size_hint().exact())?;
            let counted = self.count(access, client, &mut quota)?;
            let cookies = self.authenticate(access, client, request).await?;
            let is_too_large = limit_body(request, access.body_bytes_max);
            let is_buffered = request
                .extensions_mut()
                .remove::<buffer::Wanted>()
                .is_some();
            let mut response =
                if is_buffered && Box::pin(buffer::read(request, client)).await.is_err() {
                    answer(
                        StatusCode::BAD_REQUEST,
                        "the request's body is incomplete\n",
                    )
                } else {
                    self.deliver(client, request, rule, plan, destination).await
                };
            if is_too_large.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
                return Err(Refusal::Own(Denial::TooLarge));
            }
            for cookie in cookies {
                response.headers_mut().append(SET_COOKIE, cookie);
            }
            Ok(match counted {
                Some(counted) => response.map(|body| hold(body, counted)),
                None => response,
            })
        };
        let mut response = admitted.await.unwrap_or_else(|refusal: Refusal| {
            let mut response = refusal.into_response();
            // A script needs the CORS headers to see the status.
            plan.change_response(response.headers_mut(), None);
            response
        });
        response.headers_mut().extend(quota);
        response
    }

    fn count(
        &self,
        access: &Access,
        client: IpAddr,
        quota: &mut HeaderMap,
    ) -> Result<Option<Counted>, Denial> {
        let Some(limits) = &access.limits else {
            return Ok(None);
        };
        let counters = self.state.read().guards.counters.clone();
        let mut all = counters.lock();
        let now = START.elapsed();
        let slot = all.admit(limits, client, now);
        all.describe(limits, client, now, quota);
        drop(all);
        Ok(slot?.map(|slot| Counted(counters, Some(slot))))
    }

    /// Returns cookies for the response.
    async fn authenticate(
        &self,
        access: &Access,
        client: IpAddr,
        request: &mut Request<Body>,
    ) -> Result<Vec<HeaderValue>, Refusal> {
        let original = request.extensions_mut().remove::<Original>();
        let (headers, mut cookies) = (request.headers_mut(), Vec::new());
        let is_trusted = access.trusts(client);
        if let Some(basic) = &access.basic {
            if !is_trusted {
                self.check_password(basic, client, Credentials::read(headers))
                    .await?;
            }
            headers.remove(AUTHORIZATION);
        }
        match &access.external {
            Some(external) if is_trusted => external.remove_claims(headers),
            Some(external) => {
                let original = original.ok_or(Denial::Failed)?;
                let others = original.other_readings().into_iter();
                let others = Vec::from_iter(others.map(|of| (of, headers.clone())));
                cookies = self.ask(external, client, &original, headers).await?;
                for (reading, mut copy) in others {
                    self.ask(external, client, &reading, &mut copy).await?;
                }
            }
            None => {}
        }
        Ok(cookies)
    }

    async fn check_password(
        &self,
        basic: &Basic,
        client: IpAddr,
        claimed: Option<Credentials>,
    ) -> Result<(), Denial> {
        let file = self
            .state
            .read()
            .guards
            .files
            .get(&basic.passwords)
            .cloned();
        let file = file.ok_or(Denial::Unavailable)?;
        let claimed = claimed.ok_or_else(|| basic.challenge())?;
        match file.verify(claimed, client).await {
            Some(true) => Ok(()),
            Some(false) => Err(basic.challenge()),
            None => Err(Denial::Unavailable),
        }
    }

    async fn ask(
        &self,
        external: &External,
        client: IpAddr,
        original: &Original,
        headers: &mut HeaderMap,
    ) -> Result<Vec<HeaderValue>, Refusal> {
        let question = external.request(original, headers).ok_or(Denial::Failed)?;
        let mut question = question.map(|()| Body::default());
        let (rule, plan) = (&external.rule, &external.plan);
        // Flows name the backend of the client's request, and not the service.
        let mut unreported = SocketAddr::new(client, 0);
        let response = self
            .deliver(client, &mut question, rule, plan, &mut unreported)
            .await;
        if external.relays(response.status()) {
            return Err(Refusal::Relayed(Box::new(response)));
        }
        let (head, body) = response.into_parts();
        _ = timeout(
            DISCARD_WITHIN,
            Limited::new(body, DISCARD_BYTES_MAX).collect(),
        )
        .await;
        Ok(external.judge(original, head.status, &head.headers, headers)?)
    }
}

/// Makes a body of unknown length fail beyond `bytes_max`. The flag then says so.
fn limit_body(request: &mut Request<Body>, bytes_max: Option<u64>) -> Option<Arc<AtomicBool>> {
    let bytes_max = bytes_max.filter(|_| request.body().size_hint().exact().is_none())?;
    let body = std::mem::take(request.body_mut());
    let limited = Limited::new(body, usize::try_from(bytes_max).unwrap_or(usize::MAX));
    let is_too_large = Arc::new(AtomicBool::new(false));
    let flag = is_too_large.clone();
    let flagged = limited.map_err(move |error| {
        flag.fetch_or(error.is::<LengthLimitError>(), Ordering::Relaxed);
        io::Error::other(error)
    });
    *request.body_mut() = flagged.boxed_unsync();
    Some(is_too_large)
}

/// Unlike `map_frame`, `map_err` keeps the body's length.
fn hold(body: Body, counted: Counted) -> Body {
    let holding = body.map_err(move |error| {
        let _held = &counted;
        error
    });
    holding.boxed_unsync()
}

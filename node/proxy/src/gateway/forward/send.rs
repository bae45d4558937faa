//! Sends a request to a backend, and to another one while its rule and the retry budget allow that.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use clustermesh_api::manifest::{BackendProtocol, Protocol as Transport};
use clustermesh_ebpf_abi::PROXY_ROUTED_MARK_BIT;
use clustermesh_proxy_core::balance::{Outcome, SharedBalancer};
use clustermesh_proxy_core::route::{Destination, Ended, GatewayPolicy, Plan, Rule};
use http::{Request, Response, StatusCode};
use hyper::body::Body as _;
use tokio::time::{Instant, sleep};

use super::Shared;
use crate::gateway::policy;
use crate::health;
use crate::http::silence::{Awaited, Loss};
use crate::http::{
    Body, ForwardError, Protocol, Replay, Tls, Upstream, answer, forward_kept, is_server_gone,
    is_server_lost, with_head_of,
};
use crate::limits::Limits;
use crate::namespace::Namespace;
use crate::telemetry::Fault;

/// Limit of failed connects for one request.
pub(super) const CONNECTS_MAX: usize = 8;
/// A connect without an answer is given up for another backend after this time, at which a pod's own SYN moves, too.
pub(super) const MOVE_AFTER: Duration = Duration::from_secs(1);
/// Later connects get their whole time, because all backends may be that slow.
pub(super) const MOVES_MAX: usize = 2;
/// Pods end a moment before the node learns of it. After all backends have failed, a request waits so long for new ones.
const NEW_BACKENDS_WITHIN: Duration = Duration::from_secs(3);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The balancers' time.
fn now() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// Carries out what the router has decided. `source`, `mark` and `namespace` are those of its [`Upstream`]s.
#[derive(Clone)]
pub(in crate::gateway) struct Forwarder {
    pub state: Shared,
    pub limits: Limits,
    pub source: Option<IpAddr>,
    pub mark: u32,
    pub namespace: Option<Namespace>,
}

/// One try. The balancer learns its outcome when it is dropped, so also if the request is cancelled.
pub(super) struct Attempt {
    pub address: SocketAddr,
    pub outcome: Outcome,
    balancer: SharedBalancer,
    began: Duration,
}

impl Attempt {
    /// A backend that was `tried` gets the request again if no other is left, unless it is `unreachable`.
    fn begin(
        balancer: SharedBalancer,
        policy: Option<&GatewayPolicy>,
        pinned: Option<SocketAddr>,
        tried: &[SocketAddr],
        unreachable: &[SocketAddr],
    ) -> Option<Self> {
        let (began, random) = (now(), rand::random());
        let allows = |address| policy.is_none_or(|of| of.allows(address, Transport::Tcp));
        let address = balancer.with(|all| {
            if pinned.is_some_and(|address| allows(address) && all.begin(address)) {
                return pinned;
            }
            let except = |left_out: &[SocketAddr]| {
                all.choose_among(began, random, |of| allows(of) && !left_out.contains(&of))
            };
            let address = except(tried).or_else(|| except(unreachable))?;
            all.begin(address).then_some(address)
        })?;
        Some(Self {
            address,
            outcome: Outcome::Abandoned,
            balancer,
            began,
        })
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let now = now();
        let took = now.saturating_sub(self.began);
        if self
            .balancer
            .with(|all| all.finish(self.address, now, took, self.outcome))
        {
            Fault::Ejected.count();
        }
    }
}

/// Why the client gets no response of a backend.
pub(super) enum Failure {
    Forward(ForwardError),
    TimedOut,
    NoBackend,
    NoCertificate,
    NoIdentity,
    Denied,
}

impl Failure {
    fn into_response(self) -> Response<Body> {
        let (fault, status, text) = match self {
            Self::Forward(error) => return error.into_response(),
            Self::Denied => return policy::refusal(),
            Self::TimedOut => (
                Fault::BackendFailed,
                StatusCode::GATEWAY_TIMEOUT,
                "the backend has not answered in time\n",
            ),
            Self::NoBackend => (
                Fault::BackendUnreachable,
                StatusCode::SERVICE_UNAVAILABLE,
                "the Service has no backend\n",
            ),
            Self::NoIdentity => (
                Fault::UnknownClient,
                StatusCode::SERVICE_UNAVAILABLE,
                "the gateway's identity pod does not run on this node\n",
            ),
            Self::NoCertificate => (
                Fault::BackendTls,
                StatusCode::BAD_GATEWAY,
                "the gateway's client certificate is missing or invalid\n",
            ),
        };
        fault.count();
        answer(status, text)
    }
}

impl Forwarder {
    /// Returns the response for the client. `destination` becomes the last backend that was tried.
    pub(in crate::gateway) async fn respond(
        &self,
        client: IpAddr,
        request: &mut Request<Body>,
        rule: &Rule,
        plan: &Plan,
        destination: &mut SocketAddr,
    ) -> Response<Body> {
        match rule.access.as_deref() {
            None => self.deliver(client, request, rule, plan, destination).await,
            // Boxed, because it would make the future of every request large.
            Some(access) => {
                Box::pin(self.guard(client, request, (rule, access), plan, destination)).await
            }
        }
    }

    /// The same after access control.
    pub(in crate::gateway) async fn deliver(
        &self,
        client: IpAddr,
        request: &mut Request<Body>,
        rule: &Rule,
        plan: &Plan,
        destination: &mut SocketAddr,
    ) -> Response<Body> {
        let mut chosen = None;
        let last = &mut chosen;
        let send = move || async move {
            for mirror in &plan.mirrors {
                self.mirror(request, mirror);
            }
            let sent = self.send(request, rule, plan, last).await;
            sent.unwrap_or_else(Failure::into_response)
        };
        let mut response = self
            .limits
            .request(client, &plan.destination.backends, send)
            .await;
        *destination = chosen.unwrap_or(*destination);
        let served_by = chosen.filter(|_| Outcome::of(&response) == Outcome::Served);
        plan.change_response(response.headers_mut(), served_by);
        response
    }

    async fn send(
        &self,
        request: &mut Request<Body>,
        rule: &Rule,
        plan: &Plan,
        chosen: &mut Option<SocketAddr>,
    ) -> Result<Response<Body>, Failure> {
        let deadline = now().saturating_add(rule.timeout.unwrap_or(Duration::MAX));
        let left = move || deadline.saturating_sub(now());
        let body = std::mem::take(request.body_mut());
        let mut retries = rule.retries(request.method(), body.is_end_stream());
        let kept_bytes_max = protocol(&plan.destination).kept_bytes_max();
        let replay = Replay::new(body, retries.replay_bytes_max().max(kept_bytes_max));
        let (mut tried, mut unreachable, mut moves) = (Vec::new(), Vec::new(), 0);
        let mut refusal: Option<(ForwardError, Instant)> = None;
        let mut body = replay.body();
        while unreachable.len() < CONNECTS_MAX {
            if left().is_zero() {
                return Err(Failure::TimedOut);
            }
            let pinned = plan.pinned.filter(|_| tried.is_empty());
            let planned = plan.balancer.clone().filter(|_| tried.is_empty());
            let balancer = planned.or_else(|| self.balancer(&plan.destination));
            let policy = self.state.policy();
            let begin = |of| Attempt::begin(of, policy.as_deref(), pinned, &tried, &unreachable);
            let Some(mut attempt) = balancer.and_then(begin) else {
                match &refusal {
                    Some((ForwardError::Connect(_), until)) if Instant::now() < *until => {}
                    _ => break,
                }
                sleep(POLL_EVERY.min(left())).await;
                continue;
            };
            let (address, balancer) = (attempt.address, attempt.balancer.clone());
            if chosen.replace(address).is_none() {
                balancer.with(|all| all.count_request(attempt.began));
            }
            let mut upstream = self.upstream(&plan.destination, address)?;
            upstream.connect_within = rule.connect_timeout;
            let total = rule.backend_timeout.unwrap_or(Duration::MAX).min(left());
            let idle = rule.idle_timeout.unwrap_or(Duration::MAX);
            let mut copy = with_head_of(request, body);
            let (dialled, awaited) = (Instant::now(), Awaited::default());
            let overdue = async {
                while awaited.is_connecting() {
                    sleep(MOVE_AFTER).await;
                    // A lost packet must not end a session.
                    let is_bound = pinned == Some(address)
                        && !health::read(|losses| losses.is_dead(address.ip()));
                    if awaited.is_connecting()
                        && !is_bound
                        && self.has_other(&plan.destination, address, &tried)
                    {
                        return true;
                    }
                }
                false
            };
            // A request that cannot be repeated elsewhere loses nothing by waiting out a pause.
            let takes_retry = || {
                retries.allows(Ended::Broken)
                    && replay.is_whole()
                    && self.has_other(&plan.destination, address, &tried)
                    && balancer.with(|all| all.take_retry(now()))
            };
            let sent = tokio::select! {
                biased;
                sent = forward_kept(&mut copy, &replay, &upstream, &awaited) => sent.map_err(Failure::Forward),
                () = replay.timed_out(total, idle) => Err(Failure::TimedOut),
                loss = awaited.until_lost(address.ip(), takes_retry) => {
                    if loss == Loss::Moved {
                        // The request has waited for a second, so it needs no backoff.
                        retries.after(Ended::Broken, 0);
                        Fault::Retried.count();
                        attempt.outcome = Outcome::Failed;
                        tried.push(address);
                        body = replay.body();
                        continue;
                    }
                    Err(Failure::Forward(ForwardError::NodeLost))
                }
                true = overdue, if moves < MOVES_MAX => {
                    // It may only be slow, so it does not count as unreachable.
                    Fault::Retried.count();
                    attempt.outcome = Outcome::Failed;
                    tried.push(address);
                    moves += 1;
                    body = replay.body();
                    continue;
                }
            };
            // A backend may only have passed that answer on, so this is a retry like any other.
            let moves_on = sent.as_ref().is_ok_and(is_server_gone)
                && request.method().is_idempotent()
                && replay.is_whole()
                && balancer.with(|all| all.take_retry(now()));
            let sent = if moves_on {
                Err(Failure::Forward(ForwardError::Refused))
            } else {
                sent
            };
            attempt.outcome = match &sent {
                Ok(response) => Outcome::of(response),
                Err(_) if replay.has_failed() => Outcome::Abandoned,
                Err(Failure::TimedOut) if replay.waits_for_client() => Outcome::Abandoned,
                Err(_) => Outcome::Failed,
            };
            drop(attempt);
            let ended = match sent {
                Err(Failure::Forward(error)) if error.is_unsent() => {
                    Fault::Retried.count();
                    tried.push(address);
                    unreachable.push(address);
                    // The rule's connect timeout includes the wait for new backends.
                    let unused = rule
                        .connect_timeout
                        .unwrap_or(Duration::MAX)
                        .saturating_sub(dialled.elapsed());
                    refusal = Some((error, Instant::now() + unused.min(NEW_BACKENDS_WITHIN)));
                    body = replay.body();
                    continue;
                }
                Ok(ref response) if is_server_lost(response) => Ended::Broken,
                Ok(ref response) => Ended::Status(response.status()),
                Err(Failure::TimedOut) => Ended::TimedOut,
                Err(_) => Ended::Broken,
            };
            let wait = retries.after(ended, rand::random());
            let Some(wait) = wait.filter(|_| !left().is_zero()) else {
                return sent;
            };
            if !replay.is_whole() || !balancer.with(|all| all.take_retry(now())) {
                Fault::RetryLimit.count();
                return sent;
            }
            Fault::Retried.count();
            tried.push(address);
            body = replay.body();
            drop(sent);
            sleep(wait.min(left())).await;
        }
        if let Some(backend) = self.denied(&plan.destination) {
            *chosen = Some(backend);
            return Err(Failure::Denied);
        }
        Err(refusal.map_or(Failure::NoBackend, |(error, _)| Failure::Forward(error)))
    }

    fn balancer(&self, to: &Destination) -> Option<SharedBalancer> {
        self.state.read().router.balancer(&to.backends).cloned()
    }

    /// Whether a backend on a living node is left beside the `current` one and those that were `tried`.
    pub(super) fn has_other(
        &self,
        to: &Destination,
        current: SocketAddr,
        tried: &[SocketAddr],
    ) -> bool {
        let policy = self.state.policy();
        let allows = |address| {
            policy
                .as_ref()
                .is_none_or(|of| of.allows(address, Transport::Tcp))
        };
        let fits = |other: SocketAddr| {
            other != current
                && !tried.contains(&other)
                && allows(other)
                && !health::read(|losses| losses.is_dead(other.ip()))
        };
        self.balancer(to)
            .is_some_and(|of| of.with(|all| all.choose_among(now(), 0, fits).is_some()))
    }

    /// Chooses a backend that was not `tried`, or else one of those that is not `unreachable`.
    pub(super) fn begin(
        &self,
        to: &Destination,
        tried: &[SocketAddr],
        unreachable: &[SocketAddr],
    ) -> Option<Attempt> {
        let policy = self.state.policy();
        Attempt::begin(
            self.balancer(to)?,
            policy.as_deref(),
            None,
            tried,
            unreachable,
        )
    }

    /// One of the backends, if network policies allow none.
    pub(super) fn denied(&self, to: &Destination) -> Option<SocketAddr> {
        let policy = self.state.policy()?;
        self.balancer(to)?.with(|all| {
            match all.choose_among(now(), 0, |of| policy.allows(of, Transport::Tcp)) {
                Some(_) => None,
                None => all.choose(now(), 0, &[]),
            }
        })
    }

    pub(super) fn upstream(
        &self,
        to: &Destination,
        address: SocketAddr,
    ) -> Result<Upstream, Failure> {
        let loaded = |key: &String| {
            let certificate = self.state.read().certificates.get(key).cloned();
            certificate.ok_or(Failure::NoCertificate)
        };
        let client = to.client_certificate.as_ref().map(loaded).transpose()?;
        let pod =
            policy::identity_pod(self.state.policy().as_deref()).or(Err(Failure::NoIdentity))?;
        Ok(Upstream {
            address,
            source: self.source,
            mark: pod.as_ref().map_or(self.mark, |_| PROXY_ROUTED_MARK_BIT),
            namespace: pod.or_else(|| self.namespace.clone()),
            dedicated: None,
            connect_within: None,
            protocol: match protocol(to) {
                Protocol::Http1 if self.state.keeps_case() => Protocol::Http1Cased,
                other => other,
            },
            tls: to.tls.clone().map(|settings| Tls { settings, client }),
        })
    }
}

const fn protocol(to: &Destination) -> Protocol {
    match to.protocol {
        BackendProtocol::Http1 => Protocol::Http1,
        BackendProtocol::Http2 => Protocol::H2c,
    }
}

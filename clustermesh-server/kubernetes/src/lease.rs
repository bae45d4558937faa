//! Lets one of several controllers work: the one that holds a Lease, as with Kubernetes' own controllers.

use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::{CONFLICT, reason};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, Error};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

/// Name of the Lease.
const NAME: &str = "clustermesh-controller";
/// A holder that has said nothing for so long is gone.
const LIFE: Duration = Duration::from_secs(15);
/// The holder stops earlier by itself, at the latest one call after this: two never work at once.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// Interval at which waiting controllers look at the Lease, and at which its holder renews it.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Version of the Lease that a waiting controller has seen, and since when. Machines' clocks differ, so only the time
/// since the last change counts.
#[derive(Debug, Default)]
struct Sight(Option<(String, Instant)>);

impl Sight {
    /// Whether `me` may take the Lease as it is at `now`.
    fn is_free(&mut self, lease: &Lease, me: &str, now: Instant) -> bool {
        let holder = lease
            .spec
            .as_ref()
            .and_then(|spec| spec.holder_identity.as_deref());
        if holder.is_none_or(|holder| holder.is_empty() || holder == me) {
            return true;
        }
        let version = lease
            .metadata
            .resource_version
            .as_deref()
            .unwrap_or_default();
        match &self.0 {
            Some((seen, since)) if seen == version => now.duration_since(*since) >= LIFE,
            _ => {
                self.0 = Some((version.to_owned(), now));
                false
            }
        }
    }
}

/// One controller's way to the Lease.
pub struct Leadership {
    api: Api<Lease>,
    me: String,
    held: Option<Lease>,
    /// When the last call that the API server accepted was sent. Its answer may have been late.
    renewed: Instant,
}

impl Leadership {
    /// For the controller `me`, whose name no other one has.
    #[must_use]
    pub fn new(client: &Client, namespace: &str, me: String) -> Self {
        Self {
            api: Api::namespaced(client.clone(), namespace),
            me,
            held: None,
            renewed: Instant::now(),
        }
    }

    /// Returns once this controller leads; calls `seen` when Kubernetes has answered.
    pub async fn acquire(&mut self, mut seen: impl FnMut()) {
        let mut sight = Sight::default();
        let (mut is_told, mut is_faulty) = (false, false);
        loop {
            let looked = timeout(CALL_TIMEOUT, self.look(&mut sight)).await;
            match looked.unwrap_or_else(|_| Err(Error::Service("no answer".into()))) {
                Ok(is_held) => {
                    is_faulty = false;
                    seen();
                    if is_held {
                        info!(me = self.me, "this controller leads");
                        return;
                    }
                    if !std::mem::replace(&mut is_told, true) {
                        info!(me = self.me, "another controller leads; waiting");
                    }
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_faulty, true) {
                        let error = reason(&error);
                        warn!(error, "cannot read or take Lease {NAME}; trying again");
                    }
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn look(&mut self, sight: &mut Sight) -> Result<bool, Error> {
        let found = self.api.get_opt(NAME).await?;
        if let Some(lease) = &found
            && !sight.is_free(lease, &self.me, Instant::now())
        {
            return Ok(false);
        }
        let me = self.me.clone();
        self.write(found, &me).await
    }

    /// Returns when this controller no longer leads.
    pub async fn keep(&mut self) {
        while let Some(left) = HOLD_MAX.checked_sub(self.renewed.elapsed()) {
            sleep(INTERVAL.min(left)).await;
            let (held, me) = (self.held.clone(), self.me.clone());
            let failure = match timeout(CALL_TIMEOUT, self.write(held, &me)).await {
                Ok(Ok(true)) => continue,
                // Another one has written it, and this one waits like any other.
                Ok(Ok(false)) => break,
                Ok(Err(error)) => reason(&error),
                Err(_) => "no answer".to_owned(),
            };
            if self.renewed.elapsed() < INTERVAL * 2 {
                warn!(error = failure, "cannot renew Lease {NAME}; trying again");
            }
        }
        self.held = None;
        warn!(me = self.me, "this controller no longer leads");
    }

    /// Lets another one lead at once.
    pub async fn release(&mut self) {
        if let Some(held) = self.held.take() {
            // Otherwise it ends by itself.
            let _ = timeout(CALL_TIMEOUT, self.write(Some(held), "")).await;
        }
    }

    /// False: somebody else has changed it since `old`.
    async fn write(&mut self, old: Option<Lease>, holder: &str) -> Result<bool, Error> {
        let now = || Some(MicroTime(Timestamp::now()));
        let mut lease = old.unwrap_or_default();
        lease.metadata.name = Some(NAME.to_owned());
        let spec = lease.spec.get_or_insert_with(LeaseSpec::default);
        if spec.holder_identity.as_deref() != Some(holder) {
            spec.acquire_time = now();
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
            spec.holder_identity = Some(holder.to_owned());
        }
        spec.renew_time = now();
        spec.lease_duration_seconds = i32::try_from(LIFE.as_secs()).ok();
        let params = PostParams::default();
        let sent = Instant::now();
        // The version that it was read with makes the API server refuse it if it has changed.
        let written = if lease.metadata.resource_version.is_some() {
            self.api.replace(NAME, &params, &lease).await
        } else {
            self.api.create(&params, &lease).await
        };
        match written {
            Ok(lease) => {
                self.held = Some(lease);
                self.renewed = sent;
                Ok(true)
            }
            Err(Error::Api(status)) if status.code == CONFLICT => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Mutex};

    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// An API server that has one object.
    #[derive(Default)]
    struct Server {
        object: Value,
        writes: u64,
    }

    impl Server {
        /// Returns status and body of an answer. A write that does not know the last one is refused.
        fn answer(&mut self, method: &Method, body: &[u8]) -> (u16, Value) {
            let failure = |code: u16| {
                (
                    code,
                    json!({"kind": "Status", "status": "Failure", "code": code, "message": "", "reason": ""}),
                )
            };
            if method != Method::GET {
                let mut new: Value = serde_json::from_slice(body).unwrap();
                let version = &self.object["metadata"]["resourceVersion"];
                if new["metadata"]["resourceVersion"] != *version {
                    return failure(CONFLICT);
                }
                self.writes += 1;
                new["metadata"]["resourceVersion"] = self.writes.to_string().into();
                self.object = new;
            } else if self.object.is_null() {
                return failure(404);
            }
            (200, self.object.clone())
        }
    }

    /// A way to the server, on which nothing arrives while `is_cut`.
    fn client(server: &Arc<Mutex<Server>>, is_cut: &Arc<AtomicBool>) -> Client {
        let (server, is_cut) = (Arc::clone(server), Arc::clone(is_cut));
        let service = tower::service_fn(move |request: Request<Body>| {
            let (server, is_cut) = (Arc::clone(&server), Arc::clone(&is_cut));
            async move {
                if is_cut.load(Ordering::Relaxed) {
                    std::future::pending::<()>().await;
                }
                let method = request.method().clone();
                let body = request.into_body().collect_bytes().await.unwrap();
                let (status, answer) = server.lock().unwrap().answer(&method, &body);
                let response = Response::builder().status(status);
                let answer = Body::from(answer.to_string().into_bytes());
                Ok::<_, !>(response.body(answer).unwrap())
            }
        });
        Client::new(service, "default")
    }

    #[tokio::test(start_paused = true)]
    async fn a_controller_that_is_cut_off_stops_before_another_one_leads() {
        let server = Arc::new(Mutex::new(Server::default()));
        let (is_cut, never) = (Arc::default(), Arc::default());
        let mut first = Leadership::new(&client(&server, &is_cut), "mesh", "a".to_owned());
        let mut second = Leadership::new(&client(&server, &never), "mesh", "b".to_owned());
        first.acquire(|| {}).await;
        is_cut.store(true, Ordering::Relaxed);
        let stops = async {
            first.keep().await;
            Instant::now()
        };
        let leads = async {
            second.acquire(|| {}).await;
            Instant::now()
        };
        let (stopped, led) = tokio::join!(stops, leads);
        assert!(stopped < led);
        // Back on the network, it finds the other one's Lease.
        is_cut.store(false, Ordering::Relaxed);
        assert!(timeout(LIFE / 2, first.acquire(|| {})).await.is_err());
    }

    fn lease(holder: &str, version: &str) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.resource_version = Some(version.to_owned());
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(holder.to_owned()),
            ..LeaseSpec::default()
        });
        lease
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_taken_from_a_holder_that_stays_silent() {
        let (mut sight, begun) = (Sight::default(), Instant::now());
        assert!(sight.is_free(&lease("", "1"), "a", begun));
        assert!(
            sight.is_free(&lease("a", "1"), "a", begun),
            "after a restart"
        );
        let mut is_free = |version, seconds| {
            let now = begun + Duration::from_secs(seconds);
            sight.is_free(&lease("b", version), "a", now)
        };
        assert!(!is_free("1", 0));
        assert!(!is_free("1", 14));
        assert!(!is_free("2", 15), "it was renewed");
        assert!(!is_free("2", 29));
        assert!(is_free("2", 30));
    }
}

//! HTTP for all mocks: injects the faults that they have in common, then passes a request to its provider.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use clustermesh_cloud::Provider;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::network::single;
use crate::server::{Refusal, Reply, Request, State};
use crate::{Fault, aws, azure, gcp, identity};

impl State {
    fn answer(&mut self, request: &Request) -> Reply {
        if let Some(reply) = identity::answer(self, request) {
            return reply;
        }
        self.requests
            .push(format!("{} {}", request.method, request.path));
        let refuse = match self.provider {
            Provider::Aws => aws::refuse,
            Provider::Gcp => gcp::refuse,
            Provider::Azure => azure::refuse,
        };
        let is_change = request.method != "GET" && !request.get("Action").starts_with("Describe");
        let refusals = [
            (self.has(Fault::Down), Refusal::Down),
            (
                self.has(Fault::Revoked) || !identity::is_authentic(self, request),
                Refusal::Unauthenticated,
            ),
            (self.has(Fault::Throttled), Refusal::Throttled),
            (
                self.has(Fault::ChangesThrottled) && is_change,
                Refusal::Throttled,
            ),
            (self.has(Fault::Denied) && is_change, Refusal::Denied),
        ];
        if let Some((_, refusal)) = refusals.into_iter().find(|(applies, _)| *applies) {
            return refuse(refusal, request);
        }
        if let Some((machine, address)) = self.interference.take_if(|_| is_change) {
            let number = self.network.primary(&machine).unwrap().number;
            self.network.nic_mut(number).held.push(single(address));
        }
        let is_of_last_table = is_change && request.path.contains("/two");
        if let Some(prefix) = self.late_route.take_if(|_| is_of_last_table) {
            self.network.add_foreign_route("two", prefix);
        }
        let changes = self.changes;
        let (Ok(reply) | Err(reply)) = match self.provider {
            Provider::Aws => aws::answer(self, request),
            Provider::Gcp => gcp::answer(self, request),
            Provider::Azure => azure::answer(self, request),
        };
        self.stale.take_if(|(_, calls)| {
            *calls -= 1;
            *calls == 0
        });
        if self.has(Fault::AnswersLost) && self.changes > changes {
            return refuse(Refusal::Down, request);
        }
        reply
    }
}

pub struct Server {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub fn start(listener: TcpListener, state: Arc<Mutex<State>>) -> std::io::Result<Self> {
        listener.set_nonblocking(true)?;
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name("cloud-mock".into())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap();
                runtime.spawn(async move {
                    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                    while let Ok((stream, _)) = listener.accept().await {
                        let state = Arc::clone(&state);
                        let service = service_fn(move |request| serve(Arc::clone(&state), request));
                        tokio::spawn(
                            http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                        );
                    }
                });
                runtime.block_on(stopped).ok();
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.take();
        self.thread.take().map(JoinHandle::join);
    }
}

async fn serve(
    state: Arc<Mutex<State>>,
    request: http::Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let mut parameters: BTreeMap<_, _> =
        form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
            .into_owned()
            .collect();
    if head
        .headers
        .get("content-type")
        .is_some_and(|value| value == "application/x-www-form-urlencoded")
    {
        parameters.extend(form_urlencoded::parse(&body).into_owned());
    }
    let request = Request {
        method: head.method.to_string(),
        path: head.uri.path().into(),
        parameters,
        headers: head.headers,
        body: String::from_utf8_lossy(&body).into(),
    };
    let reply = state.lock().answer(&request);
    let response = reply
        .headers
        .into_iter()
        .fold(Response::builder(), |response, (name, value)| {
            response.header(name, value)
        });
    Ok(response
        .status(reply.status)
        .body(reply.body.into())
        .unwrap())
}

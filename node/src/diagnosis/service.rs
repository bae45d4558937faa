//! `clustermesh.v1.Diagnosis`: checks the caller and the limits, and enters the pod.

use std::path::Path;
use std::sync::Arc;

use clustermesh_node_core::diagnosis::{Backends, Dial, Dropped, Resolve};
use clustermesh_node_core::records::ServiceName;
use clustermesh_process::{CertificateSubject, Drain, Organisation};
use clustermesh_rpc::v1::DiagnosisMessage;
use clustermesh_rpc::v1::diagnosis_server::Diagnosis;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status};
use tracing::info;

use super::drops::{self, OwnPorts};
use super::{DiagnosisFeature, SENDERS_MAX, dial, pod_files, resolve};
use crate::base::state::StoredEndpoint;
use crate::endpoints::is_machine;
use crate::netlink;

type Answer = Result<Response<DiagnosisMessage>, Status>;

/// Serves one client.
pub(super) struct Service {
    pub feature: Arc<DiagnosisFeature>,
    pub caller: CertificateSubject,
    /// The person behind the common name, which all operators share.
    pub user_id: Option<String>,
    pub is_responder: bool,
    pub drain: Drain,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Right {
    Read,
    Send,
}

fn has_right(caller: &CertificateSubject, is_responder: bool, cluster: &str, right: Right) -> bool {
    let is_reading =
        caller.organisation == Organisation::Reader && (right == Right::Read || is_responder);
    caller.cluster == cluster && (caller.organisation == Organisation::Operator || is_reading)
}

fn answer(value: &impl Serialize) -> Answer {
    let json = serde_json::to_vec(value).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(DiagnosisMessage { json: json.into() }))
}

impl Service {
    fn question<T: DeserializeOwned>(
        &self,
        request: &Request<DiagnosisMessage>,
        right: Right,
    ) -> Result<T, Status> {
        if !has_right(
            &self.caller,
            self.is_responder,
            &self.feature.node.config.cluster,
            right,
        ) {
            self.feature.count("denied");
            return Err(Status::permission_denied(match right {
                Right::Read => "only operators and readers of this cluster may ask its agents",
                Right::Send => "only operators and responders of this cluster may make a pod send",
            }));
        }
        serde_json::from_slice(&request.get_ref().json)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    }

    /// Finds the pod, and logs who makes it send.
    fn begin(
        &self,
        name: &str,
        to: &str,
        turns: &Arc<Semaphore>,
    ) -> Result<(StoredEndpoint, OwnedSemaphorePermit), Status> {
        let pods = self.feature.node.pods.borrow().clone();
        let pod = pods.iter().rfind(|pod| pod.workload().to_string() == name);
        let pod =
            pod.ok_or_else(|| Status::not_found(format!("pod {name} does not run on this node")))?;
        let permit = Arc::clone(turns).try_acquire_owned().map_err(|_| {
            self.feature.count("busy");
            Status::resource_exhausted(format!(
                "{SENDERS_MAX} checks are running on this node; try again"
            ))
        })?;
        self.feature.count("sent");
        info!(
            by = self.user_id.as_ref().unwrap_or(&self.caller.common_name),
            pod = name,
            to,
            "a pod sends test packets for an operator"
        );
        Ok((pod.clone(), permit))
    }

    /// Runs `work` in the pod's network namespace, and also returns the drops of its packets.
    async fn inside<T, F>(
        &self,
        pod: &StoredEndpoint,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce(OwnPorts) -> F + Send,
    ) -> Result<(T, Vec<Dropped>), Status>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let ports = OwnPorts::default();
        let work = work(ports.clone());
        // The thread outlives a client that hangs up, so it must hold the permit.
        let work = async move {
            let _permit = permit;
            Ok::<_, netlink::NetlinkError>(work.await)
        };
        let entered = async move {
            if is_machine(pod) {
                return work.await;
            }
            let namespace = netlink::open_namespace(Path::new(&pod.netns))?;
            netlink::inside(namespace, move || work).await
        };
        // A node in reduced mode has no flow records.
        let flows = self.feature.flows.drops(&self.drain).ok();
        let (outcome, drops) = drops::during(entered, flows, &pod.addresses, &ports).await;
        let outcome = outcome.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok((outcome, drops))
    }
}

#[tonic::async_trait]
impl Diagnosis for Service {
    async fn backends(&self, request: Request<DiagnosisMessage>) -> Answer {
        let Backends { namespace, name } = self.question(&request, Right::Read)?;
        let service = ServiceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        self.feature.count("read");
        let node = &self.feature.node;
        let balances = node.signals.reduced.borrow().is_none();
        let used = node
            .reconciler
            .read(|snapshot| snapshot.service_use(&service));
        answer(&used.flatten().filter(|_| balances))
    }

    async fn resolve(&self, request: Request<DiagnosisMessage>) -> Answer {
        let Resolve { pod, name } = self.question(&request, Right::Send)?;
        let (pod, permit) = self.begin(&pod, &name, &self.feature.lookups)?;
        let (offered, asker) = (self.feature.dns.offered(&pod.namespace), pod.clone());
        let work = move |ports: OwnPorts| async move {
            let addresses = asker.addresses.clone();
            let files = tokio::task::spawn_blocking(move || pod_files::read(&asker, offered))
                .await
                .ok()??;
            Some(resolve::look_up(&name, &files, &addresses, &ports).await)
        };
        let (resolved, drops) = self.inside(&pod, permit, work).await?;
        let mut resolved = resolved.ok_or_else(|| {
            Status::failed_precondition("no process of the pod has a readable /etc/resolv.conf; name NAMESPACE/SERVICE or an address")
        })?;
        resolved.drops = drops;
        answer(&resolved)
    }

    async fn dial(&self, request: Request<DiagnosisMessage>) -> Answer {
        let question: Dial = self.question(&request, Right::Send)?;
        question
            .check()
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let backends = Vec::from_iter(question.backends.iter().map(|(address, _)| *address));
        let protocol = match &question.request {
            Some(get) => format!("GET {}{} at", get.host, get.path()),
            None if question.is_udp => "UDP".to_owned(),
            None => "TCP".to_owned(),
        };
        let targets = format!("{protocol} {} and {backends:?}", question.to);
        let (pod, permit) = self.begin(&question.pod, &targets, &self.feature.dials)?;
        let asked = question.clone();
        let (outcome, echoes) = tokio::join!(
            self.inside(&pod, permit, move |ports| dial::dial(asked, ports)),
            dial::echoes(&self.feature.node, &question)
        );
        let (mut dialled, drops) = outcome?;
        for (backend, echoes) in dialled.backends.iter_mut().zip(echoes) {
            backend.echoes = echoes;
        }
        (dialled.drops, dialled.has_sidecar) = (drops, pod.sidecar.is_wanted);
        answer(&dialled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_operators_and_responders_of_this_cluster_may_make_a_pod_send() {
        for (organisation, is_responder, expected) in [
            (Organisation::Operator, false, [true, true]),
            (Organisation::Reader, true, [true, true]),
            (Organisation::Reader, false, [true, false]),
            (Organisation::Observer, true, [false; 2]),
            (Organisation::Node, true, [false; 2]),
            (Organisation::Peer, true, [false; 2]),
            (Organisation::Server, true, [false; 2]),
        ] {
            let caller = CertificateSubject {
                organisation,
                cluster: "east".to_owned(),
                common_name: "x".to_owned(),
            };
            let rights = |cluster| {
                [Right::Read, Right::Send]
                    .map(|right| has_right(&caller, is_responder, cluster, right))
            };
            assert_eq!(rights("east"), expected, "{organisation:?}");
            assert_eq!(rights("west"), [false; 2]);
        }
    }
}

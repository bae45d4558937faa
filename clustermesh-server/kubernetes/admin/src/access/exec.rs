//! Runs a command in a pod: in a probe pod, or beside an agent, which takes some calls only on its Unix socket.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, ListParams};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, stderr, stdout};
use tokio::time::timeout;

use super::Installation;
use crate::cluster::NODE;

/// The container that runs the agent.
pub(crate) const AGENT_CONTAINER: &str = "agent";
/// Most output that is collected from one stream of a command.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// Time limit for a command that only asks the processes beside it.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The pods in which a command runs.
#[derive(Clone, Copy, Debug)]
pub enum Pods<'a> {
    /// The agent of this node.
    Agent(&'a str),
    /// At most so many agents.
    Agents(u32),
    /// All controllers.
    Controllers,
}

/// How a command in a pod has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// With exit code 0.
    Well,
    /// With another one. It has written why.
    Badly,
}

impl Installation {
    /// Returns a running agent's pod and its node: that of `node`, or else any.
    ///
    /// # Errors
    /// There is none, or the user may not list pods.
    pub async fn agent_pod(&self, node: Option<&str>) -> Result<(String, String)> {
        let on_node = node.map_or_else(String::new, |node| format!(",spec.nodeName={node}"));
        let params = ListParams::default()
            .labels(&format!("app.kubernetes.io/name={NODE}"))
            .fields(&format!("status.phase=Running{on_node}"))
            .limit(1);
        let pods = self.api::<Pod>();
        let listed = self
            .call("list pods", "*", None, pods.list(&params))
            .await?;
        let Some(pod) = listed.items.into_iter().next() else {
            let place = node.map_or_else(String::new, |node| format!(" on node {node}"));
            bail!(
                "{self} has no running agent{place}; look at `kubectl {} get pods -o wide`",
                self.flags()
            );
        };
        let node = pod.spec.and_then(|spec| spec.node_name);
        Ok((
            pod.metadata.name.unwrap_or_default(),
            node.unwrap_or_default(),
        ))
    }

    /// Runs the command beside the agent, with this process's standard output and error.
    ///
    /// # Errors
    /// The user may not, or the command does not run to its end.
    pub async fn run_beside_agent(&self, pod: &str, command: Vec<String>) -> Result<Ended> {
        self.exec(
            pod,
            AGENT_CONTAINER,
            command,
            [&mut stdout(), &mut stderr()],
            u64::MAX,
        )
        .await
    }

    /// Runs a command in several pods at once. Returns each output with the name of the agent's node or the controller's pod.
    ///
    /// # Errors
    /// No such pod runs, or the user may not list pods.
    pub async fn outputs_of(
        &self,
        pods: Pods<'_>,
        command: &[&str],
    ) -> Result<Vec<(String, Result<Vec<u8>>)>> {
        let (name, container, limit) = match pods {
            Pods::Agent(node) => {
                let (pod, node) = self.agent_pod(Some(node)).await?;
                return Ok(vec![(
                    node,
                    self.output_of(&pod, AGENT_CONTAINER, command, QUESTION_TIMEOUT)
                        .await,
                )]);
            }
            Pods::Agents(limit) => (NODE, AGENT_CONTAINER, Some(limit)),
            Pods::Controllers => ("clustermesh-controller", "controller", None),
        };
        let params = ListParams {
            limit,
            ..ListParams::default()
        };
        let params = params
            .labels(&format!("app.kubernetes.io/name={name}"))
            .fields("status.phase=Running");
        let api = self.api::<Pod>();
        let listed = self.call("list pods", "*", None, api.list(&params)).await?;
        ensure!(
            !listed.items.is_empty(),
            "{self} has no running pod of {name}"
        );
        let run = |pod: Pod| async move {
            let node = pod
                .spec
                .and_then(|spec| spec.node_name)
                .filter(|_| name == NODE);
            let pod = pod.metadata.name.unwrap_or_default();
            let output = self
                .output_of(&pod, container, command, QUESTION_TIMEOUT)
                .await;
            (node.unwrap_or(pod), output)
        };
        Ok(join_all(listed.items.into_iter().map(run)).await)
    }

    /// Returns the standard output of a command that succeeds within `limit`.
    pub(crate) async fn output_of(
        &self,
        pod: &str,
        container: &str,
        command: &[&str],
        limit: Duration,
    ) -> Result<Vec<u8>> {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        let running = self.exec(
            pod,
            container,
            command,
            [&mut out, &mut err],
            OUTPUT_BYTES_MAX,
        );
        let Ok(ended) = timeout(limit, running).await else {
            bail!(
                "{self}: the command in pod {pod} did not end within {} s",
                limit.as_secs()
            );
        };
        ensure!(
            ended? == Ended::Well,
            "{self}: the command in pod {pod} failed: {}",
            String::from_utf8_lossy(&err).trim()
        );
        Ok(out)
    }

    async fn exec(
        &self,
        pod: &str,
        container: &str,
        command: Vec<String>,
        [own_out, own_err]: [&mut (dyn AsyncWrite + Send + Unpin); 2],
        bytes_max: u64,
    ) -> Result<Ended> {
        let (pods, params) = (
            self.api::<Pod>(),
            AttachParams::default().container(container),
        );
        let started = pods.exec(pod, command, &params);
        let mut process = self
            .call("get and create pods/exec", pod, None, started)
            .await?;
        let streams = (process.stdout(), process.stderr(), process.take_status());
        let (Some(out), Some(err), Some(status)) = streams else {
            bail!("the command in pod {pod} has no output streams");
        };
        let (mut out, mut err) = (out.take(bytes_max), err.take(bytes_max));
        tokio::try_join!(copy(&mut out, own_out), copy(&mut err, own_err))?;
        tokio::try_join!(own_out.flush(), own_err.flush())?;
        let status = status
            .await
            .with_context(|| format!("the connection to pod {pod} ended before the command"))?;
        match (status.status.as_deref(), status.reason.as_deref()) {
            (Some("Success"), _) => Ok(Ended::Well),
            (_, Some("NonZeroExitCode")) => Ok(Ended::Badly),
            _ => bail!(
                "cannot run the command in pod {pod}: {}",
                status.message.unwrap_or_default()
            ),
        }
    }
}

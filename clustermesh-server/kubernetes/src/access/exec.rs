//! Runs a command in an agent's pod, for calls that an agent takes only on its Unix socket.

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, ListParams};
use tokio::io::{AsyncWriteExt as _, copy, stderr, stdout};

use super::Installation;
use crate::cluster::NODE;

/// The container that runs the agent.
const CONTAINER: &str = "agent";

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
        let (pods, params) = (
            self.api::<Pod>(),
            AttachParams::default().container(CONTAINER),
        );
        let started = pods.exec(pod, command, &params);
        let mut process = self
            .call("get and create pods/exec", pod, None, started)
            .await?;
        let streams = (process.stdout(), process.stderr(), process.take_status());
        let (Some(mut out), Some(mut err), Some(status)) = streams else {
            bail!("the command in pod {pod} has no output streams");
        };
        let (mut own_out, mut own_err) = (stdout(), stderr());
        tokio::try_join!(copy(&mut out, &mut own_out), copy(&mut err, &mut own_err))?;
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

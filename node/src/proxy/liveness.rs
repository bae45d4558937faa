//! Finds a proxy that runs and does not answer, and leads new connections away from it.
//!
//! The eBPF programs keep redirecting to it. Without a proxy, permissive pods would use clear text, and rules that allow every
//! request would open their port to any protocol.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_process::{ReadyToken, readiness};
use clustermesh_proxy_core::feed::{DIRECTORY_NAME, Item, LIVENESS_SOCKET_NAME};
use tokio::time::sleep;

use super::ProxyFeature;
use crate::base::channels::send_if_new;
use crate::endpoints::readiness::BehindProxy;

const ASK_EVERY: Duration = Duration::from_millis(500);
/// Intervals without an answer. They are counted, so that a pause of the agent itself is only one.
const SILENT_INTERVALS_MAX: u32 = 6;

/// Asks for ever, while the node has work for a proxy.
pub(super) async fn run(proxy: Arc<ProxyFeature>) -> anyhow::Result<()> {
    let directory = proxy.node.config.run_dir.join(DIRECTORY_NAME);
    let socket = directory.join(LIVENESS_SOCKET_NAME);
    let is_needed = || proxy.has_entry(|item| !matches!(item, Item::Telemetry(_)));
    let (mut entries, mut unready) = (proxy.sources.entries.subscribe(), None);
    loop {
        while !is_needed() {
            proxy.note_hang(false, &mut unready);
            entries.changed().await?;
        }
        // One question stays open until the proxy answers or ends, so its backlog never fills.
        let (mut answer, mut silent) = (pin!(readiness::pending(&socket)), 0_u32);
        let answer = loop {
            tokio::select! {
                biased;
                answer = &mut answer => break answer,
                () = sleep(ASK_EVERY) => silent = silent.saturating_add(1),
            }
            if silent >= SILENT_INTERVALS_MAX {
                proxy.note_hang(is_needed(), &mut unready);
            }
        };
        // Nobody listens without a proxy.
        let is_stuck = answer.is_ok_and(|stuck| !stuck.is_empty());
        proxy.note_hang(is_stuck, &mut unready);
        sleep(ASK_EVERY).await;
    }
}

impl ProxyFeature {
    fn note_hang(&self, hangs: bool, unready: &mut Option<ReadyToken>) {
        if hangs && unready.is_none() {
            let startup = &self.node.signals.startup;
            *unready = Some(startup.token("an answer of clustermesh-proxy, which hangs"));
        } else if !hangs {
            *unready = None;
        }
        let ports = hangs.then(|| self.ports_behind());
        self.prober.set_behind_hung_proxy(ports.unwrap_or_default());
        send_if_new(&self.hangs, hangs);
    }

    /// The ports of local pods that clients reach through the proxy.
    fn ports_behind(&self) -> BehindProxy {
        let grants = self.policy.http_grants().unwrap_or_default();
        let with_mtls = self.policy.mtls_members().unwrap_or_default().own;
        let pods = self.node.pods.borrow().clone();
        let mut behind = BehindProxy::new();
        for pod in pods.iter() {
            let own = grants.get(&pod.identity).into_iter().flatten();
            let ports = own.filter(|of| !of.is_egress).flat_map(|of| &of.ports);
            let ports: Option<BTreeSet<u16>> =
                (!with_mtls.contains(&pod.identity)).then(|| ports.copied().collect());
            behind.extend(pod.addresses.iter().map(|of| (*of, ports.clone())));
        }
        behind
    }
}

//! Pods whose sockets keep their VIPs for a sidecar. Socket calls find them by their network namespace, packets by their flags.

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{ENDPOINT_BALANCED, INTERFACE_BALANCED, INTERFACE_SIDECAR};
use clustermesh_node_core::records::WorkloadName;
use tracing::{info, warn};

use super::Endpoints;
use crate::base::state::{Sidecar, StoredEndpoint};
use crate::endpoints::{is_machine, network_cookie};

/// Limit of the pods that the status names.
const FAULTS_NAMED_MAX: usize = 8;

/// Warnings about the pods whose sockets are balanced against their wish.
pub fn sidecar_faults(pods: &[StoredEndpoint]) -> Vec<String> {
    let is_ignored = |pod: &&StoredEndpoint| pod.sidecar.is_wanted && pod.sidecar.cookie == 0;
    let fault = |pod: &StoredEndpoint| {
        let pod = pod.workload();
        format!(
            "the sidecar of {pod} sees backends in place of VIPs. Turning socket load balancing off needs a pod, and Linux 5.14"
        )
    };
    pods.iter()
        .filter(is_ignored)
        .take(FAULTS_NAMED_MAX)
        .map(fault)
        .collect()
}

/// The state of a new pod.
pub(super) async fn of(is_wanted: bool, pod: &WorkloadName, netns: &str) -> Sidecar {
    if !is_wanted {
        return Sidecar::default();
    }
    let cookie = match network_cookie(netns).await {
        Ok(0) => Err("this needs Linux 5.14".to_owned()),
        found => found.map_err(|error| error.to_string()),
    };
    let cookie = cookie.inspect(|_| info!(%pod, "the pod keeps its VIPs for a sidecar"));
    let cookie = cookie.unwrap_or_else(|error| {
        warn!(%pod, error, "cannot turn socket load balancing off for a pod; its sidecar sees backends in place of VIPs");
        0
    });
    Sidecar { is_wanted, cookie }
}

/// Follows a change of the pod's Workload. The cookie stays, because open connections still need their NAT.
pub(super) async fn change(pod: &mut StoredEndpoint, is_wanted: bool) {
    if pod.sidecar.cookie == 0 && !is_machine(pod) {
        pod.sidecar = of(is_wanted, &pod.workload(), &pod.netns).await;
    }
    pod.sidecar.is_wanted = is_wanted;
}

pub(super) const fn endpoint_flags(sidecar: Sidecar) -> u32 {
    if sidecar.cookie == 0 {
        0
    } else {
        ENDPOINT_BALANCED
    }
}

pub(super) const fn interface_flags(sidecar: Sidecar) -> u32 {
    match sidecar {
        Sidecar { cookie: 0, .. } => 0,
        Sidecar {
            is_wanted: true, ..
        } => INTERFACE_BALANCED | INTERFACE_SIDECAR,
        Sidecar { .. } => INTERFACE_BALANCED,
    }
}

fn entry(sidecar: Sidecar) -> Option<(u64, u32)> {
    (sidecar.is_wanted && sidecar.cookie != 0).then_some((sidecar.cookie, 1))
}

impl Endpoints {
    /// The pod's flags must be written first, so that no packet for a VIP misses its DNAT.
    pub(super) fn map_sidecar(&self, sidecar: Sidecar) -> Result<(), Error> {
        match entry(sidecar) {
            Some(entry) => self.maps.sidecars.upsert(&[entry]),
            None => self.maps.sidecars.delete(&[sidecar.cookie]),
        }
    }

    pub(super) fn fill_sidecars(&self, pods: &[StoredEndpoint]) -> Result<(), Error> {
        let wanted = pods.iter().filter_map(|pod| entry(pod.sidecar));
        self.maps.sidecars.replace_all(&wanted.collect())
    }
}

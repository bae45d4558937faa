//! Gives the proxy the HTTP rules of this node's pods, and tells the eBPF programs where the proxy is.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_process::Drain;
use clustermesh_process::feed::Entries;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_proxy_core::feed::{DEVICE, Device, Item};
use clustermesh_proxy_core::policy::{Grant, Workload};
use nix::net::if_::if_nametoindex;

use super::ProxyFeature;
use crate::base::ticks;
use crate::contract::inputs::Input;
use crate::encryption::EncryptionFeature;
use crate::endpoints::is_machine;
use crate::policy::PolicyFeature;

static CAPACITY: Step = Step::new(
    Purpose::Limit,
    "L7 visibility and audit mode name too many ports on this node",
);

/// The kernel removes the proxy's device a moment after the proxy has ended, and says nothing on the feed.
const DEVICE_POLLED_EVERY: Duration = Duration::from_secs(1);

/// Limit of a node's ports for L7 visibility and audit mode. The proxy's other listeners are left to HTTP rules.
const OBSERVED_PORTS_MAX: usize = 256;
/// Key of the entry that has those ports.
const VISIBILITY: &str = "visibility";

/// Follows the rules until the drain.
pub(super) async fn run(
    proxy: Arc<ProxyFeature>,
    mut input: Input,
    drain: Drain,
) -> anyhow::Result<()> {
    let node = &proxy.node;
    let policy = Arc::clone(&proxy.policy);
    let encryption = node.features.get::<EncryptionFeature>()?;
    let (mut pods, mut serving) = (node.pods.clone(), proxy.serving());
    let mut underlay = node.signals.underlay.subscribe();
    // Another source may be the first to need the proxy.
    let mut needed = proxy.sources.entries.subscribe();
    let mut hangs = proxy.hangs.subscribe();
    let mut polls = ticks::every(DEVICE_POLLED_EVERY);
    let mut attached = None;
    let (mut is_behind, mut reported, mut had_proxy) = (false, None, None);
    let mut listening = BTreeSet::new();
    loop {
        let is_watched = attached != Some(None) || reported.is_some() || *serving.borrow();
        let has_changed = tokio::select! {
            () = input.changed() => true,
            Ok(()) = pods.changed() => true,
            Ok(()) = serving.changed() => true,
            Ok(()) = hangs.changed() => true,
            Ok(()) = underlay.changed() => true,
            Ok(()) = needed.changed() => false,
            () = polls.tick(), if is_watched => is_behind,
            () = drain.draining() => return Ok(()),
        };
        let mut published = None;
        if has_changed {
            let pass = input.begin();
            let device = Device {
                mtu_bytes: underlay.borrow().pod_mtu,
                segments_max: encryption.segments_max(),
            };
            let ports = observed_ports(&policy);
            if let Some(entries) = entries(&proxy, &policy, device, &ports) {
                let has_hung = async { hangs.wait_for(|hangs| *hangs).await.is_ok() };
                tokio::select! {
                    biased;
                    is_confirmed = proxy.rules.publish(entries) => published = Some((pass, is_confirmed)),
                    true = has_hung => published = Some((pass, false)),
                    () = drain.draining() => return Ok(()),
                }
                let is_confirmed = matches!(published, Some((_, true)));
                listening = if is_confirmed { ports } else { BTreeSet::new() };
            }
        }
        let can_redirect = !node.excludes_proxy() && node.signals.reduced.borrow().is_none();
        let device = if_nametoindex(DEVICE).ok().filter(|_| can_redirect);
        let has_proxy = device.is_some() || (can_redirect && *serving.borrow());
        if had_proxy.replace(has_proxy) != Some(has_proxy) {
            policy.set_has_proxy(has_proxy).await;
        }
        if attached != Some(device) {
            let outcome = proxy.endpoints.attach_proxy(device);
            let failure =
                "cannot attach the eBPF programs to the proxy, so its connections are dropped";
            proxy.findings.note(&KERNEL_WRITE_FAILS, &outcome, failure);
            attached = outcome.ok().map(|()| device);
        }
        // A port without a listener would refuse connections, so the kernel gets it only after the proxy.
        let is_faulty = proxy
            .fault
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some();
        let observed = if is_faulty || *hangs.borrow() {
            BTreeSet::new()
        } else {
            listening.clone()
        };
        policy.set_observed_ports(&observed).await;
        if let Some((pass, is_confirmed)) = published {
            // A proxy that has not connected again yet still enforces older rules.
            is_behind = attached.is_none() || (device.is_some() && !is_confirmed);
            if !is_behind {
                input.finish(pass);
            }
        }
        let problem = proxy.problem();
        if problem != reported {
            reported = problem;
            node.inputs.report_again();
        }
    }
}

/// The ports of L7 visibility, within their limit.
fn observed_ports(policy: &PolicyFeature) -> BTreeSet<u16> {
    let wanted = policy.wanted_ports();
    CAPACITY.set(
        (wanted.len() > OBSERVED_PORTS_MAX).then(|| {
            format!("all but the lowest {OBSERVED_PORTS_MAX} bypass the proxy; name fewer")
        }),
    );
    wanted.into_iter().take(OBSERVED_PORTS_MAX).collect()
}

/// `None` until the policies have been compiled.
fn entries(
    proxy: &ProxyFeature,
    policy: &PolicyFeature,
    device: Device,
    observed_ports: &BTreeSet<u16>,
) -> Option<Entries<Item>> {
    let pods = proxy.node.pods.borrow().clone();
    let underlay = proxy.node.signals.underlay.borrow().addresses.clone();
    let workload = |identity: u32, grants| {
        let mut addresses = BTreeSet::new();
        for pod in pods.iter().filter(|pod| pod.identity == identity) {
            addresses.extend(&pod.addresses);
            if is_machine(pod) {
                addresses.extend(&underlay);
            }
        }
        Workload { addresses, grants }
    };
    let mut entries = Entries::new();
    for (identity, grants) in policy.http_grants()? {
        let enforced = Item::Policy(workload(identity, grants));
        entries.insert(identity.to_string(), enforced.into());
    }
    if !observed_ports.is_empty() {
        // This grant allows nothing. It only opens the listeners.
        let grants = vec![Grant {
            ports: observed_ports.clone(),
            ..Grant::default()
        }];
        let listeners = Item::Policy(Workload {
            grants,
            ..Workload::default()
        });
        entries.insert(VISIBILITY.to_owned(), listeners.into());
    }
    if !entries.is_empty() {
        entries.insert("device".to_owned(), Item::Device(device).into());
    }
    for (identity, grants) in policy.audited_grants() {
        let audited = Item::Audit(workload(identity, grants));
        entries.insert(format!("audit/{identity}"), audited.into());
    }
    Some(entries)
}

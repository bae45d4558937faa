//! Follows members, pods and SVIDs, and publishes them to the proxy.

use std::collections::BTreeSet;

use clustermesh_node_core::spiffe::Cache;
use clustermesh_process::feed::Entries;
use clustermesh_proxy_core::feed::{DEVICE, Device, Item};
use clustermesh_proxy_core::mtls::{self, Svid, Workload};
use nix::net::if_::if_nametoindex;
use tracing::debug;

use super::{Applied, MtlsFeature};
use crate::base::state::StoredEndpoint;
use crate::contract::inputs::Input;
use crate::endpoints::is_machine;
use crate::policy::Members;
use crate::spiffe::holder;

const AUDITED: &str = "workloads of this node have the label clustermesh.io/mtls, and the agent has policy_mode = \"audit\": they \
     accept clear text, and their peers' tunnels fail. Remove the label or that setting";
const UNABLE: &str = "mTLS selects workloads of this node, and is not available in reduced mode, or with chaining that lacks \
     Linux 5.14. Connections that need it are dropped. Give them the label clustermesh.io/mtls=disabled, \
     and remove `authentication` from their rules";
const NO_ISSUER: &str = "mTLS selects workloads of this node, and the cluster issues no SVIDs: connections that need it fail. Set \
     the Helm value spiffe.enabled=true, or add [spiffe] to the server's configuration";

pub(super) async fn run(feature: &MtlsFeature, mut input: Input) {
    let node = &feature.node;
    let (mut pods, mut svids) = (node.pods.clone(), feature.spiffe.svids());
    let mut underlay = node.signals.underlay.subscribe();
    let (mut published, mut is_used) = (None, false);
    loop {
        tokio::select! {
            () = input.changed() => {}
            Ok(()) = pods.changed() => {}
            Ok(()) = svids.changed(), if is_used => {}
            Ok(()) = underlay.changed(), if is_used => {}
        }
        let pass = input.begin();
        let Some(members) = feature.policy.mtls_members() else {
            continue;
        };
        let present = pods.borrow_and_update().clone();
        let own = present
            .iter()
            .filter(|pod| members.own.contains(&pod.identity));
        let own: Vec<&StoredEndpoint> = own.collect();
        is_used = !members.own.is_empty();
        let (entries, fault) = {
            let cache = svids.borrow_and_update();
            let fault = feature.fault(&members, &own, &cache);
            (feature.entries(&members, &own, &cache), fault)
        };
        if published.as_ref() != Some(&entries) {
            let (source, run_dir) = (&feature.source, &node.config.run_dir);
            source.publish_to_running(entries.clone(), run_dir).await;
            published = Some(entries);
            // The proxy may just have created its device, which the agent would notice only a second later.
            if is_used
                && feature.can_redirect()
                && let Ok(device) = if_nametoindex(DEVICE)
                && let Err(error) = feature.endpoints.attach_proxy(Some(device))
            {
                debug!(%error, "cannot attach the eBPF programs to the proxy; its own task retries");
            }
        }
        let pods = own.iter().map(|pod| pod.ifindex).collect();
        let is_new = feature.applied.borrow().fault != fault;
        feature.applied.send_replace(Applied { pods, fault });
        if is_new {
            node.inputs.report_again();
        }
        input.finish(pass);
    }
}

impl MtlsFeature {
    fn can_redirect(&self) -> bool {
        !self.node.excludes_proxy() && self.node.signals.reduced.borrow().is_none()
    }

    fn entries(&self, members: &Members, own: &[&StoredEndpoint], cache: &Cache) -> Entries<Item> {
        let mut entries = Entries::new();
        if members.own.is_empty() || !self.can_redirect() {
            return entries;
        }
        let segments_max = self.encryption.segments_max();
        let underlay = self.node.signals.underlay.borrow();
        let device = Device {
            mtu_bytes: underlay.pod_mtu,
            segments_max,
        };
        entries.insert("device".to_owned(), Item::Device(device).into());
        let mut put = |key: String, item| entries.insert(key, Item::Mtls(item).into());
        for pod in own {
            let holder = holder(pod);
            let mut addresses: BTreeSet<_> = pod.addresses.iter().copied().collect();
            if is_machine(pod) {
                addresses.extend(&underlay.addresses);
            }
            let workload = Workload {
                ifindex: holder.ifindex,
                identity: pod.identity,
                addresses,
                svid: cache.svid_for_tunnels(&holder).map(|svid| Svid {
                    id: svid.id.clone(),
                    chain: svid.certificate.0.to_vec(),
                    key: svid.key.0.to_vec(),
                }),
            };
            put(
                format!("pod/{}", holder.ifindex),
                mtls::Item::Workload(workload),
            );
        }
        for (domain, roots) in cache.bundles() {
            let (key, domain) = (format!("bundle/{domain}"), domain.clone());
            let roots = roots.0.to_vec();
            let cutoff_seconds = cache.cutoff_seconds(&domain);
            put(
                key,
                mtls::Item::Bundle {
                    domain,
                    roots,
                    cutoff_seconds,
                },
            );
        }
        for (&identity, id) in members.spiffe_ids.iter() {
            let id = cache.issued_id(id);
            put(
                format!("member/{identity}"),
                mtls::Item::Member { identity, id },
            );
        }
        entries
    }

    fn fault(&self, members: &Members, own: &[&StoredEndpoint], cache: &Cache) -> Option<String> {
        if members.is_ignored {
            return Some(AUDITED.to_owned());
        }
        own.first()?;
        if !self.can_redirect() {
            return Some(UNABLE.to_owned());
        }
        if !cache.is_on() {
            return Some(NO_ISSUER.to_owned());
        }
        let mut missing = own
            .iter()
            .filter_map(|pod| Some((pod.workload(), cache.svid(&holder(pod)).err()?)));
        let (pod, reason) = missing.next()?;
        let count = missing.count() + 1;
        let effect = if own
            .iter()
            .all(|pod| cache.svid_for_tunnels(&holder(pod)).is_some())
        {
            "They use their expired ones, which fail at nodes that still hear from this cluster's servers"
        } else {
            "Their connections with mTLS fail"
        };
        Some(format!(
            "workloads with mTLS and without an SVID: {count}, such as {pod}. {effect}: {reason}"
        ))
    }
}

//! Reads what `install` has to know about a cluster.

use anyhow::Result;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::choose::{Survey, plugin};
use super::foreign;
use crate::access::Installation;
use crate::cluster::CA;

const SYSTEM: &str = "kube-system";
/// Running pods whose addresses are looked at.
const PODS_MAX: u32 = 500;

/// Reads only the nodes.
pub(super) async fn nodes(cluster: &Installation) -> Result<Survey> {
    let (nodes, all) = (
        Api::<Node>::all(cluster.client().clone()),
        ListParams::default(),
    );
    let listed = cluster.context().call("list nodes", None, nodes.list(&all));
    Ok(Survey {
        nodes: listed.await?.items,
        ..Survey::default()
    })
}

pub(super) async fn take(cluster: &Installation) -> Result<Survey> {
    let (context, client) = (cluster.context(), || cluster.client().clone());
    let (nodes, sets) = (Api::<Node>::all(client()), Api::<DaemonSet>::all(client()));
    let (pods, system_pods) = (
        Api::<Pod>::all(client()),
        Api::<Pod>::namespaced(client(), SYSTEM),
    );
    let (namespaces, maps) = (
        Api::<Namespace>::all(client()),
        Api::<ConfigMap>::namespaced(client(), SYSTEM),
    );
    let services = Api::<Service>::namespaced(client(), "default");
    let all = ListParams::default();
    let networked = all
        .clone()
        .fields("status.phase=Running,spec.hostNetwork=false")
        .limit(PODS_MAX);
    let managers = all.clone().labels("component=kube-controller-manager");
    let (nodes, sets, pods, managers, system, api) = tokio::try_join!(
        context.call("list nodes", None, nodes.list(&all)),
        context.call("list daemonsets", None, sets.list(&all)),
        context.call("list pods", None, pods.list(&networked)),
        context.call("list pods", None, system_pods.list(&managers)),
        context.call("get namespaces", None, namespaces.get_opt(SYSTEM)),
        context.call("get services", None, services.get_opt("kubernetes")),
    )?;
    let mut settings = Vec::new();
    for container in managers
        .into_iter()
        .filter_map(|pod| pod.spec)
        .flat_map(|spec| spec.containers)
    {
        let words: Vec<String> = [container.command, container.args]
            .into_iter()
            .flatten()
            .flatten()
            .collect();
        settings.push(("kube-controller-manager", words.join(" ")));
    }
    for name in ["kubeadm-config", "kube-proxy"] {
        let map = context
            .call("get configmaps", None, maps.get_opt(name))
            .await?;
        let texts = map
            .and_then(|map| map.data)
            .unwrap_or_default()
            .into_values();
        settings.extend(texts.map(|text| (name, text)));
    }
    let records = cluster.api::<ConfigMap>();
    let record = cluster.call("get configmaps", CA, None, records.get_opt(CA));
    let earlier_pod_cidr = record.await?.and_then(|map| map.data?.remove("podCIDRs"));
    // The DaemonSet of another kind of node, or one that is switched off, has no pods.
    let has_pods = |set: &DaemonSet| {
        set.status
            .as_ref()
            .is_some_and(|status| status.desired_number_scheduled > 0)
    };
    let mut survey = Survey {
        context: context.name.clone(),
        uid: system
            .and_then(|namespace| namespace.uid())
            .unwrap_or_default(),
        nodes: nodes.items,
        daemon_sets: sets.into_iter().filter(has_pods).collect(),
        pods: pods.items,
        api_service: api.and_then(|service| service.spec?.cluster_ip?.parse().ok()),
        settings,
        earlier_pod_cidr,
        ..Survey::default()
    };
    if survey.daemon_set(&plugin::CALICO).is_some() {
        (survey.ip_pools, survey.felix_configurations) = tokio::try_join!(
            foreign::list(cluster, foreign::CALICO, "IPPool"),
            foreign::list(cluster, foreign::CALICO, "FelixConfiguration"),
        )?;
    }
    if survey.daemon_set(&[plugin::AZURE]).is_some() {
        survey.node_network_configs =
            foreign::list(cluster, foreign::AZURE, "NodeNetworkConfig").await?;
    }
    Ok(survey)
}

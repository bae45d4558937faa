//! Decides about connectors, the mode for clusters in which no agent can run behind the CNI plugin. Pure.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use ipnetwork::IpNetwork;
use serde_json::Value;

use super::plugin::{addresses, cidr, without_hook};
use super::{Plan, Survey, configured, widened};
use crate::cluster::{internal_addresses, pod_cidrs};

const KEY: &str = "connector.enabled";
const GUIDE: &str = "docs/guides/connectors.md";

/// Returns `None` if the cluster gets agents. Otherwise returns the cluster's own networks, which the mesh must avoid.
pub(super) fn choose(survey: &Survey, plan: &mut Plan) -> Result<Option<Vec<IpNetwork>>> {
    let found = without_hook(survey);
    if let Some((sign, name)) = found
        .as_ref()
        .filter(|_| plan.given("cni.chaining").is_none())
    {
        let reason = format!("{name} ({sign}) leaves no hook for agents");
        plan.choose(KEY, true, &reason);
    }
    if !is_on(plan) {
        return Ok(None);
    }
    let mut nodes = survey.nodes.iter().flat_map(internal_addresses);
    ensure!(
        survey.nodes.is_empty() || nodes.any(|address| address.is_ipv4()),
        "its nodes have no IPv4 address, and connectors are IPv4 only: {GUIDE}"
    );
    plan.notes.push(format!(
        "mode: connectors. The CNI plugin stays, and a Deployment carries Services with a ServiceExport, encrypted. This mode lacks \
         traffic between pods' addresses, policies by a peer's identity, global Services by annotation, headless and IPv6 Services, \
         and all features of agents: {GUIDE}"
    ));
    if found.is_some_and(|(_, name)| name == "Cilium") {
        let note = "if you manage Cilium's Helm values, a Cilium peer has more features: docs/guides/cilium.md";
        plan.notes.push(note.to_owned());
    }
    Ok(Some(networks(survey)))
}

fn is_on(plan: &Plan) -> bool {
    plan.given(KEY).and_then(Value::as_bool) == Some(true)
        || plan.chosen.iter().any(|choice| choice.key == KEY)
}

/// Many such plugins have their own ranges, which only their pods reveal.
fn networks(survey: &Survey) -> Vec<IpNetwork> {
    let nodes = survey.nodes.iter().flat_map(internal_addresses);
    let used = nodes.chain(survey.pods.iter().flat_map(addresses));
    let used = used.filter(IpAddr::is_ipv4).map(IpNetwork::from);
    let of_nodes = survey.nodes.iter().flat_map(pod_cidrs);
    let of_nodes: Vec<IpNetwork> = of_nodes.filter_map(|cidr| cidr.parse().ok()).collect();
    let settings = survey.settings.iter();
    let named = settings.filter_map(|(_, text)| configured(text)).flatten();
    let pools = survey
        .ip_pools
        .iter()
        .filter_map(|of| cidr(&of["spec"]["cidr"]));
    used.chain(widened(&of_nodes, true))
        .chain(named)
        .chain(pools)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use crate::install::choose::choose;
    use crate::install::choose::tests::{daemon_set, refusal, survey, values};

    use super::*;

    fn cluster(set: &str, address: &str) -> Survey {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        let mut found = survey(&[json!({"metadata": {"name": "n1"}, "status": status})]);
        found.daemon_sets = vec![daemon_set(set, "")];
        found
    }

    #[test]
    fn a_cluster_without_a_hook_gets_connectors_and_is_told_what_they_lack() {
        for set in ["anetd", "cilium", "ovnkube-node"] {
            let found = cluster(set, "172.31.5.4");
            let chosen = values(&found);
            assert_eq!(chosen["connector"], json!({"enabled": true}));
            assert!(chosen["cni"].is_null(), "{chosen}");
            let notes = choose(&found, &json!({})).unwrap().notes.join("\n");
            assert!(notes.contains("mode: connectors") && notes.contains("lacks"));
            let off = json!({"connector": {"enabled": false}});
            assert!(refusal(&found, &off).contains(KEY));
        }
        assert!(refusal(&cluster("cilium", "fd00::4"), &json!({})).contains("IPv4"));
    }

    #[test]
    fn calicos_ebpf_dataplane_gets_connectors_outside_its_pools() {
        let mut found = cluster("calico-node", "172.31.5.4");
        found.felix_configurations = vec![json!({"spec": {"bpfEnabled": true}})];
        let first = values(&found);
        assert_eq!(first["connector"], json!({"enabled": true}));
        assert!(first["cni"].is_null(), "{first}");
        let range = &first["cluster"]["podCIDR"];
        found.ip_pools = vec![json!({"spec": {"cidr": range}})];
        assert_ne!(&values(&found)["cluster"]["podCIDR"], range);
    }

    #[test]
    fn the_range_of_connectors_avoids_the_clusters_pods_behind_any_plugin() {
        let mut found = cluster("weave-net", "172.31.5.4");
        let range = |found: &Survey| -> IpNetwork {
            let plan = choose(found, &json!({"connector": {"enabled": true}})).unwrap();
            from_value::<String>(plan.values()["cluster"]["podCIDR"].clone())
                .unwrap()
                .parse()
                .unwrap()
        };
        let first = range(&found);
        let pod = json!({"status": {"podIPs": [{"ip": first.broadcast().to_string()}]}});
        found.pods.push(from_value(pod).unwrap());
        let second = range(&found);
        assert_ne!(second, first);
        found.settings = vec![("kubeadm-config", format!("podSubnet: {second}"))];
        assert!(![first, second].contains(&range(&found)));
    }
}

//! Finds the TCP address at which clusters of other networks reach a cluster's servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::Endpoint;
use clustermesh_kubernetes_core::entry_point::SERVICE;
use k8s_openapi::api::core::v1::{Event, Node, Service};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use crate::access::Installation;
use crate::cluster::{SERVER_LABEL, Said as _, public_addresses};
use crate::settings::{apply_defaults, parse};

/// Keys of the chart's ConfigMap.
const TYPE: &str = "entryPointType";
const ADDRESS: &str = "entryPointAddress";
/// A server tries them in turn, each for three seconds.
const ENDPOINTS_MAX: usize = 8;
const PAGE_NODES: u32 = 50;
/// Events of the Service that are read, and those that are shown.
const EVENTS_READ_MAX: u32 = 200;
const EVENTS_SHOWN_MAX: usize = 3;

/// Returns the URLs of the cluster's entry point; none if it has none.
pub(super) async fn endpoints(cluster: &Installation) -> Result<Vec<String>> {
    let setting = |key: &str| cluster.setting(key).filter(|text| !text.is_empty());
    if let Some(address) = setting(ADDRESS) {
        let url = given(address).with_context(|| {
            format!("entryPoint.address of {cluster} is {address:?}; expected HOST:PORT")
        })?;
        return Ok(vec![url]);
    }
    let Some(kind) = setting(TYPE) else {
        return Ok(Vec::new());
    };
    let services = cluster.api::<Service>();
    let service = cluster.call("get services", SERVICE, None, services.get(SERVICE));
    let service = service.await?;
    if kind == "LoadBalancer" {
        if let Some(urls) = of_load_balancer(&service) {
            return Ok(urls);
        }
        let uid = service.uid().unwrap_or_default();
        let params = ListParams::default()
            .fields(&format!("involvedObject.uid={uid}"))
            .limit(EVENTS_READ_MAX);
        let events = cluster.api::<Event>();
        let events = cluster.call("list events", "*", None, events.list(&params));
        // The user need not be allowed to read them.
        let events = events.await.map(|list| list.items).unwrap_or_default();
        let reason = why_no_address(events);
        let mut pending = cluster.pending("the entry point", &reason);
        pending.objects = "services,events";
        return Err(pending.into());
    }
    of_node_port(&service, &public_nodes(cluster.client(), true).await?).with_context(|| {
        format!(
            "no node of {cluster} has an ExternalIP. Set entryPoint.address to a HOST:PORT that leads to the node port of {SERVICE}"
        )
    })
}

/// Only the Service's events tell why a provider refuses it.
fn why_no_address(mut events: Vec<Event>) -> String {
    events.sort_by_key(|event| {
        let last = event.last_timestamp.as_ref();
        let time = last.or(event.metadata.creation_timestamp.as_ref());
        std::cmp::Reverse(time.cloned())
    });
    events.truncate(EVENTS_SHOWN_MAX);
    let line = |event: Event| {
        let [kind, reason, message] =
            [event.type_, event.reason, event.message].map(Option::unwrap_or_default);
        format!("{kind} {reason}: {}", message.trim())
    };
    // Providers repeat their events in turn. In the order of time, each repetition would be printed as a new state.
    let lines: BTreeSet<String> = events.into_iter().map(line).collect();
    let detail = if lines.is_empty() {
        "Without a load balancer, set entryPoint.type=NodePort or entryPoint.address".to_owned()
    } else {
        format!("Its latest events: {}", Vec::from_iter(lines).join("; "))
    };
    format!("Service {SERVICE} has no address yet. {detail}")
}

/// Whether the entry point's address outlives the nodes. `setting` reads the chart's ConfigMap.
pub(super) fn is_stable<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> bool {
    setting(ADDRESS).is_some_and(|address| !address.is_empty())
        || setting(TYPE) == Some("LoadBalancer")
}

/// Returns the URLs that lead to the servers from other networks now, and whether they outlive the nodes.
/// `settings` is the chart's ConfigMap. Without an entry point, the URLs have the servers' own `port`.
///
/// # Errors
/// The API server does not answer or refuses.
pub async fn advertised(
    client: &Client,
    namespace: &str,
    settings: &BTreeMap<String, String>,
    port: u16,
) -> Result<(Vec<String>, bool)> {
    let setting = |key: &str| {
        settings
            .get(key)
            .map(String::as_str)
            .filter(|text| !text.is_empty())
    };
    let found = match (setting(ADDRESS), setting(TYPE)) {
        (Some(address), _) => given(address).map(|url| vec![url]),
        (None, None) => of_nodes(&public_nodes(client, false).await?, port.into()),
        (None, Some(kind)) => {
            let service = Api::<Service>::namespaced(client.clone(), namespace)
                .get(SERVICE)
                .await
                .said();
            let service =
                service.with_context(|| format!("cannot read Service {namespace}/{SERVICE}"))?;
            match kind {
                "LoadBalancer" => of_load_balancer(&service),
                _ => of_node_port(&service, &public_nodes(client, true).await?),
            }
        }
    };
    Ok((found.unwrap_or_default(), is_stable(setting)))
}

/// The servers' nodes with a public address, and `with_others` enough further ones. A disruption budget guards the former.
async fn public_nodes(client: &Client, with_others: bool) -> Result<Vec<Node>> {
    let (api, mut nodes) = (Api::<Node>::all(client.clone()), Vec::new());
    let others = with_others.then(|| format!("!{SERVER_LABEL}"));
    for selector in std::iter::once(SERVER_LABEL.to_owned()).chain(others) {
        let mut params = ListParams::default().labels(&selector).limit(PAGE_NODES);
        while nodes.len() < ENDPOINTS_MAX {
            let page = api
                .list(&params)
                .await
                .said()
                .context("cannot list nodes")?;
            nodes.extend(
                page.items
                    .into_iter()
                    .filter(|node| !public_addresses(node).is_empty()),
            );
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break;
            }
        }
    }
    Ok(nodes)
}

/// A server would not start with a malformed endpoint.
fn given(address: &str) -> Option<String> {
    let endpoint = Endpoint::of_authority(address).filter(|endpoint| endpoint.port != 0)?;
    rustls::pki_types::ServerName::try_from(endpoint.host).ok()?;
    Some(endpoint.url())
}

fn of_load_balancer(service: &Service) -> Option<Vec<String>> {
    let port = service.spec.as_ref()?.ports.as_ref()?.first()?.port;
    let status = service.status.as_ref()?.load_balancer.as_ref()?;
    let ingresses = status.ingress.iter().flatten();
    urls(
        ingresses.flat_map(|of| of.hostname.iter().chain(&of.ip)),
        port,
    )
}

fn of_node_port(service: &Service, nodes: &[Node]) -> Option<Vec<String>> {
    let port = service.spec.as_ref()?.ports.as_ref()?.first()?.node_port?;
    of_nodes(nodes, port)
}

fn of_nodes(nodes: &[Node], port: i32) -> Option<Vec<String>> {
    let addresses = nodes.iter().flat_map(public_addresses);
    let found = urls(
        addresses.filter(|address| address.parse::<IpAddr>().is_ok()),
        port,
    )?;
    Some(Vec::from_iter(BTreeSet::from_iter(found)))
}

fn urls<'a>(hosts: impl Iterator<Item = &'a String>, port: i32) -> Option<Vec<String>> {
    let port = port.try_into().ok()?;
    let urls: Vec<String> = hosts
        .take(ENDPOINTS_MAX)
        .map(|host| Endpoint { host, port }.url())
        .collect();
    (!urls.is_empty()).then_some(urls)
}

/// Checks that `cluster` can meet `peer` at an entry point.
pub(super) async fn check_usable(cluster: &Installation, peer: &str) -> Result<()> {
    const OR: &str = "If the nodes of both clusters reach each other, use --direct";
    ensure!(
        encrypts(cluster.setting("node.toml").unwrap_or_default(), peer)?,
        "an entry point carries only encrypted traffic, and {cluster} does not encrypt to {peer}. Run `clustermesh upgrade {} --set \
         encryption.interCluster=true`, and remove any \"off\" from its node.config. {OR}",
        cluster.flags()
    );
    Ok(())
}

fn encrypts(settings: &str, peer: &str) -> Result<bool> {
    let (mut table, _) = parse(settings, Path::new("node.toml"))?;
    apply_defaults(&mut table)?;
    let section = table.get("encryption");
    let exception = section.and_then(|of| of.get("clusters")?.get(peer));
    let mode = exception.or_else(|| section?.get("mode"));
    Ok(mode.is_some_and(|mode| mode.as_str() != Some("off")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// The chart's object with this name.
    fn rendered(name: &str, values: &str) -> Option<Value> {
        let chart = crate::chart::render("mesh", values, &[]).unwrap();
        let mut objects = chart
            .split("\n---\n")
            .map(|of| serde_saphyr::from_str::<Value>(of).unwrap());
        objects.find(|object| object["metadata"]["name"] == name)
    }

    #[test]
    fn a_load_balancer_is_dialled_by_all_its_names_and_addresses() {
        assert_eq!(rendered(SERVICE, ""), None);
        let mut service = rendered(SERVICE, "entryPoint: {type: LoadBalancer}").unwrap();
        assert_eq!(
            service["spec"]["ports"][0],
            json!({"name": "tls", "protocol": "TCP", "port": 443, "targetPort": 12382})
        );
        assert_eq!(
            of_load_balancer(&from_value(service.clone()).unwrap()),
            None
        );
        service["status"] =
            json!({"loadBalancer": {"ingress": [{"hostname": "lb.example", "ip": "2001:db8::1"}]}});
        assert_eq!(
            of_load_balancer(&from_value(service).unwrap()).unwrap(),
            ["https://lb.example:443", "https://[2001:db8::1]:443"]
        );
    }

    #[test]
    fn the_latest_events_say_why_a_load_balancer_has_no_address() {
        assert!(why_no_address(Vec::new()).contains("entryPoint.type=NodePort"));
        let event = |minute: u8| {
            from_value(json!({
                "metadata": {}, "involvedObject": {}, "lastTimestamp": format!("2026-01-01T00:0{minute}:00Z"),
                "type": "Warning", "reason": "Refused", "message": format!("attempt {minute}"),
            }))
            .unwrap()
        };
        let said = why_no_address([2, 1, 4, 3].map(event).into());
        let expected = [2, 3, 4].map(|minute| format!("Warning Refused: attempt {minute}"));
        assert!(
            said.ends_with(&format!("events: {}", expected.join("; "))),
            "{said}"
        );
    }

    #[test]
    fn a_node_port_is_dialled_only_at_external_addresses() {
        let service = rendered(SERVICE, "entryPoint: {type: NodePort, nodePort: 30443}");
        let service: Service = from_value(service.unwrap()).unwrap();
        let found = |kind: &str| {
            let node = json!({"status": {"addresses": [{"type": kind, "address": "192.0.2.1"}]}});
            of_node_port(&service, &[from_value(node).unwrap()])
        };
        assert_eq!(found("InternalIP"), None);
        assert_eq!(found("ExternalIP").unwrap(), ["https://192.0.2.1:30443"]);
    }

    #[test]
    fn udp_has_the_same_ports_as_tcp() {
        let service = rendered(
            SERVICE,
            "entryPoint: {type: NodePort, nodePort: 30443, udp: true}",
        );
        assert_eq!(
            service.unwrap()["spec"]["ports"][1],
            json!({"name": "udp", "protocol": "UDP", "port": 443, "targetPort": 12382, "nodePort": 30443})
        );
    }

    #[test]
    fn a_given_address_has_a_host_and_a_port() {
        for good in ["mesh.example:443", "192.0.2.1:1", "[2001:db8::1]:443"] {
            assert_eq!(given(good), Some(format!("https://{good}")));
        }
        for wrong in [
            "mesh.example",
            ":443",
            "a:0",
            "a:70000",
            "https://a:1",
            "a b:1",
        ] {
            assert_eq!(given(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn encryption_follows_the_value_the_mode_and_its_exceptions() {
        for (is_on, config, expected) in [
            (false, "", false),
            (true, "", true),
            (true, "encryption.mode = 'off'", false),
            (true, "encryption.clusters.west = 'off'", false),
            (false, "encryption.clusters.west = 'on'", true),
            (false, "encryption.mode = 'all'", true),
        ] {
            let values = json!({"encryption": {"interCluster": is_on}, "node": {"config": config}});
            let map = rendered(crate::cluster::CONFIG, &values.to_string()).unwrap();
            let settings = map["data"]["node.toml"].as_str().unwrap();
            assert_eq!(encrypts(settings, "west").unwrap(), expected, "{values}");
        }
        let map = rendered(crate::cluster::CONFIG, "").unwrap();
        let settings = map["data"]["node.toml"].as_str().unwrap();
        assert!(encrypts(settings, "west").unwrap());
    }

    #[test]
    fn only_a_load_balancer_gets_a_class_and_an_address() {
        for (kind, has_them) in [("LoadBalancer", true), ("NodePort", false)] {
            let values = json!({"entryPoint": {"type": kind, "loadBalancerClass": "a/b", "loadBalancerIP": "192.0.2.1"}});
            let service = rendered(SERVICE, &values.to_string()).unwrap();
            assert_eq!(service["spec"]["loadBalancerClass"] == "a/b", has_them);
            assert_eq!(service["spec"]["loadBalancerIP"] == "192.0.2.1", has_them);
        }
    }
}

//! The kinds of Cilium's BGP control plane. Each peer of an instance becomes a neighbor, and so does each override for one node.

use clustermesh_api::manifest::{KIND_BGP_NEIGHBOR, LabelOperator, LabelSelector};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{L2_CLASS, without_class};
use crate::fabric::Input;
use crate::fabric::output::{HOLD_SECONDS, Output, Parsed, RESTART_SECONDS, narrowed};

pub(super) const CLUSTER: &str = "CiliumBGPClusterConfig";
pub(super) const PEER: &str = "CiliumBGPPeerConfig";
pub(super) const ADVERTISEMENT: &str = "CiliumBGPAdvertisement";
pub(super) const OVERRIDE: &str = "CiliumBGPNodeConfigOverride";
pub(super) const LEGACY: &str = "CiliumBGPPeeringPolicy";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The CRD fills this in, so it is no choice of the user's.
const CONNECT_RETRY_SECONDS: u32 = 120;

/// A cluster configuration, or the override for the node of its name. Their CRDs keep the fields of one out of the other.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Config {
    node_selector: Option<LabelSelector>,
    bgp_instances: Vec<Instance>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Instance {
    name: String,
    #[serde(rename = "localASN")]
    local_asn: Option<u32>,
    #[serde(rename = "routerID")]
    router_id: Option<String>,
    peers: Vec<Peer>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Peer {
    name: String,
    peer_address: String,
    #[serde(rename = "peerASN")]
    peer_asn: u32,
    peer_config_ref: Option<Reference>,
    local_address: Option<String>,
}

/// The CRD of `v2alpha1` fills in group and kind.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Reference {
    name: String,
    #[serde(rename = "group")]
    _group: String,
    #[serde(rename = "kind")]
    _kind: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PeerConfig {
    transport: Transport,
    timers: Timers,
    auth_secret_ref: Option<String>,
    graceful_restart: GracefulRestart,
    bfd: Bfd,
    ebgp_multihop: Option<u8>,
    families: Vec<Family>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Transport {
    peer_port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Timers {
    connect_retry_time_seconds: Option<u32>,
    hold_time_seconds: Option<u32>,
    keep_alive_time_seconds: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct GracefulRestart {
    enabled: bool,
    restart_time_seconds: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Bfd {
    enabled: bool,
    transmit_interval_milliseconds: Option<u32>,
    receive_interval_milliseconds: Option<u32>,
    detection_multiplier: Option<u8>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Family {
    afi: String,
    safi: String,
    advertisements: Option<LabelSelector>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Advertisements {
    advertisements: Vec<Advertisement>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Advertisement {
    advertisement_type: String,
    service: ServiceOptions,
    selector: Option<LabelSelector>,
    attributes: Attributes,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ServiceOptions {
    addresses: Vec<String>,
    #[serde(rename = "aggregationLengthIPv4")]
    aggregation_v4: Option<u8>,
    #[serde(rename = "aggregationLengthIPv6")]
    aggregation_v6: Option<u8>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Attributes {
    communities: Communities,
    local_preference: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Communities {
    standard: Vec<String>,
    well_known: Vec<String>,
    large: Vec<String>,
}

fn routes(object: &Parsed<'_, Advertisements>, family: &str, output: &mut Output) -> Vec<Value> {
    let mut all = Vec::new();
    for one in &object.spec.advertisements {
        let Communities {
            standard,
            well_known,
            large,
        } = &one.attributes.communities;
        let mut route = json!({
            "family": family,
            "communities": Vec::from_iter(standard.iter().chain(well_known).chain(large)),
            "localPreference": one.attributes.local_preference,
        });
        let kinds = match one.advertisement_type.as_str() {
            "Service" => &one.service.addresses[..],
            _ => std::slice::from_ref(&one.advertisement_type),
        };
        for kind in kinds {
            route["type"] = json!(kind);
            match (kind.as_str(), &one.selector) {
                ("PodCIDR", _) => all.push(route.clone()),
                ("LoadBalancerIP" | "ExternalIP", None) => output.ignore(
                    object.origin,
                    "an advertisement of Services without a selector, as Cilium does",
                ),
                ("LoadBalancerIP" | "ExternalIP", services) => {
                    route["serviceSelector"] = json!(without_class(services.as_ref(), L2_CLASS));
                    route["aggregationLength"] = json!(one.service.aggregation_v4);
                    route["aggregationLengthV6"] = json!(one.service.aggregation_v6);
                    all.push(route.clone());
                }
                _ => output.ignore(
                    object.origin,
                    &format!("advertisements of {kind}; it announces PodCIDR, LoadBalancerIP and ExternalIP"),
                ),
            }
        }
    }
    all
}

impl PeerConfig {
    /// The fields of a neighbor that depend on no other object. It announces nothing yet.
    fn session(&self) -> Value {
        let (restart, bfd) = (&self.graceful_restart, &self.bfd);
        let bfd = bfd.enabled.then(|| {
            json!({
                "receiveIntervalMs": bfd.receive_interval_milliseconds,
                "transmitIntervalMs": bfd.transmit_interval_milliseconds,
                "detectMultiplier": bfd.detection_multiplier,
            })
        });
        json!({
            "port": self.transport.peer_port,
            "holdTimeSeconds": self.timers.hold_time_seconds.unwrap_or(HOLD_SECONDS),
            "keepaliveTimeSeconds": self.timers.keep_alive_time_seconds,
            "restartTimeSeconds": if restart.enabled { restart.restart_time_seconds.unwrap_or(RESTART_SECONDS) } else { 0 },
            "ebgpMultihop": self.ebgp_multihop,
            "bfd": bfd,
            "advertisements": [],
        })
    }
}

/// The fields that each peer configuration gives its neighbors, by its name.
fn sessions(input: &Input<'_>, namespace: &str, output: &mut Output) -> Value {
    let advertisements = output.parse::<Advertisements>(input, ADVERTISEMENT);
    let mut sessions = json!({});
    for Parsed { origin, spec, .. } in output.parse::<PeerConfig>(input, PEER) {
        if spec
            .timers
            .connect_retry_time_seconds
            .is_some_and(|seconds| seconds != CONNECT_RETRY_SECONDS)
        {
            output.ignore(
                origin,
                "spec.timers.connectRetryTimeSeconds: nodes reconnect with exponential backoff",
            );
        }
        let mut all = Vec::new();
        for Family {
            afi,
            safi,
            advertisements: selector,
        } in &spec.families
        {
            let family = match (afi.as_str(), safi.as_str()) {
                ("ipv4", "unicast") => "IPv4",
                ("ipv6", "unicast") => "IPv6",
                _ => {
                    output.ignore(origin, &format!("the family {afi} {safi}"));
                    continue;
                }
            };
            let selected = advertisements.iter().filter(|one| {
                selector
                    .as_ref()
                    .is_some_and(|labels| one.is_selected_by(labels))
            });
            all.extend(selected.flat_map(|one| routes(one, family, output)));
        }
        let mut session = spec.session();
        session["advertisements"] = all.into();
        if let Some(secret) = &spec.auth_secret_ref {
            session["passwordSecret"] = output.secret(origin, namespace, secret);
        }
        sessions[&origin.name] = session;
    }
    sessions
}

/// `own` is a node's override of the instance.
fn neighbor(
    sessions: &Value,
    instance: &Instance,
    peer: &Peer,
    own: &Instance,
    nodes: &LabelSelector,
) -> Result<Value, String> {
    if peer.peer_asn == 0 || peer.peer_address.is_empty() {
        return Err(format!(
            "the peer {} needs peerAddress and peerASN; peers are not discovered",
            peer.name
        ));
    }
    let mut neighbor = match &peer.peer_config_ref {
        Some(Reference { name, .. }) => sessions
            .get(name)
            .cloned()
            .ok_or_else(|| format!("there is no {PEER} {name}"))?,
        None => PeerConfig::default().session(),
    };
    let local_asn = own.local_asn.or(instance.local_asn);
    let own_peer = own.peers.iter().find(|one| one.name == peer.name);
    neighbor["address"] = json!(peer.peer_address);
    neighbor["asn"] = json!(peer.peer_asn);
    neighbor["localASN"] = json!(local_asn.ok_or_else(|| format!(
        "the instance {} has no localASN for nodes without an override",
        instance.name
    ))?);
    neighbor["routerID"] = json!(own.router_id);
    neighbor["sourceAddress"] = json!(own_peer.and_then(|one| one.local_address.as_ref()));
    neighbor["nodeSelector"] = json!(nodes);
    if local_asn == Some(peer.peer_asn) {
        neighbor["ebgpMultihop"] = Value::Null;
    }
    Ok(neighbor)
}

/// Names of instances and peers are free text.
fn dns_label(text: &str) -> String {
    let label = text.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    label.trim_matches('-').to_ascii_lowercase()
}

pub(super) fn translate(input: &Input<'_>, namespace: &str, output: &mut Output) {
    for (origin, _) in input.values().filter(|(origin, _)| origin.kind == LEGACY) {
        output.ignore(
            origin,
            &format!("this deprecated kind; write a {CLUSTER} or a {KIND_BGP_NEIGHBOR}"),
        );
    }
    let sessions = sessions(input, namespace, output);
    let overrides = output.parse::<Config>(input, OVERRIDE);
    for Parsed { origin, spec, .. } in output.parse::<Config>(input, CLUSTER) {
        let nodes = |operator, names: &[&String]| {
            narrowed(spec.node_selector.as_ref(), HOSTNAME_LABEL, operator, names)
        };
        for instance in &spec.bgp_instances {
            let overridden = Vec::from_iter(overrides.iter().filter_map(|node| {
                let own = node
                    .spec
                    .bgp_instances
                    .iter()
                    .find(|own| own.name == instance.name)?;
                Some((node.origin, own))
            }));
            let names = Vec::from_iter(overridden.iter().map(|(node, _)| &node.name));
            let others = nodes(LabelOperator::NotIn, &names);
            for peer in &instance.peers {
                let name = format!(
                    "cilium.{}.{}.{}",
                    origin.name,
                    dns_label(&instance.name),
                    dns_label(&peer.name)
                );
                let common = neighbor(&sessions, instance, peer, &Instance::default(), &others);
                output.add(origin, KIND_BGP_NEIGHBOR, &name, common);
                for (node, own) in &overridden {
                    let alone = neighbor(
                        &sessions,
                        instance,
                        peer,
                        own,
                        &nodes(LabelOperator::In, &[&node.name]),
                    );
                    output.add(
                        node,
                        KIND_BGP_NEIGHBOR,
                        &format!("{name}.{}", node.name),
                        alone,
                    );
                }
            }
        }
    }
}

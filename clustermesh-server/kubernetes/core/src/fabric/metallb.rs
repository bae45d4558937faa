//! MetalLB's kinds. Its lists of selectors are alternatives, and an empty list selects everything.

use clustermesh_api::manifest::{
    InterfacePattern, KIND_BGP_NEIGHBOR, KIND_LOAD_BALANCER_POOL, LabelOperator, LabelSelector,
    SERVICE_NAMESPACE_LABEL,
};
use clustermesh_api::records::NAMESPACE_LABELS_PREFIX;
use kube_core::Duration;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Input;
use super::output::{HOLD_SECONDS, Output, Parsed, RESTART_SECONDS, narrowed, whole};
use crate::labels;

const POOL: &str = "IPAddressPool";
const L2: &str = "L2Advertisement";
const BGP: &str = "BGPAdvertisement";
const PEER: &str = "BGPPeer";
const BFD: &str = "BFDProfile";
const COMMUNITY: &str = "Community";
const V1BETA1: &str = "metallb.io/v1beta1";
pub(super) const KINDS: [(&str, &str); 6] = [
    (POOL, V1BETA1),
    (L2, V1BETA1),
    (BGP, V1BETA1),
    (PEER, "metallb.io/v1beta2"),
    (BFD, V1BETA1),
    (COMMUNITY, V1BETA1),
];

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Pool {
    addresses: Vec<String>,
    auto_assign: Option<bool>,
    #[serde(rename = "avoidBuggyIPs")]
    avoid_buggy_ips: bool,
    service_allocation: Allocation,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Allocation {
    priority: u32,
    namespaces: Vec<String>,
    namespace_selectors: Vec<LabelSelector>,
    service_selectors: Vec<LabelSelector>,
}

/// Both kinds of advertisement. Their CRDs keep the fields of one out of the other.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Advertisement {
    ip_address_pools: Vec<String>,
    ip_address_pool_selectors: Vec<LabelSelector>,
    node_selectors: Vec<LabelSelector>,
    service_selectors: Vec<LabelSelector>,
    interfaces: Vec<String>,
    peers: Vec<String>,
    aggregation_length: Option<i64>,
    aggregation_length_v6: Option<i64>,
    local_pref: u32,
    communities: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Peer {
    #[serde(rename = "myASN")]
    my_asn: u32,
    #[serde(rename = "peerASN")]
    peer_asn: u32,
    #[serde(rename = "dynamicASN")]
    dynamic_asn: String,
    peer_address: String,
    peer_port: Option<u16>,
    source_address: Option<String>,
    #[serde(rename = "routerID")]
    router_id: Option<String>,
    hold_time: Option<String>,
    keepalive_time: Option<String>,
    node_selectors: Vec<LabelSelector>,
    password: String,
    password_secret: SecretReference,
    bfd_profile: String,
    enable_graceful_restart: bool,
    ebgp_multi_hop: bool,
    vrf: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SecretReference {
    name: String,
    /// MetalLB looks in its own namespace, whatever this says.
    #[serde(rename = "namespace")]
    _namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Bfd {
    receive_interval: Option<u32>,
    transmit_interval: Option<u32>,
    detect_multiplier: Option<u8>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Aliases {
    communities: Vec<Alias>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Alias {
    name: String,
    value: String,
}

fn alternatives(selectors: &[LabelSelector]) -> impl Iterator<Item = Option<&LabelSelector>> {
    selectors
        .iter()
        .map(Some)
        .chain(selectors.is_empty().then_some(None))
}

impl Advertisement {
    fn covers(&self, pool: &Parsed<'_, Pool>) -> bool {
        let (names, selectors) = (&self.ip_address_pools, &self.ip_address_pool_selectors);
        (names.is_empty() && selectors.is_empty())
            || names.contains(&pool.origin.name)
            || selectors.iter().any(|one| pool.is_selected_by(one))
    }

    /// Repeats `fields` for each pair of a Service selector and a node selector.
    fn expand(&self, fields: &Value) -> Vec<Value> {
        let mut all = Vec::new();
        for services in alternatives(&self.service_selectors) {
            for nodes in alternatives(&self.node_selectors) {
                let mut one = fields.clone();
                one["serviceSelector"] = json!(services);
                one["nodeSelector"] = json!(nodes);
                all.push(one);
            }
        }
        all
    }
}

impl Allocation {
    /// A Service must be in one of the namespaces, and match one of the selectors.
    fn selectors(&self) -> Vec<LabelSelector> {
        let mut all = Vec::new();
        for services in alternatives(&self.service_selectors) {
            if !self.namespaces.is_empty() || self.namespace_selectors.is_empty() {
                all.push(narrowed(
                    services,
                    SERVICE_NAMESPACE_LABEL,
                    LabelOperator::In,
                    &self.namespaces,
                ));
            }
            for namespaces in self.namespace_selectors.iter().cloned() {
                let mut both = services.cloned().unwrap_or_default();
                both.match_labels
                    .extend(labels::of_namespace(namespaces.match_labels));
                for mut term in namespaces.match_expressions {
                    term.key.insert_str(0, NAMESPACE_LABELS_PREFIX);
                    both.match_expressions.push(term);
                }
                all.push(both);
            }
        }
        if all == [LabelSelector::default()] {
            all.clear();
        }
        all
    }
}

/// Reads a duration of Go. Zero stands for the default.
fn seconds(text: Option<&str>) -> Result<Option<u64>, String> {
    let text = text.unwrap_or("0s");
    let duration: Duration = text
        .parse()
        .map_err(|_| format!("{text:?} is no duration, such as 90s"))?;
    Ok(Some(std::time::Duration::from(duration).as_secs()).filter(|seconds| *seconds > 0))
}

impl Peer {
    fn session(&self, profiles: &[Parsed<'_, Bfd>]) -> Result<Value, String> {
        // In the default VRF, the same address may be another router's.
        if !self.vrf.is_empty() {
            return Err("spec.vrf is not supported".to_owned());
        }
        let asn = if self.dynamic_asn == "internal" {
            self.my_asn
        } else {
            self.peer_asn
        };
        if asn == 0 || self.peer_address.is_empty() {
            return Err(
                "it needs spec.peerAddress and spec.peerASN; peers are not discovered".to_owned(),
            );
        }
        let profile = profiles
            .iter()
            .find(|one| one.origin.name == self.bfd_profile);
        if profile.is_none() && !self.bfd_profile.is_empty() {
            return Err(format!("there is no {BFD} {}", self.bfd_profile));
        }
        let bfd = profile.map(|Parsed { spec, .. }| {
            json!({
                "receiveIntervalMs": spec.receive_interval,
                "transmitIntervalMs": spec.transmit_interval,
                "detectMultiplier": spec.detect_multiplier,
                "multihop": self.ebgp_multi_hop,
            })
        });
        Ok(json!({
            "address": self.peer_address,
            "port": self.peer_port.filter(|port| *port > 0),
            "asn": asn,
            "localASN": self.my_asn,
            "sourceAddress": self.source_address.as_ref().filter(|text| !text.is_empty()),
            "routerID": self.router_id.as_ref().filter(|text| !text.is_empty()),
            "holdTimeSeconds": seconds(self.hold_time.as_deref())?.unwrap_or(HOLD_SECONDS.into()),
            "keepaliveTimeSeconds": seconds(self.keepalive_time.as_deref())?,
            "restartTimeSeconds": if self.enable_graceful_restart { RESTART_SECONDS } else { 0 },
            "bfd": bfd,
        }))
    }
}

fn routes(
    advertisement: &Advertisement,
    pools: &[Parsed<'_, Pool>],
    aliases: &[Parsed<'_, Aliases>],
) -> Vec<Value> {
    let covered = pools.iter().filter(|pool| advertisement.covers(pool));
    let names = Vec::from_iter(covered.map(|pool| &pool.origin.name));
    // An empty list would mean all pools.
    if names.is_empty() {
        return Vec::new();
    }
    let communities = advertisement.communities.iter().map(|text| {
        let mut all = aliases.iter().flat_map(|one| &one.spec.communities);
        all.find(|alias| alias.name == *text)
            .map_or(text, |alias| &alias.value)
    });
    advertisement.expand(&json!({
        "type": "LoadBalancerIP",
        "pools": names,
        "aggregationLength": advertisement.aggregation_length,
        "aggregationLengthV6": advertisement.aggregation_length_v6,
        "communities": Vec::from_iter(communities),
        "localPreference": (advertisement.local_pref > 0).then_some(advertisement.local_pref),
    }))
}

pub(super) fn translate(input: &Input<'_>, namespace: &str, output: &mut Output) {
    let pools = output.parse::<Pool>(input, POOL);
    let [l2, bgp] = [L2, BGP].map(|kind| output.parse::<Advertisement>(input, kind));
    for pool in &pools {
        let covering = l2.iter().filter(|one| one.spec.covers(pool));
        let announcements = Vec::from_iter(covering.flat_map(|one| {
            let names = one.spec.interfaces.iter();
            let patterns = Vec::from_iter(names.map(|name| InterfacePattern::exactly(name)));
            one.spec.expand(&json!({"interfaces": patterns}))
        }));
        let allocation = &pool.spec.service_allocation;
        let spec = json!({
            "addresses": Vec::from_iter(pool.spec.addresses.iter().map(|text| whole(text))),
            "autoAssign": pool.spec.auto_assign,
            "avoidBuggyIPs": pool.spec.avoid_buggy_ips,
            "priority": (allocation.priority > 0).then_some(allocation.priority),
            "serviceSelectors": allocation.selectors(),
            "l2": !announcements.is_empty(),
            "l2Announcements": announcements,
            "bgp": bgp.iter().any(|one| one.spec.covers(pool)),
        });
        output.add(
            pool.origin,
            KIND_LOAD_BALANCER_POOL,
            &pool.origin.name,
            Ok(spec),
        );
    }
    let (profiles, aliases) = (output.parse(input, BFD), output.parse(input, COMMUNITY));
    for Parsed { origin, spec, .. } in output.parse::<Peer>(input, PEER) {
        let name = format!("metallb.{}", origin.name);
        let password = if !spec.password.is_empty() {
            output.add_password(
                origin,
                (namespace.to_owned(), name.clone()),
                Ok(spec.password.clone()),
            );
            json!({"namespace": namespace, "name": name})
        } else if spec.password_secret.name.is_empty() {
            Value::Null
        } else {
            output.secret(origin, namespace, &spec.password_secret.name)
        };
        let own = bgp
            .iter()
            .filter(|one| one.spec.peers.is_empty() || one.spec.peers.contains(&origin.name));
        let advertisements: Value = own
            .flat_map(|one| routes(&one.spec, &pools, &aliases))
            .collect();
        for (index, nodes) in alternatives(&spec.node_selectors).enumerate() {
            let neighbor = spec.session(&profiles).map(|mut neighbor| {
                neighbor["nodeSelector"] = json!(nodes);
                neighbor["passwordSecret"] = password.clone();
                neighbor["advertisements"] = advertisements.clone();
                neighbor
            });
            let name = if index == 0 {
                name.clone()
            } else {
                format!("{name}.{index}")
            };
            output.add(origin, KIND_BGP_NEIGHBOR, &name, neighbor);
        }
    }
}

//! Cilium's kinds for LB IPAM and L2 announcements.

mod bgp;

use clustermesh_api::manifest::{
    InterfacePattern, KIND_LOAD_BALANCER_POOL, L2Announcement, LabelOperator, LabelSelector,
};
use serde::Deserialize;
use serde_json::json;

use super::Input;
use super::output::{Output, Parsed, narrowed, whole};
use crate::names::CLASS_LABEL;

pub(crate) const POOL: &str = "CiliumLoadBalancerIPPool";
pub(crate) const L2: &str = "CiliumL2AnnouncementPolicy";
/// Those that Cilium has only as `v2alpha1`.
pub const ALPHA_KINDS: [&str; 2] = [L2, bgp::LEGACY];
/// Cilium's kinds for pools, L2 announcements and BGP.
pub const KINDS: [&str; 7] = [
    POOL,
    L2,
    bgp::CLUSTER,
    bgp::PEER,
    bgp::ADVERTISEMENT,
    bgp::OVERRIDE,
    bgp::LEGACY,
];
const L2_CLASS: &str = "io.cilium/l2-announcer";
const BGP_CLASS: &str = "io.cilium/bgp-control-plane";
/// Its values of `loadBalancerClass`. Each excludes the other kind of announcement.
pub(crate) const CLASSES: [&str; 2] = [L2_CLASS, BGP_CLASS];

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Pool {
    blocks: Vec<Block>,
    /// The earlier name of `blocks`.
    cidrs: Vec<Block>,
    #[serde(rename = "allowFirstLastIPs")]
    allow_first_last_ips: String,
    service_selector: Option<LabelSelector>,
    disabled: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Block {
    cidr: String,
    start: String,
    stop: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct L2Policy {
    service_selector: Option<LabelSelector>,
    node_selector: Option<LabelSelector>,
    #[serde(rename = "loadBalancerIPs")]
    load_balancer_ips: bool,
    #[serde(rename = "externalIPs")]
    external_ips: bool,
    interfaces: Vec<String>,
}

impl Pool {
    fn range(&self, block: &Block) -> String {
        match (block.cidr.as_str(), block.stop.as_str()) {
            ("", "") => block.start.clone(),
            ("", stop) => format!("{}-{stop}", block.start),
            (cidr, _) if self.allow_first_last_ips == "No" => cidr.to_owned(),
            (cidr, _) => whole(cidr),
        }
    }
}

fn without_class(services: Option<&LabelSelector>, class: &str) -> LabelSelector {
    narrowed(services, CLASS_LABEL, LabelOperator::NotIn, &[class])
}

pub(super) fn translate(input: &Input<'_>, namespace: &str, output: &mut Output) {
    let mut announcements = Vec::new();
    for Parsed { origin, spec, .. } in output.parse::<L2Policy>(input, L2) {
        let interfaces = spec.interfaces;
        // It would make every pool invalid.
        if let Some(text) = interfaces
            .iter()
            .find(|text| InterfacePattern::new(text).is_none())
        {
            let what = format!("it, because {text:?} in spec.interfaces is no regular expression");
            output.ignore(origin, &what);
            continue;
        }
        let announcement = L2Announcement {
            service_selector: Some(without_class(spec.service_selector.as_ref(), BGP_CLASS)),
            node_selector: spec.node_selector,
            interfaces,
        };
        if spec.external_ips {
            output.external.push(announcement.clone());
        }
        if spec.load_balancer_ips {
            announcements.push(announcement);
        }
    }
    for Parsed { origin, spec, .. } in output.parse::<Pool>(input, POOL) {
        let blocks = spec.blocks.iter().chain(&spec.cidrs);
        let pool = json!({
            "addresses": Vec::from_iter(blocks.map(|block| spec.range(block))),
            "serviceSelectors": spec.service_selector.as_slice(),
            "disabled": spec.disabled,
            "l2": !announcements.is_empty(),
            "l2Announcements": announcements,
        });
        output.add(origin, KIND_LOAD_BALANCER_POOL, &origin.name, Ok(pool));
    }
    bgp::translate(input, namespace, output);
}

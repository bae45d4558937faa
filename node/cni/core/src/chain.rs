//! Chaining behind another CNI plugin: its configuration with ours appended, and the pods that it has attached.

use serde::Deserialize;
use serde_json::{Value, json};

use super::cni::{CONFIG_BYTES_MAX, VERSIONS, expected_of};
use super::ipam::Attachment;

/// Our copy of the first plugin's configuration. Container runtimes use the first file of the directory.
pub const CONFLIST: &str = "00-clustermesh-chained.conflist";
/// Name of our plugin.
const PLUGIN: &str = "clustermesh-cni";
/// First plugins whose pods have no veth pair, or whose packets do not take the host's stack.
const WITHOUT_HOOK: [&str; 9] = [
    "antrea",
    "host-device",
    "ipvlan",
    "kube-ovn",
    "macvlan",
    "openshift-sdn",
    "ovn-k8s-cni-overlay",
    "sriov",
    "vlan",
];
/// Calico's plugin, which Canal uses too.
pub const CALICO: &str = "calico";
/// A device that only Calico's eBPF dataplane creates.
pub const CALICO_EBPF_DEVICE: &str = "bpfin.cali";
/// Why chaining does not work there.
pub const CALICO_EBPF: &str = "Calico's eBPF dataplane forwards pods' packets past our programs. Chaining needs its iptables or nftables dataplane";
/// Plugins that append themselves to the configuration that the runtime uses.
const FOLLOWERS: [&str; 2] = ["istio-cni", "linkerd-cni"];
/// The address manager that takes addresses from the node's pod CIDR, and keeps the first one for the router.
const HOST_LOCAL: &str = "host-local";
/// The requirement on every first plugin.
pub const WIRING: &str =
    "Chaining needs a veth pair for each pod, with a host route or on a Linux bridge";

/// Why Clustermesh cannot run behind a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The directory has no configuration.
    #[error(
        "there is no configuration of another CNI plugin. Install one first, or turn chaining off"
    )]
    Missing,
    /// The runtime would prefer it to ours.
    #[error("{0} sorts before {CONFLIST}, so the container runtime would ignore ours. Rename it")]
    SortsFirst(String),
    /// It is no CNI configuration.
    #[error("{file} cannot be read: {reason}")]
    Unreadable {
        /// Name of the file.
        file: String,
        /// The fault.
        reason: String,
    },
    /// It is one that cannot work.
    #[error("{file}: {reason}")]
    Unsupported {
        /// Name of the file.
        file: String,
        /// Why, and the remedy.
        reason: String,
    },
}

/// Returns the file among `names` that the runtime would use without ours.
///
/// # Errors
/// There is none, or the runtime would use it in spite of ours.
pub fn first_file<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<&'a str, Refusal> {
    let is_config = |name: &&str| {
        let suffix = name.rsplit_once('.').map(|(_, suffix)| suffix);
        *name != CONFLIST && matches!(suffix, Some("conf" | "conflist" | "json"))
    };
    match names.into_iter().filter(is_config).min() {
        None => Err(Refusal::Missing),
        Some(name) if name < CONFLIST => Err(Refusal::SortsFirst(name.to_owned())),
        Some(name) => Ok(name),
    }
}

/// Returns the configuration in `text` as a list that ends with our plugin. `socket` and `queue_dir` are the agent's.
///
/// The network keeps its name, because `host-local` files its allocations under that.
///
/// # Errors
/// It is no configuration, or one behind which Clustermesh cannot work.
pub fn appended(file: &str, text: &[u8], socket: &str, queue_dir: &str) -> Result<Value, Refusal> {
    let unreadable = |reason: String| Refusal::Unreadable {
        file: file.to_owned(),
        reason,
    };
    if text.len() > CONFIG_BYTES_MAX {
        return Err(unreadable(format!(
            "it has more than {CONFIG_BYTES_MAX} bytes"
        )));
    }
    let mut list: Value =
        serde_json::from_slice(text).map_err(|error| unreadable(error.to_string()))?;
    if list.get("plugins").is_none() {
        list = json!({"cniVersion": list["cniVersion"], "name": list["name"], "plugins": [list]});
    }
    let version = list["cniVersion"].as_str().unwrap_or_default().to_owned();
    let plugins = list.get_mut("plugins").and_then(Value::as_array_mut);
    let plugins = plugins.ok_or_else(|| unreadable("`plugins` is no list".to_owned()))?;
    if let Some(reason) = obstacle(&version, plugins) {
        let file = file.to_owned();
        return Err(Refusal::Unsupported { file, reason });
    }
    plugins.push(json!({"type": PLUGIN, "chained": true, "socket": socket, "queueDir": queue_dir}));
    Ok(list)
}

/// Appends the plugins of Istio and Linkerd to `list`, as far as they have added themselves to its earlier text `held`, and `stay`.
///
/// They would return by themselves. But a pod that starts meanwhile would bypass its proxy for all its life.
pub fn keep_followers(list: &mut Value, held: &[u8], stay: impl Fn(&str) -> bool) {
    let held: Value = serde_json::from_slice(held).unwrap_or_default();
    let Some(plugins) = list.get_mut("plugins").and_then(Value::as_array_mut) else {
        return;
    };
    let behind_ours = held["plugins"].as_array().into_iter().flatten();
    for follower in behind_ours.skip_while(|plugin| plugin["type"] != PLUGIN) {
        let kind = follower["type"].as_str().unwrap_or_default();
        if FOLLOWERS.contains(&kind) && stay(kind) {
            // Linkerd adds itself to the first plugin's file, too.
            plugins.retain(|plugin| plugin["type"] != kind);
            plugins.push(follower.clone());
        }
    }
}

fn obstacle(version: &str, plugins: &[Value]) -> Option<String> {
    let has = |kind: &str| plugins.iter().any(|plugin| plugin["type"] == kind);
    let first = plugins.first().unwrap_or(&Value::Null);
    let kind = first["type"].as_str().unwrap_or_default();
    Some(if has(PLUGIN) {
        "Clustermesh is this node's CNI plugin already. Turn chaining off".to_owned()
    } else if has("cilium-cni") {
        "Cilium's eBPF programs forward these pods' packets, past ours. Connect that cluster as a Cilium peer instead".to_owned()
    } else if kind.starts_with("multus") {
        "Multus can give pods further interfaces, which would bypass policies".to_owned()
    } else if kind.is_empty() || WITHOUT_HOOK.contains(&kind) {
        format!("the first plugin is {kind:?}. {WIRING}")
    } else if first["device_type"] == "netkit" {
        format!("pods get netkit devices. {WIRING}")
    } else if plugins.iter().any(adds_egress_interface) {
        "aws-vpc-cni gives pods a second interface for the other IP family, which would bypass policies. Chaining needs an IPv4 cluster without ENABLE_V6_EGRESS".to_owned()
    } else if !VERSIONS.contains(&version) {
        format!(
            "cniVersion {version:?} has no chaining. Use one of {}",
            VERSIONS.join(", ")
        )
    } else {
        return None;
    })
}

/// The source of a first plugin's pod addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addresses {
    /// The Node's pod CIDRs.
    PodCidrs,
    /// Networks that all nodes share.
    PodNetworks,
}

/// Returns that for a list whose first plugin is known to fit. Any other one is judged by a pod that it has attached.
#[must_use]
pub fn known_addresses(list: &Value) -> Option<Addresses> {
    let first = &list["plugins"][0];
    let ipam = first["ipam"]["type"].as_str().unwrap_or(HOST_LOCAL);
    match (first["type"].as_str()?, ipam) {
        ("bridge" | "flannel" | "ptp" | CALICO, HOST_LOCAL) => Some(Addresses::PodCidrs),
        ("aws-cni", _) | (CALICO, "calico-ipam") => Some(Addresses::PodNetworks),
        ("azure-vnet", "azure-cns" | "azure-vnet-ipam") if first["mode"] == "transparent" => {
            Some(Addresses::PodNetworks)
        }
        _ => None,
    }
}

fn adds_egress_interface(plugin: &Value) -> bool {
    matches!(
        plugin["type"].as_str(),
        Some("egress-cni" | "egress-v4-cni")
    ) && plugin["enabled"] == "true"
}

/// A pod that the first plugin has attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    /// Container and interface.
    pub attachment: Attachment,
    /// Name of the network.
    pub network: String,
    /// Path of its network namespace. It is empty if neither the plugin nor the runtime has recorded it.
    pub netns: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub name: String,
    /// UID of the pod; empty if the runtime passed none.
    pub pod_uid: String,
    /// Its addresses, with prefix lengths.
    pub addresses: Vec<String>,
}

/// A file in which libcni keeps the result of an ADD until the DEL. containerd and CRI-O use that library.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cached {
    container_id: String,
    if_name: String,
    network_name: String,
    #[serde(default)]
    cni_args: Vec<(String, String)>,
    /// Only newer versions write it.
    #[serde(default)]
    netns: String,
    result: Value,
}

impl Running {
    /// Reads a file of libcni's cache; `None` if it is not about a pod's interface with addresses.
    #[must_use]
    pub fn from_cache(text: &[u8]) -> Option<Self> {
        let cached: Cached = serde_json::from_slice(text).ok()?;
        let argument = |key: &str| {
            let found = cached.cni_args.iter().find(|(name, _)| name == key);
            found.map(|(_, value)| value.clone())
        };
        let mut interfaces = cached.result["interfaces"].as_array().into_iter().flatten();
        let sandbox = interfaces.find_map(|interface| {
            let sandbox = interface["sandbox"].as_str()?;
            (interface["name"] == *cached.if_name && !sandbox.is_empty()).then_some(sandbox)
        });
        let running = Self {
            attachment: Attachment {
                container_id: cached.container_id.clone(),
                ifname: cached.if_name.clone(),
            },
            network: cached.network_name.clone(),
            netns: sandbox.unwrap_or(&cached.netns).to_owned(),
            namespace: argument("K8S_POD_NAMESPACE")?,
            name: argument("K8S_POD_NAME")?,
            pod_uid: argument("K8S_POD_UID").unwrap_or_default(),
            addresses: expected_of(Some(&cached.result), &cached.if_name).addresses,
        };
        (cached.if_name != "lo" && !running.addresses.is_empty()).then_some(running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chained(text: &str) -> Result<Value, Refusal> {
        appended(
            "10-net.conflist",
            text.as_bytes(),
            "/run/agent.sock",
            "/queue",
        )
    }

    #[test]
    fn the_first_file_is_the_one_that_the_runtime_would_use() {
        let names = [
            CONFLIST,
            "99-loopback.conf",
            "10-net.conflist",
            "05-net.conflist.tmp",
        ];
        assert_eq!(first_file(names), Ok("10-net.conflist"));
        assert_eq!(first_file([CONFLIST, "kubeconfig"]), Err(Refusal::Missing));
        assert!(matches!(
            first_file(["00-a.conf"]),
            Err(Refusal::SortsFirst(_))
        ));
    }

    #[test]
    fn our_plugin_comes_last_and_the_rest_stays() {
        let text = r#"{"cniVersion": "0.3.1", "name": "kindnet", "disableCheck": true, "plugins": [
            {"type": "ptp", "mtu": 1460, "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.244.1.0/24"}]]}},
            {"type": "portmap", "capabilities": {"portMappings": true}}]}"#;
        let mut list = chained(text).unwrap();
        let ours = list["plugins"].as_array_mut().unwrap().pop().unwrap();
        assert_eq!(
            (&ours["type"], &ours["chained"]),
            (&json!(PLUGIN), &json!(true))
        );
        assert_eq!(list, serde_json::from_str::<Value>(text).unwrap());

        let single =
            chained(r#"{"cniVersion": "0.4.0", "name": "net", "type": "bridge"}"#).unwrap();
        assert_eq!(
            (&single["name"], &single["cniVersion"]),
            (&json!("net"), &json!("0.4.0"))
        );
        assert_eq!(single["plugins"][0]["type"], "bridge");
        assert_eq!(single["plugins"][1]["type"], PLUGIN);
    }

    #[test]
    fn istio_and_linkerd_stay_behind_our_plugin() {
        let first =
            r#"{"cniVersion": "1.0.0", "plugins": [{"type": "ptp"}, {"type": "linkerd-cni"}]}"#;
        let kinds = |held: &[&str]| -> Vec<Value> {
            let held: Vec<_> = held.iter().map(|kind| json!({"type": kind})).collect();
            let mut list = chained(first).unwrap();
            keep_followers(
                &mut list,
                json!({"plugins": held}).to_string().as_bytes(),
                |_| true,
            );
            let plugins = list["plugins"].as_array().unwrap().iter();
            plugins.map(|plugin| plugin["type"].clone()).collect()
        };
        let edited = ["ptp", PLUGIN, "istio-cni", "linkerd-cni"];
        assert_eq!(kinds(&edited), edited);
        let plain = ["ptp", "linkerd-cni", PLUGIN];
        assert_eq!(kinds(&plain), plain);
        assert_eq!(kinds(&["istio-cni", PLUGIN, "tuning"]), plain);
    }

    #[test]
    fn configurations_that_cannot_work_are_refused_with_the_reason() {
        let list = |plugins: &str| format!(r#"{{"cniVersion": "1.0.0", "plugins": [{plugins}]}}"#);
        chained(&list(
            r#"{"type": "aws-cni"}, {"type": "egress-cni", "enabled": "false"}"#,
        ))
        .unwrap();
        for (text, reason) in [
            (
                list(r#"{"type": "ptp"}, {"type": "cilium-cni"}"#),
                "Cilium peer",
            ),
            (list(r#"{"type": "clustermesh-cni"}"#), "already"),
            (list(r#"{"type": "antrea"}"#), "\"antrea\""),
            (list(r#"{"type": "multus-shim"}"#), "further interfaces"),
            (
                list(r#"{"type": "calico", "device_type": "netkit"}"#),
                "netkit",
            ),
            (
                list(r#"{"type": "aws-cni"}, {"type": "egress-cni", "enabled": "true"}"#),
                "second interface",
            ),
            (list(r#"{"type": "macvlan"}"#), "veth pair"),
            (list(""), "first plugin"),
            (
                r#"{"cniVersion": "0.2.0", "type": "ptp"}"#.to_owned(),
                "0.2.0",
            ),
            (r#"{"plugins": 7}"#.to_owned(), "no list"),
            (r#"{"cniVersion": "1.0"#.to_owned(), "cannot be read"),
            ("[]".to_owned(), "first plugin"),
        ] {
            let error = chained(&text).unwrap_err().to_string();
            assert!(
                error.starts_with("10-net.conflist") && error.contains(reason),
                "{error}"
            );
        }
    }

    #[test]
    fn only_known_plugins_are_trusted_without_a_running_pod() {
        use Addresses::{PodCidrs, PodNetworks};
        for (kind, mode, ipam, expected) in [
            ("flannel", None, None, Some(PodCidrs)),
            ("calico", None, Some("host-local"), Some(PodCidrs)),
            ("calico", None, Some("calico-ipam"), Some(PodNetworks)),
            ("aws-cni", None, None, Some(PodNetworks)),
            (
                "azure-vnet",
                Some("transparent"),
                Some("azure-cns"),
                Some(PodNetworks),
            ),
            (
                "azure-vnet",
                Some("transparent-vlan"),
                Some("azure-cns"),
                None,
            ),
            ("bridge", None, Some("dhcp"), None),
            ("homemade", None, Some("host-local"), None),
        ] {
            let first = json!({"type": kind, "mode": mode, "ipam": {"type": ipam}});
            let list = chained(&json!({"cniVersion": "0.3.0", "plugins": [first]}).to_string());
            assert_eq!(known_addresses(&list.unwrap()), expected, "{first}");
        }
    }

    #[test]
    fn a_cached_result_names_its_pod() {
        let text = r#"{"kind": "cniCacheV1", "containerId": "c1", "config": "e30=", "ifName": "eth0", "networkName": "net",
            "cniArgs": [["K8S_POD_NAMESPACE", "shop"], ["K8S_POD_NAME", "web-0"], ["IgnoreUnknown", "1"]],
            "result": {"interfaces": [{"name": "cni0"}, {"name": "veth1"}, {"name": "eth0", "sandbox": "/var/run/netns/cni-1"}],
                "ips": [{"interface": 2, "address": "10.1.0.2/24", "gateway": "10.1.0.1"}]}}"#;
        let pod = Running::from_cache(text.as_bytes()).unwrap();
        assert_eq!((&*pod.namespace, &*pod.name), ("shop", "web-0"));
        assert_eq!(pod.netns, "/var/run/netns/cni-1");
        assert_eq!(pod.addresses, ["10.1.0.2/24"]);
        for (old, new) in [
            ("eth0", "lo"),
            ("K8S_POD_NAME\"", "OTHER\""),
            ("ips", "none"),
        ] {
            assert_eq!(Running::from_cache(text.replace(old, new).as_bytes()), None);
        }
    }
}

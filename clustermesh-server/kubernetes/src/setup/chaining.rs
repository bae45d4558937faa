//! Checks whether the agent can run behind the node's CNI plugin. The agent itself writes the CNI configuration.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_cni_core::chain::{
    Addresses, CALICO, CALICO_EBPF, CALICO_EBPF_DEVICE, CONFLIST, Refusal, Running, appended,
    first_file, known_addresses,
};
use clustermesh_cni_core::ipam::Ipam;
use ipnetwork::IpNetwork;
use toml::{Table, Value};

use super::{path_value, section, wait};

/// The runtime's results of ADD, as the chart mounts them.
const RESULTS_DIR: &str = "/host/var/lib/cni/results";

/// The node's network devices. The pod is in the host network.
const DEVICES_DIR: &str = "/sys/class/net";

/// Whether these settings of the agent turn chaining on.
pub(super) fn is_on(settings: &Table) -> bool {
    is_set(settings, "enabled")
}

fn is_set(settings: &Table, key: &str) -> bool {
    settings.get("chaining").and_then(|of| of.get(key)) == Some(&Value::Boolean(true))
}

/// Refuses a node whose CNI configuration does not fit the settings. On a new node, the first plugin may come after us.
pub(super) async fn wait_for_plugin(
    settings: &Table,
    conf_dir: &Path,
    networks: &[IpNetwork],
) -> Result<()> {
    let what = "the configuration of another CNI plugin, because cni.chaining is set";
    wait(what, || async {
        match check_plugin(settings, conf_dir, networks) {
            Err(error) if error.downcast_ref::<Refusal>() == Some(&Refusal::Missing) => Ok(None),
            checked => checked.map(Some),
        }
    })
    .await
}

/// Refuses pod networks without a first plugin.
pub(super) fn check_networks(settings: &Table, networks: &[IpNetwork]) -> Result<()> {
    ensure!(
        is_on(settings) || networks.is_empty(),
        "cluster.podNetworks needs cni.chaining=true"
    );
    Ok(())
}

fn check_plugin(settings: &Table, conf_dir: &Path, networks: &[IpNetwork]) -> Result<()> {
    check_networks(settings, networks)?;
    let is_chained = conf_dir.join(CONFLIST).exists();
    if !is_on(settings) {
        ensure!(
            !is_chained,
            "this node runs Clustermesh behind another CNI plugin. Set cni.chaining=true, or uninstall first"
        );
        return Ok(());
    }
    // The agent keeps its last copy and warns. Without an agent no pod could start.
    if is_chained {
        return Ok(());
    }
    let check = || -> Result<()> {
        let names = names_in(conf_dir);
        let first = first_file(names.iter().map(String::as_str))?;
        let list = appended(first, &std::fs::read(conf_dir.join(first))?, "", "")?;
        if list["plugins"][0]["type"] == CALICO {
            ensure!(
                !Path::new(DEVICES_DIR).join(CALICO_EBPF_DEVICE).exists(),
                "{CALICO_EBPF}"
            );
            ensure!(
                is_set(settings, "calico"),
                "{first}: the first plugin is Calico's. Set cni.calico=true"
            );
        }
        match (known_addresses(&list), networks.is_empty()) {
            (Some(Addresses::PodNetworks), true) => bail!(
                "{first}: pods' addresses do not come from the Node's pod CIDR. Set cluster.podNetworks to their subnets or IP pools"
            ),
            (Some(Addresses::PodCidrs), false) => bail!(
                "{first}: pods have addresses of the Node's pod CIDR. Leave cluster.podNetworks empty"
            ),
            _ => Ok(()),
        }
    };
    check().context("cannot chain Clustermesh behind this node's CNI plugin")
}

/// Adds the directories to the agent's settings. Refuses a node whose pods do not have addresses of its `pod_cidrs`,
/// or of the cluster's pod `networks` if it has some.
pub(super) fn configure(
    settings: &mut Table,
    conf_dir: &Path,
    pod_cidrs: &[String],
    networks: &[IpNetwork],
) -> Result<()> {
    if !is_on(settings) {
        return Ok(());
    }
    let chaining = section(settings, "chaining")?;
    chaining.insert("conf_dir".to_owned(), path_value(conf_dir));
    chaining.insert("results_dir".to_owned(), path_value(Path::new(RESULTS_DIR)));
    if !networks.is_empty() {
        // Such a plugin ignores a pod CIDR that the Node may have.
        settings.remove("pod_cidrs");
    }
    check_addresses(Path::new(RESULTS_DIR), pod_cidrs, networks)
}

/// Other networks may have results too, so one pod that fits is enough.
fn check_addresses(results_dir: &Path, pod_cidrs: &[String], networks: &[IpNetwork]) -> Result<()> {
    let cidrs: Vec<IpNetwork> = pod_cidrs
        .iter()
        .filter_map(|text| text.parse().ok())
        .collect();
    ensure!(
        !cidrs.is_empty() || !networks.is_empty(),
        "chaining needs the Node's spec.podCIDR, and it has none. Let kube-controller-manager allocate them (--allocate-node-cidrs)"
    );
    let of_family = |v4| cidrs.iter().copied().find(|cidr| cidr.is_ipv4() == v4);
    let mut ipam = Ipam::default();
    ipam.set_ranges(of_family(true), of_family(false));
    ipam.pod_networks = networks.to_vec();
    let mut refusal = None;
    for name in names_in(results_dir) {
        let text = std::fs::read(results_dir.join(name)).unwrap_or_default();
        let Some(pod) = Running::from_cache(&text) else {
            continue;
        };
        let ip = |text: &String| text.parse::<IpNetwork>().ok().map(|cidr| cidr.ip());
        let addresses: Vec<IpAddr> = pod.addresses.iter().filter_map(ip).collect();
        match ipam.check_foreign(&addresses) {
            Ok(()) => return Ok(()),
            Err(reason) => refusal = Some(format!("pod {}/{}: {reason}", pod.namespace, pod.name)),
        }
    }
    match refusal {
        Some(refusal) if !networks.is_empty() => {
            bail!("cluster.podNetworks must list the IPv4 subnets of all pods; {refusal}")
        }
        Some(refusal) => bail!(
            "chaining needs cluster.podNetworks, or a first plugin that takes addresses from the Node's pod CIDRs, {}; {refusal}",
            pod_cidrs.join(" and ")
        ),
        None => Ok(()),
    }
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_refused_unless_its_plugin_fits_the_setting() {
        let dir = tempfile::tempdir().unwrap();
        let (on, off) = (
            "chaining.enabled = true".parse::<Table>().unwrap(),
            Table::new(),
        );
        let refusal =
            |settings| format!("{:#}", check_plugin(settings, dir.path(), &[]).unwrap_err());
        let write = |name: &str, kind: &str| {
            let text = format!(r#"{{"cniVersion": "1.0.0", "name": "net", "type": "{kind}"}}"#);
            std::fs::write(dir.path().join(name), text).unwrap();
        };
        assert!(refusal(&on).contains("no configuration of another"));
        write("10-net.conf", "ipvlan");
        assert!(refusal(&on).contains("10-net.conf: the first plugin is \"ipvlan\""));
        write("10-net.conf", "ptp");
        check_plugin(&on, dir.path(), &[]).unwrap();
        check_plugin(&off, dir.path(), &[]).unwrap();
        let vpc = ["10.7.0.0/16".parse().unwrap()];
        assert!(check_plugin(&on, dir.path(), &vpc).is_err());
        write("10-net.conf", CALICO);
        assert!(refusal(&on).contains("Set cni.calico=true"));
        let calico = "chaining = {enabled = true, calico = true}"
            .parse::<Table>()
            .unwrap();
        check_plugin(&calico, dir.path(), &[]).unwrap();
        write("10-net.conf", "homemade");
        check_plugin(&on, dir.path(), &[]).unwrap();
        check_plugin(&on, dir.path(), &vpc).unwrap();
        write("10-net.conf", "aws-cni");
        assert!(refusal(&on).contains("Set cluster.podNetworks"));
        check_plugin(&on, dir.path(), &vpc).unwrap();
        assert!(check_plugin(&off, dir.path(), &vpc).is_err());
        write(CONFLIST, "ptp");
        assert!(refusal(&off).contains("cni.chaining=true"));
    }

    #[test]
    fn a_node_is_refused_if_its_pods_have_other_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let check = |cidr: &str| check_addresses(dir.path(), &[cidr.to_owned()], &[]);
        assert!(check_addresses(dir.path(), &[], &[]).is_err());
        check("10.1.0.0/24").unwrap();
        let result = r#"{"containerId": "c", "ifName": "eth0", "networkName": "net", "cniArgs": [["K8S_POD_NAMESPACE", "shop"],
            ["K8S_POD_NAME", "web"]], "result": {"ips": [{"address": "10.7.0.2/24"}]}}"#;
        std::fs::write(dir.path().join("net-c-eth0"), result).unwrap();
        check("10.7.0.0/24").unwrap();
        let error = check("10.1.0.0/24").unwrap_err().to_string();
        assert!(error.contains("shop/web: 10.7.0.2 is outside"), "{error}");
        let check = |cidr: &str| check_addresses(dir.path(), &[], &[cidr.parse().unwrap()]);
        check("10.7.0.0/16").unwrap();
        assert!(
            check("10.8.0.0/16")
                .unwrap_err()
                .to_string()
                .contains("podNetworks")
        );
    }
}

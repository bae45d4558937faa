//! Machines outside Kubernetes: whether the server lets them join, and with which settings.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use clustermesh_api::Endpoint;
use clustermesh_kubernetes_admin::settings::apply_defaults;
use toml::Table;

use super::enrolment::add_control_port;
use super::{ServerArgs, path_value, replace, section, settings};

/// The program that machines fetch, in the image.
const PROGRAM: &str = "/usr/local/bin/clustermesh-vm";
/// Settings that machines get when they join, in the server's folder.
const MACHINE_SETTINGS: &str = "machines.toml";
/// Settings of the chart's agents, beside those of the server.
pub(super) const AGENT_SETTINGS: &str = "node.toml";
/// Settings that must be the same on all nodes, besides `[encryption]`. Machines in reduced mode reach no node with
/// another `tunnel_port`.
const SHARED: [&str; 3] = ["policy_mode", "routing", "tunnel_port"];
/// Settings below `[encryption]` that hold only in the agent's pod.
const OF_POD: [&str; 3] = ["program", "socket_dir", "start_forwarder"];

/// Arguments of `setup server` about machines outside Kubernetes.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct MachineArgs {
    /// Let machines outside Kubernetes join
    #[arg(long)]
    pub machines: bool,
    /// Name or address by which machines reach the enrolment port [default: the node's address]
    #[arg(long, value_name = "HOST")]
    pub machines_host: Option<String>,
    /// The entry point's address outlives the nodes
    #[arg(long)]
    pub stable_entry_point: bool,
}

/// Completes the server's configuration so that machines can join, if the chart says so. `address` is the node's.
pub(super) fn admit(args: &ServerArgs, address: IpAddr, table: &mut Table) -> Result<()> {
    let enrolment = section(table, "enrolment")?;
    enrolment.insert("machines".to_owned(), args.machines.machines.into());
    if !args.machines.machines {
        return Ok(());
    }
    let mut agents = settings(&args.settings.with_file_name(AGENT_SETTINGS))?;
    apply_defaults(&mut agents)?;
    let path = args.out.join(MACHINE_SETTINGS);
    replace(
        &path,
        shared(&agents, args.port, args.giving.enrolment_port)?
            .to_string()
            .as_bytes(),
        0o600,
    )?;
    enrolment.insert("agent_settings".to_owned(), path_value(&path));
    enrolment.insert("program".to_owned(), path_value(Path::new(PROGRAM)));
    let host = args.machines.machines_host.clone();
    let host = host.unwrap_or_else(|| address.to_string());
    enrolment.entry("url").or_insert_with(|| {
        Endpoint {
            host: &host,
            port: args.giving.enrolment_port,
        }
        .url()
        .into()
    });
    Ok(())
}

/// Lets machines join by a stable entry point, unless the operator has named another address for them.
pub(super) fn prefer_entry_point(args: &ServerArgs, table: &mut Table) -> Result<()> {
    let wishes = &args.machines;
    if !wishes.machines || !wishes.stable_entry_point || wishes.machines_host.is_some() {
        return Ok(());
    }
    let own = settings(&args.settings)?;
    let has_url = own
        .get("enrolment")
        .is_some_and(|table| table.get("url").is_some());
    // The relay carries only encrypted traffic.
    let mut agents = settings(&args.settings.with_file_name(AGENT_SETTINGS))?;
    apply_defaults(&mut agents)?;
    let mode = agents
        .get("encryption")
        .and_then(|table| table.get("mode")?.as_str());
    if !has_url && mode.is_some_and(|mode| mode != "off") {
        let enrolment = section(table, "enrolment")?;
        enrolment.entry("entry_point").or_insert(true.into());
    }
    Ok(())
}

/// The part of the agents' settings that counts for machines, too.
fn shared(agents: &Table, server_port: u16, enrolment_port: u16) -> Result<Table> {
    let mut shared = Table::new();
    for key in SHARED.into_iter().chain(["encryption"]) {
        if let Some(value) = agents.get(key) {
            shared.insert(key.to_owned(), value.clone());
        }
    }
    // VMs have no SRv6. Such nodes reach them through the tunnel.
    if shared.get("routing").and_then(|mode| mode.as_str()) == Some("srv6") {
        shared.remove("routing");
    }
    // Nodes relay for machines, not the other way round.
    let relays = agents.get("relay").and_then(|relay| relay.get("servers"));
    if let Some(relays) = relays {
        let relay = section(&mut shared, "relay")?;
        relay.insert("servers".to_owned(), relays.clone());
    }
    if let Some(domain) = agents.get("dns").and_then(|dns| dns.get("cluster_domain")) {
        section(&mut shared, "dns")?.insert("cluster_domain".to_owned(), domain.clone());
    }
    let encryption = section(&mut shared, "encryption")?;
    for key in OF_POD {
        encryption.remove(key);
    }
    // As on the chart's nodes, which reach the server without encryption.
    add_control_port(encryption, &[server_port], enrolment_port)?;
    Ok(shared)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::enrolment::serve;
    use super::*;

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        server: ServerArgs,
    }

    /// Arguments whose folders are below `folder`.
    fn args(folder: &Path, more: &[&str]) -> ServerArgs {
        let settings = format!("--settings={}", folder.join("server.toml").display());
        let out = format!("--out={}", folder.join("out").display());
        let flags = [
            "x",
            "--cluster=east",
            "--cluster-id=1",
            "--pod-cidr=10.1.0.0/16",
            "--namespace=mesh",
            "--node=n1",
            &settings,
            &out,
        ];
        Arguments::parse_from(flags.iter().chain(more)).server
    }

    fn admitted(args: &ServerArgs) -> Table {
        let mut table = Table::new();
        let address = "192.0.2.1".parse().unwrap();
        serve(args, "0.0.0.0", &mut table).unwrap();
        admit(args, address, &mut table).unwrap();
        table
    }

    #[test]
    fn the_server_signs_for_nodes_and_for_machines_and_the_page_if_they_are_wanted() {
        let dir = tempfile::tempdir().unwrap();
        let api = ["--api-host=fd60::1", "--api-port=443"];
        let table = admitted(&args(dir.path(), &api));
        assert_eq!(table["enrolment"]["machines"].as_bool(), Some(false));
        let pods = &table["enrolment"]["kubernetes"];
        assert_eq!(pods["url"].as_str(), Some("https://[fd60::1]:443"));
        let agents = "system:serviceaccount:mesh:clustermesh-node";
        assert_eq!(pods["node_account"].as_str(), Some(agents));
        assert_eq!(pods.get("operator_account"), None);
        let table = admitted(&args(dir.path(), &[api[0], "--machines", "--ui"]));
        let page = &table["enrolment"]["kubernetes"]["operator_account"];
        assert_eq!(
            page.as_str(),
            Some("system:serviceaccount:mesh:clustermesh-ui")
        );
        // The written file must be readable.
        let table: Table = table.to_string().parse().unwrap();
        assert_eq!(table["listen_enrolment"].as_str(), Some("0.0.0.0:12381"));
        let enrolment = &table["enrolment"];
        assert_eq!(enrolment["url"].as_str(), Some("https://192.0.2.1:12381"));
        assert_eq!(enrolment["program"].as_str(), Some(PROGRAM));
        let key = Path::new(enrolment["ca_key"].as_str().unwrap());
        assert_eq!(key, dir.path().join("out/ca.key"));
    }

    #[test]
    fn machines_get_the_settings_that_all_nodes_share() {
        let dir = tempfile::tempdir().unwrap();
        let agents = "kube_proxy_replacement = true\nrouting = \"direct\"\ntunnel_port = 8473\n\
                      [encryption]\nmode = \"all\"\nprogram = \"/wireguard\"\n\
                      [relay]\nlisten = \"0.0.0.0:8443\"\nservers = { n1 = \"192.0.2.1:8443\" }\n";
        std::fs::write(dir.path().join(AGENT_SETTINGS), agents).unwrap();
        let table = admitted(&args(dir.path(), &["--machines"]));
        let path = table["enrolment"]["agent_settings"].as_str().unwrap();
        let shared: Table = std::fs::read_to_string(path).unwrap().parse().unwrap();
        let expected = "routing = \"direct\"\ntunnel_port = 8473\n\
                        [encryption]\nmode = \"all\"\ncontrol_ports = [12379, 12381]\n\
                        [relay.servers]\nn1 = \"192.0.2.1:8443\"";
        assert_eq!(shared, expected.parse::<Table>().unwrap());
    }

    #[test]
    fn machines_join_by_the_entry_point_unless_they_have_a_host_or_no_encryption() {
        let dir = tempfile::tempdir().unwrap();
        let (entry, host) = ("--stable-entry-point", "--machines-host=mesh.example.net");
        for (mode, flags, expected) in [
            ("inter-cluster", &["--machines", entry][..], true),
            ("inter-cluster", &["--machines", entry, host][..], false),
            ("inter-cluster", &["--machines"][..], false),
            ("inter-cluster", &[entry][..], false),
            ("off", &["--machines", entry][..], false),
        ] {
            let agents = format!("encryption.mode = '{mode}'");
            std::fs::write(dir.path().join(AGENT_SETTINGS), agents).unwrap();
            let args = args(dir.path(), flags);
            let mut table = admitted(&args);
            prefer_entry_point(&args, &mut table).unwrap();
            let is_set = table["enrolment"].get("entry_point").is_some();
            assert_eq!(is_set, expected, "{mode} {flags:?}");
        }
    }

    #[test]
    fn machines_get_the_clusters_domain_but_not_the_nodes_resolvers() {
        let agents = "dns = { cluster_domain = 'corp.test', upstreams = ['192.0.2.53'] }";
        let shared = shared(&agents.parse().unwrap(), 1, 2).unwrap();
        let expected: Table = "cluster_domain = 'corp.test'".parse().unwrap();
        assert_eq!(shared["dns"].as_table(), Some(&expected));
    }

    #[test]
    fn machines_keep_the_tunnel_beside_nodes_with_srv6() {
        let shared = shared(&"routing = \"srv6\"".parse().unwrap(), 1, 2).unwrap();
        assert!(!shared.contains_key("routing"));
    }

    #[test]
    fn the_host_may_be_a_name_or_an_address_of_either_family() {
        for (host, expected) in [
            ("mesh.example.net", "https://mesh.example.net:1"),
            ("198.51.100.1", "https://198.51.100.1:1"),
            ("2001:db8::1", "https://[2001:db8::1]:1"),
        ] {
            assert_eq!(Endpoint { host, port: 1 }.url(), expected);
        }
    }
}

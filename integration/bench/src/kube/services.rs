//! 10,000 Services on one node: our programs beside a real kube-proxy in its nftables mode. An API server tells
//! kube-proxy of them.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Options;
use super::api::{ANSWER_MAX, Api, CREATE_MAX, finished};
use crate::lb::{Contender, socket_contenders};
use crate::paired::against;
use crate::program;
use crate::services::{BACKEND_PORT, POD_CIDR, PORT, SERVICES, Services, VIRTUAL_CIDR, client};
use crate::site::{Site, at};
use clustermesh_integration::compare::{Figure, Named, Series, Target, median};
use clustermesh_integration::kube::Tools;
use clustermesh_integration::kube::control_plane::{
    ControlPlane, TOKEN, start_api_server, start_store,
};
use clustermesh_integration::lab::host::{command_in, run_unchecked};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};

/// Rows of this part.
pub(super) const IDS: [&str; 3] = ["svc-rate", "svc-rate-proxy", "svc-change"];

/// Clients that create the objects at the same time.
const WRITERS: usize = 16;
/// Path of their slices.
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/bench/endpointslices";
/// The node that kube-proxy works for.
const NODE: &str = "bench";
/// Changes in one round. kube-proxy waits for a second between two of them.
const CHANGES: u32 = 10;
/// First of the addresses that backends change to.
const NEW_BASE: u32 = u32::from_be_bytes([10, 127, 0, 1]);
/// Longest time until kube-proxy has written its first rules, or those of a change.
const RULES_MAX: Duration = Duration::from_secs(600);
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The metrics of kube-proxy, and the one that says how long its rules take.
const METRICS: &str = "http://127.0.0.1:10249/metrics";
const SYNCS: &str = "kubeproxy_sync_proxy_rules_duration_seconds";

/// Measures the rows.
///
/// # Errors
/// When a program is missing, does not start or refuses a call.
pub(super) async fn run_all(options: &Options, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let tools = options.tools()?;
    let site = Site::new()?;
    let result = Lab::within(LabConfig::one_cluster(0)?, async |lab| {
        measure(lab, &site, &tools, options.rounds, progress).await
    })
    .await;
    let removed = site.remove().await;
    let figures = result?;
    removed?;
    Ok(figures)
}

async fn measure(
    lab: &Lab,
    site: &Site,
    tools: &Tools,
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let mut contenders = socket_contenders(site, progress).await?;
    contenders.retain(|contender| ["straight", "ours"].contains(&contender.name));
    progress("services: creating 10,000 by an API server");
    let folder = lab.folder().join("services");
    let proxy = Proxy {
        api: Api {
            cluster: lab.cluster(0),
            folder: &folder,
            objects: SERVICES,
        },
    };
    let processes = proxy.start(tools, progress).await?;
    contenders.push(proxy.contender(site).await?);

    let mut rates: Vec<Series> = contenders.iter().map(|_| Series::new()).collect();
    let (mut ours, mut theirs) = (Series::new(), Series::new());
    for round in 0..rounds {
        progress(&format!("services: round {} of {rounds}", round + 1));
        // Each round begins with another one, so that none always runs after the same one.
        for turn in 0..contenders.len() {
            let place = (round + turn) % contenders.len();
            let rate = contenders[place].connect(site.folder()).await?;
            rates[place].push(rate.per_second);
        }
        let figures = program::run_all(1, progress).await?;
        let changed = figures.iter().find(|figure| figure.id == "change-one");
        ours.push(
            changed
                .and_then(|figure| figure.ours)
                .context("no change")?,
        );
        let mut changes = Vec::new();
        for change in 0..CHANGES {
            let number = u32::try_from(round)? * CHANGES + change;
            changes.push(proxy.change(number).await?);
        }
        theirs.push(median(&changes));
    }
    for process in processes.into_iter().rev() {
        process.stop(Signal::SIGKILL).await?;
    }
    let [straight, programs, rules] = rates.as_slice() else {
        anyhow::bail!("{} contenders", rates.len());
    };
    let named = |id, row, unit| Named { id, row, unit };
    let name = "kube-proxy in nftables mode";
    let row = "connections by one of 10,000 Services";
    Ok(vec![
        against(
            named(IDS[0], row, "conn/s"),
            programs,
            "connecting straight",
            straight,
            Target::RatioAtLeast(0.95),
        ),
        against(
            named(IDS[1], row, "conn/s"),
            programs,
            name,
            rules,
            Target::Report,
        ),
        against(
            named(
                IDS[2],
                "one backend of 10,000 Services changes: from the update to the eBPF map",
                "ms",
            ),
            &ours,
            name,
            &theirs,
            Target::RatioAtMost(0.05),
        ),
    ])
}

/// kube-proxy and its API server, on the machine of the lab's server.
struct Proxy<'a> {
    api: Api<'a>,
}

impl Proxy<'_> {
    /// Starts all of it, and waits until the rules of all Services are there.
    async fn start(&self, tools: &Tools, progress: &dyn Fn(&str)) -> Result<[Process; 3]> {
        let Api {
            cluster, folder, ..
        } = self.api;
        ControlPlane::prepare(tools, cluster, folder).await?;
        let store = start_store(tools, cluster, folder).await?;
        let range = format!("--service-cluster-ip-range={VIRTUAL_CIDR}");
        let server = start_api_server(tools, cluster, folder, &[&range]).await?;
        self.create().await?;

        progress("services: kube-proxy writes its rules (a minute)");
        let netns = cluster.server_netns();
        let mut command = command_in(netns, None, &tools.programs.join("kube-proxy"));
        command
            .arg("--kubeconfig")
            .arg(folder.join("kubeconfig"))
            .args(["--hostname-override", NODE, "--cluster-cidr", POD_CIDR])
            .args(["--proxy-mode", "nftables", "--conntrack-max-per-core", "0"]);
        let proxy = Process::start("kube-proxy", &mut command, &folder.join("proxy.log"))?;
        let services = Services { count: SERVICES };
        let address = services.address(services.measured());
        let element = format!("{{ {address} . tcp . {PORT} }}");
        let begun = Instant::now();
        loop {
            let mut nft = command_in(netns, None, Path::new("nft"));
            nft.args([
                "get",
                "element",
                "ip",
                "kube-proxy",
                "service-ips",
                &element,
            ]);
            if run_unchecked(&mut nft).await?.status.success() {
                return Ok([store, server, proxy]);
            }
            ensure!(
                begun.elapsed() < RULES_MAX,
                "no rules; log of kube-proxy:\n{}",
                proxy.log_tail()
            );
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Creates the node and its Services.
    async fn create(&self) -> Result<()> {
        let api = &self.api;
        api.create_namespace().await?;
        let address = api.cluster.replica(0).address();
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}, "status": {"addresses": addresses},
        });
        api.post("node", &node, &api.url("/api/v1/nodes")).await?;
        // Once this one is there, others get addresses, too.
        let own = api.url("/api/v1/namespaces/default/services/kubernetes");
        let begun = Instant::now();
        while let Err(error) = finished(api.curl().arg(&own), ANSWER_MAX).await {
            ensure!(begun.elapsed() < ANSWER_MAX, "{error:#}");
            sleep(LOOK_INTERVAL).await;
        }
        // It has the first address.
        let numbers: Vec<u32> = (1..api.objects).collect();
        let shares = numbers.chunks(numbers.len().div_ceil(WRITERS)).enumerate();
        let writers = shares.map(|(writer, numbers)| async move {
            let calls = numbers.iter().flat_map(|number| {
                let [service, slice] = objects(*number);
                [
                    self.call("/api/v1/namespaces/bench/services", &service),
                    self.call(SLICES, &slice),
                ]
            });
            let calls: Vec<String> = calls.collect();
            let path = api.folder.join(format!("writer-{writer}.curl"));
            std::fs::write(&path, calls.join("next\n"))?;
            let mut curl = command_in(api.cluster.server_netns(), None, Path::new("curl"));
            curl.args(["--silent", "--show-error", "--fail-early", "--config"]);
            finished(curl.arg(path), CREATE_MAX).await
        });
        try_join_all(writers).await.map(drop)
    }

    /// A call that creates an object, as `curl --config` wants it. One process makes all of its calls over one connection.
    fn call(&self, path: &str, object: &Value) -> String {
        let ca = self.api.folder.join("pki/ca.crt");
        format!(
            "fail\nurl = \"{}\"\ncacert = \"{}\"\nheader = \"Authorization: Bearer {TOKEN}\"\n\
             header = \"Content-Type: application/json\"\noutput = \"/dev/null\"\ndata-raw = {}\n",
            self.api.url(path),
            ca.display(),
            quoted(object),
        )
    }

    /// Connections by kube-proxy's rules. Backends and client have addresses of its machine.
    async fn contender(&self, site: &Site) -> Result<Contender> {
        let netns = self.api.cluster.server_netns();
        let services = Services { count: SERVICES };
        let mut addresses = vec![client()];
        addresses.extend(services.backends(services.measured()));
        site.add_local(netns, &addresses, VIRTUAL_CIDR).await?;
        // Closed connections must not fill the table of all namespaces between two rounds.
        site.sysctl(netns, "net.netfilter.nf_conntrack_tcp_timeout_close=1")
            .await?;
        Ok(Contender {
            name: "kube-proxy",
            netns: netns.to_owned(),
            cgroup: site.cgroup("kube-proxy")?,
            targets: vec![at(services.address(services.measured()), PORT)],
        })
    }

    /// Changes one backend of a Service; each `number` gives another one. Returns how long kube-proxy worked on its rules
    /// then, ms.
    async fn change(&self, number: u32) -> Result<f64> {
        let (times, seconds) = self.syncs().await?;
        let service = 1 + number % CHANGES;
        let others = Services { count: SERVICES }.backends(service).skip(1);
        let new = Ipv4Addr::from_bits(NEW_BASE + number);
        let patch = json!({"endpoints": endpoints(std::iter::once(new).chain(others))});
        let url = self.api.url(&format!("{SLICES}/{}", name(service)));
        let mut curl = self.api.curl();
        curl.args(["--request", "PATCH", "--output", "/dev/null"])
            .args(["--header", "Content-Type: application/merge-patch+json"])
            .args(["--data-raw", &patch.to_string(), &url]);
        finished(&mut curl, ANSWER_MAX).await?;
        let begun = Instant::now();
        loop {
            let (times_now, seconds_now) = self.syncs().await?;
            if times_now > times {
                return Ok((seconds_now - seconds) / (times_now - times) * 1e3);
            }
            ensure!(begun.elapsed() < RULES_MAX, "kube-proxy ignores a change");
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn syncs(&self) -> Result<(f64, f64)> {
        let netns = self.api.cluster.server_netns();
        let mut curl = command_in(netns, None, Path::new("curl"));
        let metrics = finished(curl.args(["--silent", "--fail", METRICS]), ANSWER_MAX).await?;
        Ok(syncs(&metrics))
    }
}

fn name(service: u32) -> String {
    format!("service-{service}")
}

/// A Service, and the slice with its backends.
fn objects(number: u32) -> [Value; 2] {
    let services = Services { count: SERVICES };
    let name = name(number);
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"clusterIP": services.address(number), "ports": [{"port": PORT, "targetPort": BACKEND_PORT}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "endpoints": endpoints(services.backends(number)),
        "ports": [{"name": "", "port": BACKEND_PORT, "protocol": "TCP"}],
    });
    [service, slice]
}

fn endpoints(addresses: impl Iterator<Item = Ipv4Addr>) -> Value {
    addresses
        .map(|address| json!({"addresses": [address], "conditions": {"ready": true}}))
        .collect()
}

/// An object as a text in quotes. `curl` reads them as JSON has them.
fn quoted(object: &Value) -> String {
    Value::from(object.to_string()).to_string()
}

/// How often kube-proxy has written rules, and the seconds that it took for all of them.
fn syncs(metrics: &str) -> (f64, f64) {
    let sum = |kind: &str| {
        let name = format!("{SYNCS}_{kind}");
        let values = metrics.lines().filter(|line| line.starts_with(&name));
        let values = values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.sum::<f64>()
    };
    (sum("count"), sum("sum"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_rules_is_read_for_both_families() {
        let metrics = "# TYPE kubeproxy_sync_proxy_rules_duration_seconds histogram\n\
            kubeproxy_sync_proxy_rules_duration_seconds_bucket{ip_family=\"IPv4\",le=\"0.001\"} 9\n\
            kubeproxy_sync_proxy_rules_duration_seconds_sum{ip_family=\"IPv4\"} 1.5\n\
            kubeproxy_sync_proxy_rules_duration_seconds_count{ip_family=\"IPv4\"} 3\n\
            kubeproxy_sync_proxy_rules_duration_seconds_sum{ip_family=\"IPv6\"} 0.5\n\
            kubeproxy_sync_proxy_rules_duration_seconds_count{ip_family=\"IPv6\"} 1\n";
        let (times, seconds) = syncs(metrics);
        assert!((times - 4.0).abs() < 1e-9 && (seconds - 2.0).abs() < 1e-9);
    }

    #[test]
    fn a_slice_belongs_to_its_service_and_has_its_backends() {
        let [service, slice] = objects(1);
        assert_eq!(service["spec"]["clusterIP"], "10.96.0.2");
        assert_eq!(
            slice["metadata"]["labels"]["kubernetes.io/service-name"],
            service["metadata"]["name"]
        );
        assert_eq!(slice["endpoints"].as_array().unwrap().len(), 5);
        assert_eq!(quoted(&json!({"a": "b"})), r#""{\"a\":\"b\"}""#);
    }
}

//! Truth tables of network policies. Their answers follow from the text of the API alone (`integration/truth`). Each
//! cell is tried with a real connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::{WAIT_MS, one_cluster};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::verdict::Drops;

/// Pods, in the order of the tables' rows and columns.
const PODS: [&str; 9] = [
    "x/a", "x/b", "x/c", "y/a", "y/b", "y/c", "z/a", "z/b", "z/c",
];
/// Ports of each pod, in the order of the marks.
const PORTS: [(u16, &str); 4] = [(80, "tcp"), (81, "tcp"), (80, "udp"), (81, "udp")];
/// Time limit of the first attempt at all cells. Those that should answer and have not are tried again, without one.
const ATTEMPT_MS: &str = "400";
/// Tables that are tried; `TABLES=all` tries every one.
const TABLES_TRIED: usize = 16;

#[derive(Debug, Deserialize)]
struct Table {
    policies: Vec<Value>,
    /// By sender: for each receiver one mark per port, + or -.
    reached: BTreeMap<String, String>,
}

/// Sender, receiver, and index of the port.
type Cell = (usize, usize, usize);

struct World {
    pods: Vec<Pod>,
    _servers: Vec<Process>,
}

fn workload(name: &str) -> String {
    let (namespace, pod) = name.split_once('/').unwrap();
    let mut labels = json!({"pod": pod, "io.cilium.k8s.namespace.labels.ns": namespace});
    for (port, protocol) in PORTS {
        let value = format!("{port}-{}", protocol.to_uppercase());
        labels[format!("port.clustermesh.io/serve-{port}-{protocol}")] = value.into();
    }
    let metadata = json!({"namespace": namespace, "name": pod, "labels": labels});
    let object =
        json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload", "metadata": metadata});
    format!("{object}\n")
}

impl World {
    fn target(&self, to: usize, port: usize) -> SocketAddr {
        let address = self.pods[to].address(false).unwrap();
        SocketAddr::new(address.parse().unwrap(), PORTS[port].0)
    }

    /// Tries all of these cells at the same time. Returns those that were answered.
    async fn ask(&self, cells: &BTreeSet<Cell>, patience_ms: &str) -> BTreeSet<Cell> {
        let senders = self.pods.iter().enumerate().map(async |(from, pod)| {
            let own: Vec<Cell> = cells
                .iter()
                .filter(|cell| cell.0 == from)
                .copied()
                .collect();
            if own.is_empty() {
                return Vec::new();
            }
            let mut arguments = vec!["reach".to_owned()];
            for (_, to, port) in &own {
                let target = self.target(*to, *port);
                arguments.extend([format!("--{}", PORTS[*port].1), target.to_string()]);
            }
            arguments.extend(["--timeout-ms".to_owned(), patience_ms.to_owned()]);
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let report = pod.traffic(&arguments).await.unwrap();
            let has_answered = |(_, to, port): &Cell| {
                let answering = report[PORTS[*port].1].as_array().unwrap();
                answering.contains(&self.target(*to, *port).to_string().into())
            };
            own.into_iter().filter(has_answered).collect()
        });
        let answered = futures_util::future::join_all(senders).await;
        answered.into_iter().flatten().collect()
    }

    /// The table's policies with the pods' real addresses.
    fn policies(&self, table: &Table) -> String {
        let mut text: String = table
            .policies
            .iter()
            .map(|policy| format!("{policy}\n"))
            .collect();
        for (name, pod) in PODS.iter().zip(&self.pods) {
            text = text.replace(&format!("{{{name}}}"), pod.address(false).unwrap());
        }
        text
    }
}

/// Cells that the table allows. Connections of a pod to itself always work and are not tried.
fn allowed(table: &Table) -> BTreeSet<Cell> {
    let mut cells = BTreeSet::new();
    for (from, name) in PODS.iter().enumerate() {
        for (to, marks) in table.reached[*name].split(' ').enumerate() {
            let passing = marks.chars().enumerate().filter(|(_, mark)| *mark == '+');
            cells.extend(passing.map(|(port, _)| (from, to, port)));
        }
    }
    cells.retain(|(from, to, _)| from != to);
    cells
}

#[tokio::test(flavor = "multi_thread")]
async fn every_cell_of_the_truth_tables_is_as_connections_find_it() {
    let tables: Vec<Table> =
        serde_json::from_str(include_str!("../../../truth/tables.json")).unwrap();
    let tried = match std::env::var("TABLES").as_deref() {
        Ok("all") => tables.len(),
        _ => TABLES_TRIED,
    };
    assert!(tables.len() >= tried);
    let lab = one_cluster(2).await.unwrap();
    let cluster = lab.cluster(0);
    let workloads: String = PODS.iter().map(|name| workload(name)).collect();
    cluster.apply(&workloads).await.unwrap();
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for (place, name) in PODS.iter().enumerate() {
        let (namespace, pod) = name.split_once('/').unwrap();
        let pod = cluster
            .node(place % 2)
            .add_pod(namespace, pod)
            .await
            .unwrap();
        let ports = PORTS.map(|(port, protocol)| [format!("--{protocol}"), port.to_string()]);
        let ports = ports.iter().flatten().map(String::as_str);
        let arguments: Vec<&str> = ["serve", "--name", name].into_iter().chain(ports).collect();
        servers.push(pod.start("serve", &arguments).await.unwrap());
        pods.push(pod);
    }
    let world = World {
        pods,
        _servers: servers,
    };
    let others = |from| (0..PODS.len()).filter(move |to| *to != from);
    let all: BTreeSet<Cell> = (0..PODS.len())
        .flat_map(|from| others(from).map(move |to| (from, to)))
        .flat_map(|(from, to)| (0..PORTS.len()).map(move |port| (from, to, port)))
        .collect();
    let drops = Drops::of(&lab);
    for (number, table) in tables.iter().take(tried).enumerate() {
        let path = lab.folder().join("table.json");
        std::fs::write(&path, world.policies(table)).unwrap();
        let file = path.to_str().unwrap();
        cluster.run_cli(&["apply", "-f", file]).await.unwrap();
        cluster.wait_converged().await.unwrap();
        let expected = allowed(table);
        let denied = drops.denied().unwrap();
        let mut answered = world.ask(&all, ATTEMPT_MS).await;
        let late: BTreeSet<Cell> = expected.difference(&answered).copied().collect();
        answered.extend(world.ask(&late, WAIT_MS).await);
        let wrong: Vec<String> = answered
            .symmetric_difference(&expected)
            .map(|(from, to, port)| {
                let is_expected = expected.contains(&(*from, *to, *port));
                format!(
                    "{} to {} {:?}: expected {is_expected}",
                    PODS[*from], PODS[*to], PORTS[*port]
                )
            })
            .collect();
        let policies = world.policies(table);
        assert!(wrong.is_empty(), "table {number}: {wrong:#?}\n{policies}");
        let silent = u64::try_from(all.len() - expected.len()).unwrap();
        drops.until_denied(denied + silent).await.unwrap();
        cluster.run_cli(&["delete", "-f", file]).await.unwrap();
    }
    println!("{tried} tables with {} cells each", all.len());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

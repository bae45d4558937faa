//! Two clusters with one service, and a client that records its connections.

use std::time::Duration;

use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_integration::traffic::dial::{Outcome, Outcomes, now_ms};
use serde_json::Value;

/// Connections go to a dead node for less time than this.
pub const NODE_MS_MAX: u64 = 2_000;
/// The same for a cluster that dies, or a link that is cut.
pub const CLUSTER_MS_MAX: u64 = 3_000;
/// No connection takes longer than this meanwhile.
const CONNECT_MS_MAX: u64 = 3_000;
/// How long clients are watched after an event.
pub const WATCHED: Duration = Duration::from_secs(6);
/// The same before an event.
pub const BEFORE: Duration = Duration::from_secs(2);
/// They are watched for at least this long after the last failure that is allowed.
const SETTLED: Duration = Duration::from_secs(4);
pub const PORT: u16 = 8080;
/// UDP port of the backends.
pub const UDP_PORT: u16 = 5353;

/// The manifest of the service. `more` is added below its `spec`.
pub fn service(affinity: &str, more: &str) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: web\n  annotations:\n    service.cilium.io/global: \"true\"\n    service.cilium.io/affinity: {affinity}\nspec:\n  selector:\n    app: web\n  ports:\n    - port: 80\n      targetPort: {PORT}\n{more}"
    )
}

/// Clusters `a` and `b` of two nodes, with the service `shop/web` in both.
pub struct World {
    pub lab: Lab,
    pub servers: Vec<Process>,
    pub pods: Vec<Pod>,
}

impl World {
    /// Starts backends on these nodes, by place of cluster and node. Each answers with the name of its pod, `web-aN`.
    pub async fn new(config: LabConfig, affinity: &str, backends: &[(usize, usize)]) -> Self {
        Self::of(Lab::running(config).await.unwrap(), affinity, backends).await
    }

    /// The same in a lab that runs already.
    pub async fn of(lab: Lab, affinity: &str, backends: &[(usize, usize)]) -> Self {
        if lab.config().routing_mode == RoutingMode::Direct {
            for cluster in lab.clusters() {
                cluster.route_to_pods().await.unwrap();
            }
        }
        for cluster in lab.clusters() {
            let mut manifests = workload("client", "client");
            for node in 1..=lab.config().agents_per_cluster {
                manifests += &workload(&format!("web-{}{node}", cluster.name()), "web");
            }
            manifests += &service(affinity, "");
            cluster.apply(&manifests).await.unwrap();
        }
        let (mut servers, mut pods) = (Vec::new(), Vec::new());
        for (cluster, node) in backends {
            let cluster = lab.cluster(*cluster);
            let name = format!("web-{}{}", cluster.name(), node + 1);
            let pod = cluster.node(*node).add_pod(NAMESPACE, &name).await.unwrap();
            servers.push(serve(&pod).await);
            pods.push(pod);
        }
        Self { lab, servers, pods }
    }

    /// Makes a client on the first node of a cluster. Waits until exactly the backends in `names` answer it. The client
    /// uses both families of the service.
    pub async fn client(&mut self, cluster: usize, names: &[&str]) -> Client {
        let home = self.lab.cluster(cluster);
        home.wait_converged().await.unwrap();
        let pod = home.node(0).add_pod(NAMESPACE, "client").await.unwrap();
        let mut services = Vec::new();
        for v6 in [false, true] {
            let address = home.service_address(NAMESPACE, "web", v6).await.unwrap();
            let to = match v6 {
                true => format!("[{address}]:80"),
                false => format!("{address}:80"),
            };
            until("the backends answer", || async {
                let seen = pod
                    .traffic(&["probe", "--to", &to, "--attempts", "40", "--every-ms", "1"])
                    .await?;
                let by_name = seen["by_name"].as_object().cloned().unwrap_or_default();
                let all = names.iter().all(|name| by_name.contains_key(*name));
                Ok((all && by_name.len() == names.len() && seen["failed"] == 0).then_some(()))
            })
            .await
            .unwrap();
            services.push(to);
        }
        let mut client = Client {
            pod,
            services,
            dials: Vec::new(),
        };
        client.dial().await;
        client
    }

    /// Backends of the service in a cluster, as `service status` reports them.
    pub async fn backends(&self, cluster: usize) -> anyhow::Result<Vec<Value>> {
        let service = ["service", "status", "shop/web", "-o", "json"];
        let cluster = self.lab.cluster(cluster);
        let service: Value = serde_json::from_str(&cluster.run_cli(&service).await?)?;
        Ok(service["backends"].as_array().cloned().unwrap_or_default())
    }

    /// Waits until this many backends get new connections in a cluster.
    pub async fn until_used(&self, cluster: usize, count: usize) {
        until("so many backends are used", || async {
            let backends = self.backends(cluster).await?;
            let used = backends.iter().filter(|backend| backend["used"] == true);
            Ok((used.count() == count).then_some(()))
        })
        .await
        .unwrap();
    }

    /// Restarts the program of a pod after it has ended.
    pub async fn start_server(&mut self, name: &str) {
        let place = self.pods.iter().position(|pod| pod.name() == name).unwrap();
        self.servers[place] = serve(&self.pods[place]).await;
    }

    /// The server of that name, and its pod.
    pub fn server(&self, name: &str) -> (&Process, &Pod) {
        let place = self.pods.iter().position(|pod| pod.name() == name).unwrap();
        (&self.servers[place], &self.pods[place])
    }

    /// Cuts the power of a node. Returns how long after `event_ms` its line was down, milliseconds: `ip` waits for a lock that
    /// all namespaces share.
    pub async fn power_off_node(&self, cluster: usize, node: usize, event_ms: u64) -> u64 {
        let cluster = self.lab.cluster(cluster);
        cluster.set_line_of(node, false).await.unwrap();
        let cut_ms = now_ms().saturating_sub(event_ms);
        cluster.power_off_node(node).await.unwrap();
        cut_ms
    }

    pub async fn remove(self) {
        drop((self.servers, self.pods));
        assert_eq!(self.lab.remove().await, Vec::<String>::new());
    }
}

pub async fn serve(pod: &Pod) -> Process {
    let (tcp, udp) = (PORT.to_string(), UDP_PORT.to_string());
    let serve = ["serve", "--name", pod.name(), "--tcp", &tcp, "--udp", &udp];
    pod.start("serve", &serve).await.unwrap()
}

pub struct Client {
    pub pod: Pod,
    /// Address and port of the service, IPv4 and IPv6.
    pub services: Vec<String>,
    dials: Vec<Process>,
}

/// Clients of both families whose timeout only ends a hang.
pub struct Patient(Vec<Process>);

impl Patient {
    /// Ends the clients, and returns their connections since that time. None of these may have failed.
    pub async fn none_fails_since(self, since_ms: u64) -> Vec<Outcome> {
        let mut all = Vec::new();
        for dial in self.0 {
            let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
            let after = seen.since(since_ms);
            assert_eq!(Vec::from_iter(after.failed()), [] as [&Outcome; 0]);
            assert!(!after.outcomes.is_empty());
            all.extend(after.outcomes);
        }
        all
    }

    /// Checks that connections since a failure was complete have only been slow.
    pub async fn notices_nothing(self, dead_ms: u64) {
        let all = self.none_fails_since(dead_ms).await;
        let slowest_ms = all.iter().map(|o| o.lasted_ms).max().unwrap_or(0);
        promise::check(
            "slowest connection in a failover",
            slowest_ms,
            CONNECT_MS_MAX,
        )
        .unwrap();
    }
}

impl Client {
    pub async fn patient(&self) -> Patient {
        let mut dials = Vec::new();
        for (to, label) in self.services.iter().zip(["patient-v4", "patient-v6"]) {
            let dial = ["dial", "--to", to, "--timeout-ms", "50000"];
            dials.push(self.pod.start(label, &dial).await.unwrap());
        }
        Patient(dials)
    }

    /// Opens some connections over IPv4. Returns which backends have answered.
    pub async fn look(&self) -> anyhow::Result<Value> {
        let to = &self.services[0];
        let probe = ["probe", "--to", to, "--attempts", "40", "--every-ms", "1"];
        self.pod.traffic(&probe).await
    }

    pub async fn dial(&mut self) {
        for (to, label) in self.services.iter().zip(["dial-v4", "dial-v6"]) {
            // Shorter than a retransmission, so that a moved SYN does not hide a failed backend.
            let dial = ["dial", "--to", to, "--timeout-ms", "990"];
            self.dials.push(self.pod.start(label, &dial).await.unwrap());
        }
        // Connections before the event are judged, too.
        tokio::time::sleep(BEFORE).await;
    }

    /// Watches for a while, then checks both families. No connection may fail before the event, or later than `ms_max`
    /// after it. At the end exactly the backends in `names` answer.
    pub async fn judge(&mut self, event_ms: u64, ms_max: u64, names: &[&str]) {
        tokio::time::sleep(WATCHED.max(Duration::from_millis(ms_max) + SETTLED)).await;
        for to in &self.services {
            until("only those backends answer", || async {
                let probe = ["probe", "--to", to, "--attempts", "40", "--every-ms", "1"];
                let seen = self.pod.traffic(&probe).await?;
                let counts = names
                    .iter()
                    .filter_map(|name| seen["by_name"][name].as_u64());
                Ok((counts.sum::<u64>() == 40).then_some(()))
            })
            .await
            .unwrap();
        }
        for (dial, family) in self.dials.drain(..).zip(["IPv4", "IPv6"]) {
            let seen: Outcomes = serde_json::from_value(dial.finish().await.unwrap()).unwrap();
            // A connection that began less than its timeout before the event may have been hit by it.
            let is_before = |o: &&Outcome| o.begun_ms + 1_000 < event_ms;
            assert!(seen.outcomes.iter().any(|o| is_before(&o)));
            let mut early = seen.failed().filter(is_before);
            let early = early.find(|o| !o.may_be_the_machines_fault());
            assert_eq!(early, None, "{family}, before the event");
            let after = seen.since(event_ms);
            let is_right = |o: &&Outcome| o.answer.as_deref().is_ok_and(|by| names.contains(&by));
            let (right, wrong): (Vec<_>, Vec<_>) = after.outcomes.iter().partition(is_right);
            println!("{family}: failed, or answered by another backend: {wrong:?}");
            assert!(right.len() > 20, "{after:?}");
            if ms_max == 0 {
                assert!(wrong.is_empty());
            } else if let Some(last) = wrong.last() {
                let what = "last connection that fails or reaches a failed backend";
                promise::check(what, last.begun_ms - event_ms, ms_max).unwrap();
            }
        }
    }
}

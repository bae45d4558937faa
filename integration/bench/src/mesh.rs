//! One real server in a mesh of many clusters. At the end, a group of replicas takes its place and loses its leader.
//!
//! This process plays all other clusters, as etcd servers that the measured one reads, and the agents of its own
//! cluster. So both ends of each change are timed by one clock. Its own processor time is reported apart.

mod agents;
pub mod controller;
pub mod idle;
mod keyspace;
pub mod lag;
pub mod memory;
mod records;
pub mod roster;
pub(super) mod serve;
mod site;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clustermesh_client::ClientConfig;
use clustermesh_process::ServerTls;
use clustermesh_rpc::v1::SourceRevision;
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::agents::{Agent, Counts};
use self::keyspace::Keyspace;
use self::records::{Cluster, NODES_MAX, OWN_ID, PODS_PER_NODE_MAX};
use self::site::{REPLICAS, Site};
use super::cpu;
use super::store::load::count;
use clustermesh_integration::compare::{Figure, Named, Target, alone};
use clustermesh_integration::judges::group::own_addresses;

/// Clusters that can be played: ids end at 255, and one is the measured cluster's.
const CLUSTERS_MAX: u32 = 254;
/// Name of a service that every cluster has.
const SMALL_SERVICE: &str = "cart";
/// Its backends in each.
const SMALL_BACKENDS: u32 = 10;
/// Name of the service with many backends, which one cluster has.
const LARGE_SERVICE: &str = "large";
/// Longest wait until all agents have everything.
const CONVERGED_WAIT: Duration = Duration::from_secs(900);
/// Longest wait for changes after the last one.
const CHANGES_WAIT: Duration = Duration::from_secs(120);
/// Pause between two looks at what the agents have.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// Longest time for which things change while the group loses its leader.
const LEADER_LOST_SECONDS: u32 = 10;
/// Pause in which nothing changes, before and after the change of one backend.
const QUIET: Duration = Duration::from_secs(2);

/// Goal: seconds from an empty server to agents that have everything.
const COLD_SECONDS_MAX: f64 = 60.0;
/// Goal: 99th percentile of the lag, ms.
const LAG_MS_MAX: f64 = 1_000.0;
/// Goal: memory of the server, MiB.
const MEMORY_MIB_MAX: f64 = 2_048.0;
/// Goal: memory of an agent for each endpoint of other clusters, bytes.
const AGENT_BYTES_MAX: f64 = 500.0;
/// With fewer endpoints, the memory that does not depend on them counts for most.
const AGENT_ENDPOINTS_MIN: u32 = 100_000;
/// Pods of other clusters that an agent takes by default.
const REMOTE_PODS_MAX: u32 = 16_384;
/// Goal: bytes for an agent when one backend of the large service goes.
const BACKEND_BYTES_MAX: f64 = 1_024.0;

/// Sizes of the mesh and of its load.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Clusters beside the measured one.
    pub clusters: u32,
    /// Nodes of each.
    pub nodes: u32,
    /// Endpoints of each node.
    pub endpoints_per_node: u32,
    /// Agents of the measured server.
    pub agents: u32,
    /// Endpoints that change in a second, in all clusters together.
    pub changes_per_second: u32,
    /// Duration of these changes.
    pub seconds: u32,
    /// Backends of the large service.
    pub backends: u32,
}

impl Size {
    /// For a quick look: 2,000 endpoints.
    pub const SMALL: Self = Self {
        clusters: 20,
        nodes: 10,
        endpoints_per_node: 10,
        agents: 10,
        changes_per_second: 50,
        seconds: 10,
        backends: 500,
    };
    /// 250 clusters, 25,000 nodes and 250,000 endpoints.
    pub const FULL: Self = Self {
        clusters: 249,
        nodes: 100,
        endpoints_per_node: 10,
        agents: 100,
        changes_per_second: 325,
        seconds: 600,
        backends: 5_000,
    };

    /// Checks that addresses and ids suffice.
    fn check(&self) -> Result<()> {
        let inside = |what: &str, value: u32, most: u32| {
            ensure!(
                (1..=most).contains(&value),
                "{value} {what} are not possible, 1 to {most} are"
            );
            Ok(())
        };
        inside("clusters", self.clusters, CLUSTERS_MAX)?;
        inside("nodes of a cluster", self.nodes, NODES_MAX)?;
        inside(
            "endpoints of a node",
            self.endpoints_per_node,
            PODS_PER_NODE_MAX,
        )?;
        inside("agents", self.agents, NODES_MAX)?;
        inside("changes in a second", self.changes_per_second, 100_000)?;
        inside("seconds", self.seconds, 86_400)?;
        inside("backends", self.backends, self.nodes * PODS_PER_NODE_MAX)
    }
}

/// Measures all rows. `programs` is the folder of the built programs. `folder`, an absolute path, gets data and
/// certificates.
///
/// # Errors
/// When a size is not possible, the server does not start, or an agent does not get a change.
pub async fn run_all(
    size: &Size,
    programs: &Path,
    folder: &Path,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    size.check()?;
    let addresses = own_addresses(u8::try_from(REPLICAS)? + 1)?;
    let Some((others, own)) = addresses.split_first() else {
        bail!("loopback addresses are needed");
    };
    progress("issuing certificates");
    let mut site = Site::make(
        programs,
        folder,
        own.try_into()?,
        Cluster::new(OWN_ID, size.agents, 1),
    )?;
    let mut tasks = JoinSet::new();
    let mut played = Vec::new();
    for number in 0..size.clusters {
        let cluster = Cluster::new(OWN_ID + 1 + number, size.nodes, size.endpoints_per_node);
        let mut records = cluster.all()?;
        records.extend(cluster.service(SMALL_SERVICE, SMALL_BACKENDS, None));
        if number == 0 {
            records.extend(cluster.service(LARGE_SERVICE, size.backends, None));
        }
        played.push(Played::serve(&site, *others, cluster, records, &mut tasks).await?);
    }
    site.configure(&played)?;
    let counts = Arc::new(Counts::new());
    let mut agents = Vec::new();
    let mut first = None;
    for number in 0..size.agents {
        let name = format!("w{number}");
        let config = site.node(number, &name)?;
        let agent = Arc::new(Agent::new(number, &name, &config, &counts)?);
        let running = Arc::clone(&agent);
        tasks.spawn(async move {
            running.run().await;
            Ok(())
        });
        agents.push(agent);
        first.get_or_insert(config);
    }
    let bench = Bench {
        size: *size,
        first: first.context("there is no agent")?,
        played,
        agents,
        counts,
    };
    let measured = tokio::select! {
        measured = bench.measure(&mut site, progress) => measured,
        Some(ended) = tasks.join_next() => {
            ended??;
            bail!("a part of the load generator has ended")
        }
    };
    tasks.shutdown().await;
    // After an error it may not run.
    let _ = site.kill().await;
    measured
}

/// A cluster and its store.
struct Played {
    cluster: Cluster,
    keyspace: Arc<Keyspace>,
    endpoint: String,
}

struct Bench {
    size: Size,
    /// The way of the first agent to the servers.
    first: ClientConfig,
    played: Vec<Played>,
    agents: Vec<Arc<Agent>>,
    counts: Arc<Counts>,
}

/// Processor time of the server and of this process at one moment.
struct Look {
    at: Instant,
    server: Duration,
    own: Duration,
}

impl Look {
    fn take(server: Pid) -> Result<Self> {
        Ok(Self {
            at: Instant::now(),
            server: cpu::time(server)?,
            own: cpu::time(Pid::this())?,
        })
    }

    /// Processors that the server and this process have kept busy since then.
    fn busy_until(&self, later: &Self) -> [f64; 2] {
        let time = later.at.duration_since(self.at).as_secs_f64();
        let busy = |from: Duration, to: Duration| to.saturating_sub(from).as_secs_f64() / time;
        [busy(self.server, later.server), busy(self.own, later.own)]
    }
}

/// Results of one run.
struct Measured {
    cold_seconds: f64,
    /// Bytes of a listing: a complete one, and one without the pods of other clusters.
    listed_bytes: [f64; 2],
    lag_p50_ms: Option<f64>,
    lag_p99_ms: Option<f64>,
    memory_mib: f64,
    /// Processors that the server and the load generator keep busy.
    busy: [f64; 2],
    bytes_per_change: f64,
    bytes_per_backend: f64,
    /// Memory of an agent for each endpoint of other clusters: by default, and if it takes all addresses.
    agent_bytes: [f64; 2],
    /// Seconds until all agents have newer changes, and those that list everything again: after a kill of the only
    /// server, and of a group's leader.
    back: [(f64, f64); 2],
}

impl Bench {
    async fn measure(&self, site: &mut Site, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
        let size = &self.size;
        let endpoints = size.clusters * size.nodes * size.endpoints_per_node;
        progress(&format!(
            "starting an empty server beside {} clusters with {endpoints} endpoints",
            size.clusters
        ));
        let begun = Instant::now();
        site.start().await?;
        self.converged(CONVERGED_WAIT).await?;
        let cold_seconds = begun.elapsed().as_secs_f64();
        progress(&format!(
            "all agents have everything after {cold_seconds:.1} s; {} changes a second for {} s",
            size.changes_per_second, size.seconds
        ));
        let mut listed_bytes = [0.0; 2];
        for (most, bytes) in (0..).zip(&mut listed_bytes) {
            let agent = self.agents.first().context("there is no agent")?;
            *bytes = count(agent.list_again(most).await?);
        }
        let mut agent_bytes = [0.0; 2];
        for (most, bytes) in [REMOTE_PODS_MAX, 0].into_iter().zip(&mut agent_bytes) {
            *bytes = site.agent_bytes(&self.first, most).await? / f64::from(endpoints);
        }
        let (before, bytes) = (Look::take(site.pid()?)?, self.counts.bytes());
        let changes = self.change(size.seconds).await;
        let busy = before.busy_until(&Look::take(site.pid()?)?);
        self.converged(CHANGES_WAIT).await?;
        let bytes_per_change = self.bytes_since(bytes) / count(changes);
        let lag = |percent| self.counts.lag_ms(percent).map(count);
        let (lag_p50_ms, lag_p99_ms) = (lag(50), lag(99));

        progress("one backend of the large service goes");
        tokio::time::sleep(QUIET).await;
        let bytes = self.counts.bytes();
        self.lose_a_backend();
        self.converged(CHANGES_WAIT).await?;
        tokio::time::sleep(QUIET).await;
        let bytes_per_backend = self.bytes_since(bytes);
        let memory_mib = site::peak_mib(site.pid()?)?;

        progress("killing the server");
        let killed = self.kill(site).await?;
        progress("replacing the server by a group of replicas, which then loses its leader");
        let led = self.lose_leader(site).await?;
        let measured = Measured {
            cold_seconds,
            listed_bytes,
            lag_p50_ms,
            lag_p99_ms,
            memory_mib,
            busy,
            bytes_per_change,
            bytes_per_backend,
            agent_bytes,
            back: [killed, led],
        };
        Ok(figures(size, &measured))
    }

    /// Kills the server and starts it again. Returns the seconds until all agents have newer changes, and how many of
    /// them had to list everything.
    async fn kill(&self, site: &mut Site) -> Result<(f64, f64)> {
        let (streams, listings) = (self.counts.streams(), self.counts.listings());
        site.kill().await?;
        let begun = Instant::now();
        self.change_each();
        site.start().await?;
        self.converged(CONVERGED_WAIT).await?;
        let seconds = begun.elapsed().as_secs_f64();
        ensure!(
            self.counts.streams() >= streams + u64::from(self.size.agents),
            "not every agent has noticed that the server was gone"
        );
        let relisted = u32::try_from(self.counts.listings() - listings)?;
        Ok((seconds, relisted.into()))
    }

    /// Puts a group with an empty store in the server's place, and kills its leader while things change. Returns the
    /// seconds until all agents have changes of after the kill, and how many of them had to list everything.
    async fn lose_leader(&self, site: &mut Site) -> Result<(f64, f64)> {
        site.kill().await?;
        self.change_each();
        site.start_group().await?;
        self.converged(CONVERGED_WAIT).await?;
        let listings = self.counts.listings();
        let seconds = self.size.seconds.min(LEADER_LOST_SECONDS);
        let lost = async {
            tokio::time::sleep(Duration::from_secs(seconds.into()) / 2).await;
            site.kill_leader().await?;
            let begun = Instant::now();
            self.change_each();
            self.converged(CHANGES_WAIT).await?;
            anyhow::Ok(begun.elapsed().as_secs_f64())
        };
        let (_, seconds) = tokio::join!(self.change(seconds), lost);
        let relisted = u32::try_from(self.counts.listings() - listings)?;
        Ok((seconds?, relisted.into()))
    }

    /// Bytes that an agent has received since all of them had `before`, on average.
    fn bytes_since(&self, before: u64) -> f64 {
        let bytes = self.counts.bytes().saturating_sub(before);
        count(usize::try_from(bytes).unwrap_or(usize::MAX)) / f64::from(self.size.agents)
    }

    /// Changes an endpoint of each cluster, so that old knowledge does not pass for new.
    fn change_each(&self) {
        for played in &self.played {
            played.change(0, self.counts.now_us());
        }
    }

    /// Changes endpoints of all clusters in turn, for so long. Returns how many.
    async fn change(&self, seconds: u32) -> usize {
        let pause = Duration::from_secs(1) / self.size.changes_per_second;
        let mut ticks = tokio::time::interval(pause);
        // The rate holds also when this process was held up.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let changes = self.size.changes_per_second * seconds;
        let mut done = 0;
        for (number, played) in (0..changes).zip(self.played.iter().cycle()) {
            ticks.tick().await;
            played.change(number / self.size.clusters, self.counts.now_us());
            done += 1;
        }
        done
    }

    fn lose_a_backend(&self) {
        if let Some(Played {
            cluster, keyspace, ..
        }) = self.played.first()
        {
            keyspace.put(cluster.service(LARGE_SERVICE, self.size.backends, Some(0)));
        }
    }

    /// Waits until every agent has the present revision of every cluster.
    async fn converged(&self, longest: Duration) -> Result<()> {
        let targets: Vec<SourceRevision> = self.played.iter().map(Played::present).collect();
        let begun = Instant::now();
        loop {
            let missing = self.agents.iter().find_map(|agent| agent.lacks(&targets));
            let Some(missing) = missing else {
                return Ok(());
            };
            if begun.elapsed() > longest {
                return Err(anyhow::Error::msg(missing))
                    .with_context(|| format!("not all changes have arrived after {longest:?}"));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }
}

impl Played {
    async fn serve(
        site: &Site,
        address: Ipv4Addr,
        cluster: Cluster,
        records: Vec<(Bytes, Bytes)>,
        tasks: &mut JoinSet<Result<()>>,
    ) -> Result<Self> {
        site.issue_server(&cluster.name, &[address])?;
        let tls = ServerTls::load(site.server_tls(&cluster.name))?;
        let listener = TcpListener::bind((address, 0)).await?;
        let endpoint = listener.local_addr()?.to_string();
        let keyspace = Arc::new(Keyspace::new(cluster.id.into(), records));
        tasks.spawn(serve::serve(Arc::clone(&keyspace), tls, listener));
        Ok(Self {
            cluster,
            keyspace,
            endpoint,
        })
    }

    /// The address of an endpoint gets another pod.
    fn change(&self, endpoint: u32, at_us: u64) {
        self.keyspace.put(vec![self.cluster.moved(endpoint, at_us)]);
    }

    fn present(&self) -> SourceRevision {
        SourceRevision {
            cluster: self.cluster.name.clone(),
            store_id: self.keyspace.store_id(),
            revision: self.keyspace.revision(),
        }
    }
}

fn figures(size: &Size, measured: &Measured) -> Vec<Figure> {
    let backend = format!(
        "for each agent when one of {} backends of a service goes",
        size.backends
    );
    let [server_busy, own_busy] = measured.busy;
    let [listed, listed_few] = measured.listed_bytes;
    let [agent_bytes, agent_bytes_all] = measured.agent_bytes;
    let [killed, led] = measured.back;
    let agent_goal = match size.clusters * size.nodes * size.endpoints_per_node {
        AGENT_ENDPOINTS_MIN.. => Target::AtMost(AGENT_BYTES_MAX),
        _ => Target::Report,
    };
    let rows = [
        (
            "mesh-cold",
            "from the start of an empty server until all agents have all clusters",
            "s",
            Some(measured.cold_seconds),
            Target::AtMost(COLD_SECONDS_MAX),
        ),
        (
            "mesh-listing",
            "a complete listing for one agent",
            "B",
            Some(listed),
            Target::Report,
        ),
        (
            "mesh-listing-few",
            "the same for an agent that does without the pods of other clusters",
            "B",
            Some(listed_few),
            Target::Report,
        ),
        (
            "mesh-agent",
            "memory of an agent for each endpoint of other clusters",
            "B",
            Some(agent_bytes),
            agent_goal,
        ),
        (
            "mesh-agent-all",
            "the same if it takes the addresses of all pods",
            "B",
            Some(agent_bytes_all),
            Target::Report,
        ),
        (
            "mesh-lag-p50",
            "from a change in another cluster until an agent has it, median",
            "ms",
            measured.lag_p50_ms,
            Target::Report,
        ),
        (
            "mesh-lag-p99",
            "the same, 99th percentile",
            "ms",
            measured.lag_p99_ms,
            Target::AtMost(LAG_MS_MAX),
        ),
        (
            "mesh-memory",
            "most memory of the server",
            "MiB",
            Some(measured.memory_mib),
            Target::AtMost(MEMORY_MIB_MAX),
        ),
        (
            "mesh-cpu",
            "processors that the server keeps busy during the changes",
            "-",
            Some(server_busy),
            Target::Report,
        ),
        (
            "mesh-cpu-load",
            "processors that the load generator keeps busy meanwhile",
            "-",
            Some(own_busy),
            Target::Report,
        ),
        (
            "mesh-bytes",
            "for each changed endpoint and agent",
            "B",
            Some(measured.bytes_per_change),
            Target::Report,
        ),
        (
            "mesh-backend",
            backend.as_str(),
            "B",
            Some(measured.bytes_per_backend),
            Target::AtMost(BACKEND_BYTES_MAX),
        ),
        (
            "mesh-back",
            "from the kill of the server until all agents have newer changes",
            "s",
            Some(killed.0),
            Target::Report,
        ),
        (
            "mesh-relisted",
            "agents that had to list everything again after that",
            "agents",
            Some(killed.1),
            Target::AtMost(0.0),
        ),
        (
            "mesh-leader",
            "from the kill of the leader of three replicas until all agents have newer changes",
            "s",
            Some(led.0),
            Target::Report,
        ),
        (
            "mesh-leader-relisted",
            "agents that had to list everything again after that",
            "agents",
            Some(led.1),
            Target::AtMost(0.0),
        ),
    ];
    let figure = |(id, row, unit, value, target): (_, _, _, Option<f64>, _)| {
        let values: Vec<f64> = value.into_iter().collect();
        alone(Named { id, row, unit }, &values, target)
    };
    rows.into_iter().map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sizes_with_enough_addresses_are_taken() {
        for size in [Size::SMALL, Size::FULL] {
            size.check().unwrap();
        }
        let too_many = Size {
            clusters: 255,
            ..Size::SMALL
        };
        let text = too_many.check().unwrap_err().to_string();
        assert!(text.contains("1 to 254"), "{text}");
    }
}

//! Follows the cluster's servers when they move. [`Learnt`] decides; this module probes, stores and applies.

mod callers;
pub(crate) mod referral;
mod search;

use std::io;
use std::time::Duration;

use clustermesh_client::enrolment::Servers;
use clustermesh_client::locator::Leads;
use clustermesh_client::{Client, ClientConfig};
use clustermesh_node_core::membership::Learnt;
use clustermesh_process::files::{PRIVATE, install};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, LastFault, generation};
use clustermesh_rpc::v1::Membership;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use super::{reconnect_pause, reload};
use crate::base::config::Config;
use crate::base::metrics::label;
use crate::base::state::{self, MEMBERSHIP_FILE};
use crate::contract::node::Node;
use callers::Callers;
use search::{Search, probe};

static SWITCH: Step = Step::new(
    Purpose::Task,
    "cannot use the servers' new addresses, so the previous ones stay",
);

/// Pauses before each round of a search. A server that only restarts is back before the first one.
const SEARCH_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(8));
/// Interval at which a node probes its seeds while it is connected to another server.
const SEEDS_INTERVAL: Duration = Duration::from_secs(10);
/// VMs that joined with 0.2.0 or earlier have their enrolment URL in this state file.
const RELEASED_URL_FILE: &str = "enrolment.url";

/// Reads the stored state. A damaged file counts as a missing one, which leaves the seeds.
fn load(config: &Config, seeds: &[String]) -> Learnt {
    let stored = state::read::<Learnt>(&config.state_dir.join(MEMBERSHIP_FILE));
    let mut learnt = stored.ok().flatten().unwrap_or_else(|| {
        let url = std::fs::read_to_string(config.state_dir.join(RELEASED_URL_FILE));
        let record = Membership {
            enrolment_url: url.unwrap_or_default().trim().to_owned(),
            ..Membership::default()
        };
        new_member(config, &record)
    });
    learnt.seed(&config.cluster, seeds);
    learnt
}

fn new_member(config: &Config, record: &Membership) -> Learnt {
    let mut learnt = Learnt::default();
    learnt.seed(&config.cluster, &config.server.endpoints);
    learnt.learn(record);
    learnt
}

/// Replaces the stored state with the record that a VM gets when it joins.
///
/// # Errors
/// The file cannot be written.
pub fn store_joined(config: &Config, record: &Membership) -> io::Result<()> {
    let bytes = serde_json::to_vec(&new_member(config, record))?;
    install(&config.state_dir.join(MEMBERSHIP_FILE), &bytes, PRIVATE)
}

/// Searches the servers once, for a caller that cannot rely on a running agent. If none answers, it returns the last known ones.
pub async fn find(config: &Config) -> Servers {
    let edited = reload::read_again(config).ok().and_then(|(_, seeds)| seeds);
    let mut learnt = load(config, edited.as_ref().unwrap_or(&config.server.endpoints));
    let answering = Search::default().all_rounds(config, &learnt).await;
    learnt.choose(&answering);
    Servers {
        client: ClientConfig {
            endpoints: learnt.endpoints().to_vec(),
            ..config.client()
        },
        enrolment_urls: learnt.enrolment_urls(&answering),
    }
}

/// Applies the last run's choice. The agent calls it before anything connects.
pub(crate) fn restore(node: &Node, client: &Client) {
    generation::remember_in(&node.config.state_dir);
    let learnt = load(&node.config, &node.config.server.endpoints);
    use_endpoints(node, client, learnt.endpoints());
}

/// Chooses the endpoints of the agent's client and of the forwarder.
pub(crate) struct Follower {
    node: Node,
    client: Client,
    learnt: Learnt,
    /// The state that was last stored and used.
    applied: Learnt,
    callers: Callers,
}

impl Follower {
    pub(crate) fn new(node: Node, client: Client) -> Self {
        let learnt = load(&node.config, &node.config.server.endpoints);
        Self {
            node,
            client,
            applied: learnt.clone(),
            callers: Callers::default(),
            learnt,
        }
    }

    /// Never returns. `seeds` has the endpoints of the configuration file.
    pub(crate) async fn run(self, seeds: watch::Receiver<Vec<String>>) {
        let calls = self
            .callers
            .clone()
            .answer(self.node.clone(), self.learnt.calls_vms());
        tokio::join!(calls, self.follow(seeds));
    }

    async fn follow(mut self, mut seeds: watch::Receiver<Vec<String>>) {
        let mut records = self.node.signals.membership.subscribe();
        let mut connected = self.node.signals.connected.subscribe();
        // The session may have been faster than this task.
        records.mark_changed();
        let mut has_new_record = false;
        loop {
            let is_connected = *connected.borrow_and_update();
            let configured = seeds.borrow().clone();
            // Each event cancels running probes, whose result would be outdated.
            tokio::select! {
                Ok(()) = seeds.changed() => {
                    self.learnt.seed(&self.node.config.cluster, &seeds.borrow_and_update());
                }
                Ok(()) = records.changed() => {
                    self.learnt.learn(&records.borrow_and_update());
                    has_new_record = true;
                }
                // Each failed attempt of the session writes the same value again.
                true = async { connected.wait_for(|now| *now != is_connected).await.is_ok() } => {}
                answering = self.answering_beside_session(), if is_connected && has_new_record => {
                    self.learnt.choose(&answering);
                    has_new_record = false;
                }
                () = self.probe_seeds(&configured), if is_connected => {}
                moved = self.search(), if !is_connected => self.learnt = moved,
            }
            self.apply();
        }
    }

    async fn answering_beside_session(&self) -> Vec<String> {
        let current = self.client.endpoint();
        let mut answering = Vec::new();
        if !self.learnt.is_decided_by(&current) {
            let mut others = self.learnt.candidates();
            others.retain(|url| *url != current);
            answering = probe(&self.node.config, &others).await;
        }
        answering.push(current);
        answering
    }

    /// Kubernetes takes a server off the seeds when its Node is deleted, but that server may keep running. A handshake with a later
    /// [`generation`] ends the session with it.
    async fn probe_seeds(&self, seeds: &[String]) {
        sleep(SEEDS_INTERVAL).await;
        let config = &self.node.config;
        if config.machine.is_none() && !seeds.contains(&self.client.endpoint()) {
            probe(config, seeds).await;
        }
    }

    /// Returns the next state once the servers are found at other endpoints.
    async fn search(&self) -> Learnt {
        let node = &self.node;
        let addresses = node.reconciler.read(|now| now.server_hosts());
        let mut search = Search::among(addresses.unwrap_or_default());
        let (mut pauses, mut last) = (SEARCH_PAUSES, LastFault::default());
        // These have called in an earlier outage.
        self.callers.take();
        loop {
            sleep(reconnect_pause(node, &mut pauses)).await;
            let mut answering = search.round(&node.config, &self.learnt).await;
            if answering.is_empty() && node.config.machine.is_some() {
                answering = probe(&node.config, &referral::ask(node, &mut last).await).await;
            }
            if answering.is_empty() && node.config.machine.is_some() {
                let leads = Leads {
                    hosts: self.callers.take(),
                    ..Leads::default()
                };
                answering = Search::default()
                    .follow(&node.config, &self.learnt, leads)
                    .await;
            }
            let result = if answering.is_empty() {
                "none"
            } else {
                "found"
            };
            let searches = &node.metrics.server_searches;
            searches.get_or_create(&label("result", result)).inc();
            let mut next = self.learnt.clone();
            next.choose(&answering);
            if next != self.learnt {
                return next;
            }
        }
    }

    fn apply(&mut self) {
        if self.learnt.endpoints() != self.applied.endpoints() {
            use_endpoints(&self.node, &self.client, self.learnt.endpoints());
        }
        if self.learnt != self.applied {
            self.applied = self.learnt.clone();
            self.node
                .files
                .write_behind(MEMBERSHIP_FILE, self.learnt.clone());
        }
    }
}

fn use_endpoints(node: &Node, client: &Client, endpoints: &[String]) {
    match client.set_endpoints(endpoints.to_vec()) {
        Ok(()) => {
            SWITCH.clear();
            info!(?endpoints, "using these servers");
            node.signals
                .server_endpoints
                .send_replace(Some(endpoints.to_vec()));
        }
        Err(error) => SWITCH.fail(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_of_a_release_knows_the_name_by_which_it_joined() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        let (seed, state) = ("https://192.0.2.1:12379", folder.path().display());
        let text = format!(
            "node = 'v'\ncluster = 'a'\nstate_dir = '{state}'\nserver.endpoints = ['{seed}']"
        );
        write("vm.toml", &text);
        write(RELEASED_URL_FILE, "https://mesh.example.net:12381\n");
        let config = Config::load(&folder.path().join("vm.toml"), &[]).unwrap();
        let candidates = || load(&config, &config.server.endpoints).candidates();
        let expected = [seed, "https://mesh.example.net:12379"];
        assert_eq!(candidates(), expected);
        write(MEMBERSHIP_FILE, "{damaged");
        assert_eq!(candidates(), expected);
    }
}

//! Takes as many of the cluster's shared settings as this machine can without losing a node.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::{
    SHARED_SETTINGS_HELD, SHARED_SETTINGS_OVERRIDDEN,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::model::OwnProtection;
use clustermesh_node_core::shared_settings::{Followed, Values};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use crate::base::config::{Config, PolicyMode, Routing, shared};
use crate::base::state::LOCK_FILE;
use crate::contract::node::Node;
use crate::exclusions;
use crate::kernel::{host, reduced};

/// Interval of checks while a change is held.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A connector carries no traffic while it restarts, so each waits this much longer than the one before it.
const CONNECTOR_TURN: Duration = Duration::from_secs(15);

/// Returns once other settings are stored.
pub(super) async fn until_changed(node: &Node, published: &watch::Sender<Vec<Condition>>) {
    let (mut records, started) = (node.signals.membership.subscribe(), Instant::now());
    let mut is_first = true;
    loop {
        let offer = records.borrow_and_update().agent_settings.clone();
        let mut found = Vec::new();
        if let Some(offer) = offer {
            let Some(now) = node.reconciler.read(Snapshot::clone) else {
                sleep(CHECK_EVERY / 10).await;
                continue;
            };
            let step = Step {
                node,
                now: &now,
                uptime: started.elapsed(),
            };
            match tokio::task::block_in_place(|| step.take(&offer, &mut found)) {
                Ok(true) if now.is_connector() && !is_first => {
                    let turn = u32::try_from(now.connectors_before()).unwrap_or(0);
                    return sleep(CONNECTOR_TURN * turn).await;
                }
                Ok(true) => return,
                Ok(false) => is_first = false,
                Err(error) => found.push(SHARED_SETTINGS_HELD.raise("", format!("{error:#}"))),
            }
        }
        let is_held = found
            .iter()
            .any(|condition| SHARED_SETTINGS_HELD.matches(condition));
        if published.send_replace(found.clone()) != found {
            node.inputs.report_again();
        }
        tokio::select! {
            // The node owns the sender, so the channel stays open.
            _ = records.changed() => {}
            () = sleep(CHECK_EVERY), if is_held => {}
        }
    }
}

struct Step<'a> {
    node: &'a Node,
    now: &'a Snapshot,
    uptime: Duration,
}

impl Step<'_> {
    /// Stores the best state that works. Returns whether that changes the values in force.
    fn take(&self, offer: &str, found: &mut Vec<Condition>) -> anyhow::Result<bool> {
        let config = &*self.node.config;
        let mut offered = shared::written(offer)
            .context("enrolment.agent_settings of the server")?
            .values;
        if self.now.is_connector() {
            leave_out_own_cluster(&mut offered, &config.cluster);
        }
        let text = std::fs::read_to_string(&config.file)
            .with_context(|| format!("cannot read {}", config.file.display()))?;
        let file =
            shared::written(&text).with_context(|| format!("in {}", config.file.display()))?;
        let store = |state: &Followed| {
            shared::store(&config.state_dir, state)
                .with_context(|| format!("cannot write to {}", config.state_dir.display()))
        };
        let state = match shared::load(&config.state_dir)? {
            Some(state) => state,
            // Its file has only the settings that it was given.
            None if self.now.is_connector() => Followed::default(),
            None => {
                let state = Followed::inferred(&file, is_edited(config, &text), &offered);
                store(&state)?;
                state
            }
        };
        let parse = |values: &Values| {
            exclusions::check(config.parse_other(&shared::with_values(&text, values)?)?)
        };
        let in_force = state.merge(&file);
        for (place, mut next) in state.steps_to(&offered).enumerate() {
            let values = next.merge(&file);
            if values == in_force {
                if let (false, Ok(wanted)) = (self.now.is_connector() || place > 0, parse(&offered))
                {
                    found.extend(overridden(config, &wanted));
                }
                if next.taken != state.taken {
                    store(&next)?;
                }
                break;
            }
            if let Some((failed, error)) = &state.failed
                && *failed == next.taken
                && self.uptime < state.retry_after()
            {
                bail!("the agent did not start with the shared settings: {error}");
            }
            match parse(&values).and_then(|next| self.check(&next)) {
                Ok(()) => {
                    next.previous = Some(state.taken.clone());
                    next.failures = state.failures;
                    store(&next)?;
                    info!(settings = ?values, "the cluster's shared settings have changed; restarting the agent");
                    return Ok(true);
                }
                Err(error) if place == 0 => {
                    found.push(SHARED_SETTINGS_HELD.raise("", format!("{error:#}")))
                }
                Err(_) => {}
            }
        }
        Ok(false)
    }

    /// Refuses a configuration that would cost this machine traffic.
    fn check(&self, next: &Config) -> anyhow::Result<()> {
        let present = &*self.node.config;
        if self.node.signals.reduced.borrow().is_some() {
            reduced::check(next)?;
        }
        if let Some(node) = self
            .now
            .node_lost_by(&protection(present), &protection(next))
        {
            bail!("the shared encryption settings would cut this machine off from node {node}");
        }
        if let (Some(node), None) = (self.behind_router(next), self.behind_router(present)) {
            bail!(
                "direct routing needs all nodes on this machine's own link, and node {node} is behind a router"
            );
        }
        Ok(())
    }

    /// A machine does not forward, so the kernel tells its eBPF programs no next hop.
    fn behind_router(&self, config: &Config) -> Option<&str> {
        if config.routing != Routing::Direct {
            return None;
        }
        let networks = host::host_addresses().unwrap_or_default().networks;
        let mut nodes = self
            .now
            .natively_routed(&config.encryption.for_model())
            .into_iter();
        let far =
            nodes.find(|(_, address)| !networks.iter().any(|network| network.contains(*address)));
        far.map(|(name, _)| name)
    }
}

/// The servers turn the own cluster on for VMs. A connector encrypts there anyway, and a restart for it would stop its traffic.
fn leave_out_own_cluster(offered: &mut Values, cluster: &str) {
    const KEY: &str = "encryption.clusters";
    let clusters = offered.get(KEY).map(|text| text.parse::<toml::Value>());
    if let Some(Ok(toml::Value::Table(mut clusters))) = clusters {
        clusters.remove(cluster);
        match clusters.is_empty() {
            true => offered.remove(KEY),
            false => offered.insert(KEY.to_owned(), toml::Value::Table(clusters).to_string()),
        };
    }
}

fn protection(config: &Config) -> OwnProtection {
    OwnProtection {
        settings: config.encryption.for_model(),
        has_key: config.encryption.is_on(),
        encrypts_host: config.encryption.nodes,
    }
}

/// `join` writes the file before the first agent starts, and in the serialiser's own format.
fn is_edited(config: &Config, text: &str) -> bool {
    let [written, first_start] = [&config.file, &config.state_dir.join(LOCK_FILE)].map(|path| {
        std::fs::metadata(path)
            .and_then(|file| file.modified())
            .ok()
    });
    let formatted = text
        .parse::<toml::Table>()
        .ok()
        .and_then(|table| toml::to_string(&table).ok());
    written.is_none() || written > first_start || formatted.as_deref() != Some(text)
}

/// Names the keys by which `own` protects less than the `shared` configuration.
fn overridden(own: &Config, shared: &Config) -> Vec<Condition> {
    let [ours, theirs] = [own, shared].map(|config| config.encryption.for_model());
    // The empty name stands for all other peers.
    let named = ours
        .clusters
        .keys()
        .chain(theirs.clusters.keys())
        .map(|name| &**name);
    let encrypts_less = named.chain([own.cluster.as_str(), ""]).any(|cluster| {
        let is_own = cluster == own.cluster;
        theirs.covers(cluster, is_own) && !ours.covers(cluster, is_own)
    });
    let keys = [
        ("encryption.mode or encryption.clusters", encrypts_less),
        ("encryption.strict", theirs.strict && !ours.strict),
        (
            "encryption.nodes",
            shared.encryption.nodes && !own.encryption.nodes,
        ),
        (
            "policy_mode",
            own.policy_mode == PolicyMode::Audit && shared.policy_mode == PolicyMode::Enforce,
        ),
    ];
    let weaker = keys.into_iter().filter(|(_, is_weaker)| *is_weaker);
    let cause = "the machine's configuration file overrides the cluster's value with a weaker one";
    weaker
        .map(|(key, _)| SHARED_SETTINGS_OVERRIDDEN.raise(format!("setting {key}"), cause))
        .collect()
}

//! Replaces a machine's downloaded agent when its session brings the order of a rollout.
//!
//! This agent downloads the new program, checks it, starts a watchdog from its own program, and restarts. `clustermesh-vm` has that
//! watchdog, and chooses the program at each start. [`store`] has the files that the three share.

mod fetch;
pub mod store;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_conditions::catalogue::settings::AGENT_UPGRADE_FAILED;
use clustermesh_node_core::upgrade::Trial;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{AgentProgram, AgentUpgrade, Condition, Hello};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::sleep;
use tracing::info;

use crate::base::config::Config;
use crate::connector::ConnectorFeature;
use crate::contract::feature::Feature;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::encryption::succession;
use crate::settings::SettingsFeature;

pub use clustermesh_node_core::upgrade::Watch;

/// An unconfirmed agent looks this often for the watchdog's verdict.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Reports a machine's program, and carries out orders.
pub struct UpgradeFeature {
    node: Node,
    /// `None` on a node.
    program: watch::Sender<Option<AgentProgram>>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for UpgradeFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let is_connector = node.features.get::<ConnectorFeature>()?.is_on();
        let program = node.config.machine.as_ref().map(|_| {
            if is_connector || !store::is_downloaded() {
                return refusing("a package or an image provides its agent".to_owned());
            }
            describe(&node.config)
        });
        let on_trial = program.as_ref().is_some_and(|program| program.on_trial);
        let settings = node.features.get::<SettingsFeature>()?;
        settings.on_trial.send_replace(on_trial);
        Ok(Self {
            node,
            program: watch::Sender::new(program),
        })
    }
}

impl Feature for UpgradeFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let program = self.program.borrow().clone().unwrap_or_default();
        if program.sha256.is_empty() {
            return Ok(());
        }
        let settings = self.node.features.get::<SettingsFeature>()?;
        let ending = drain.clone();
        drain.spawn("upgrade", async move {
            let follow = async {
                if !program.on_trial || self.passes_trial(&program.sha256).await {
                    settings.on_trial.send_replace(false);
                    self.until_new_trial().await;
                }
                settings.restart.notify_one();
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = follow => {}
                () = ending.draining() => {}
            }
        });
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        hello.program.clone_from(&self.program.borrow());
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        if let Some(program) = &*self.program.borrow()
            && !program.failure.is_empty()
        {
            found.push(AGENT_UPGRADE_FAILED.raise("", program.failure.clone()));
        }
    }
}

impl UpgradeFeature {
    fn publish(&self, program: AgentProgram) {
        if self.program.send_replace(Some(program.clone())) != Some(program) {
            self.node.signals.hello_changes.send_replace(());
            self.node.inputs.report_again();
        }
    }

    /// Waits for the watchdog's end. If that has died, the trial is still open, and a restart rolls it back.
    async fn passes_trial(&self, sha256: &str) -> bool {
        let rollout = store::read().trial.map_or(0, |trial| trial.rollout);
        while store::is_watched() {
            sleep(LOOK_INTERVAL).await;
        }
        if store::read().upgraded.as_deref() != Some(sha256) {
            return false;
        }
        info!(sha256, "the new agent has passed its trial");
        match self.replace_forwarder().await {
            Ok(()) => self.publish(describe(&self.node.config)),
            Err(error) => self.fail(rollout, format!("{error:#}")),
        }
        true
    }

    async fn replace_forwarder(&self) -> anyhow::Result<()> {
        let config = &self.node.config;
        if !config.encryption.start_forwarder {
            return Ok(());
        }
        let replaced = succession::replace_forwarder(&config.run_dir).await;
        replaced.context("the new agent runs, but the forwarder keeps the previous program")
    }

    /// Returns once a new program and its watchdog are ready for a restart.
    async fn until_new_trial(&self) {
        let mut records = self.node.signals.membership.subscribe();
        let mut edits = self.node.signals.config_edits.subscribe();
        edits.mark_changed();
        // The stored state says so too, unless the disk is full.
        let mut answered = 0;
        loop {
            let order = records.borrow_and_update().agent_upgrade.clone();
            if let Some(order) = order.filter(|order| order.rollout != answered) {
                answered = order.rollout;
                match self.obey(&order).await {
                    Ok(true) => return,
                    Ok(false) => self.publish(describe(&self.node.config)),
                    Err(error) => self.fail(order.rollout, format!("{error:#}")),
                }
            }
            // The node owns the senders, so the channels stay open.
            tokio::select! {
                _ = records.changed() => {}
                _ = edits.changed() => {
                    if self.follow_refusal() {
                        answered = 0;
                    }
                }
            }
        }
    }

    /// Tells the server if the owner's word has changed, because a machine that refuses gets no order. Returns whether it has.
    fn follow_refusal(&self) -> bool {
        let now = describe(&self.node.config);
        let told = self.program.borrow().clone();
        let is_new = told.is_some_and(|told| told.refusal != now.refusal);
        if is_new {
            self.publish(now);
        }
        is_new
    }

    /// Returns whether the agent must restart.
    async fn obey(&self, order: &AgentUpgrade) -> anyhow::Result<bool> {
        let (config, programs) = (&self.node.config, store::read());
        if refusal(config).is_some() || !programs.is_open_to(order.rollout) {
            return Ok(false);
        }
        // The owner has replaced the installed program since this start. That one takes the order.
        if programs.installed.is_empty() {
            return Ok(true);
        }
        let sha256 = order.programs.get(std::env::consts::ARCH);
        let sha256 = sha256.context("the server offers no agent for this processor")?;
        // A download that its owner has deleted is fetched again.
        if sha256 == programs.current() && std::env::current_exe().is_ok_and(|own| own.exists()) {
            self.replace_forwarder().await?;
            block_in_place(|| store::update(|programs| programs.failure = None))?;
            return Ok(false);
        }
        info!(sha256, "downloading a new agent");
        let url = self.node.signals.membership.borrow().enrolment_url.clone();
        fetch::verified(config, &url, sha256).await?;
        let trial = Trial {
            sha256: sha256.clone(),
            rollout: order.rollout,
            pid: None,
        };
        store::begin(trial, &config.file).await?;
        info!(sha256, "restarting with the new agent");
        Ok(true)
    }

    fn fail(&self, rollout: u64, reason: String) {
        block_in_place(|| {
            store::prune();
            // The Hello has the failure in any case.
            let _ = store::update(|programs| programs.failure = Some((rollout, reason.clone())));
        });
        self.publish(AgentProgram {
            failure: reason,
            failed_rollout: rollout,
            ..describe(&self.node.config)
        });
    }
}

/// Reads the file anew, so that the owner's word counts at once.
fn refusal(config: &Config) -> Option<String> {
    let text = std::fs::read_to_string(&config.file).ok();
    let Some(file) = text.and_then(|text| text.parse::<toml::Table>().ok()) else {
        return Some(format!("{} is unreadable", config.file.display()));
    };
    let machine = file.get("machine");
    match machine.and_then(|machine| machine.get("upgrades")) {
        Some(toml::Value::Boolean(true)) => None,
        Some(_) => Some("its owner forbids upgrades, by `upgrades` in [machine]".to_owned()),
        None if store::is_allowed_by_default() => None,
        None => Some(
            "it joined before upgrades existed: its owner may set `upgrades = true` in [machine]"
                .to_owned(),
        ),
    }
}

fn refusing(refusal: String) -> AgentProgram {
    AgentProgram {
        architecture: std::env::consts::ARCH.to_owned(),
        refusal,
        ..AgentProgram::default()
    }
}

/// Describes a downloaded agent. The first call hashes the installed program.
fn describe(config: &Config) -> AgentProgram {
    let programs = match store::hashed() {
        Ok(programs) => programs,
        Err(error) => {
            return refusing(format!(
                "{error:#}; remove the cause, and restart the agent"
            ));
        }
    };
    let (refusal, trial) = (refusal(config), programs.trial.as_ref());
    let sha256 = trial.map_or(programs.current(), |trial| &trial.sha256);
    let failure = programs.failure.clone().filter(|_| refusal.is_none());
    let (failed_rollout, failure) = failure.unwrap_or_default();
    AgentProgram {
        sha256: sha256.to_owned(),
        on_trial: trial.is_some(),
        failure,
        failed_rollout,
        ..refusing(refusal.unwrap_or_default())
    }
}

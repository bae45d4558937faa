//! The record that members need to stay in the cluster. Their sessions carry it.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::Endpoint;
use clustermesh_decisions::rollout::Batch;
use clustermesh_process::TaskGroup;
use clustermesh_rpc::v1::Membership;
use tokio::sync::{Notify, watch};

use crate::auth::Caller;
use crate::config::Config;
use crate::mesh::reader::StateReader;
use crate::store::{Changes, Store};
use crate::trust::Trust;

/// Shorter than the time for which a removed replica still runs, so that its agents hear of its successor.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// The record, the addresses of the entry point, and the machines that must upgrade.
#[derive(Clone, Debug, PartialEq)]
pub struct Published {
    record: Membership,
    entry_points: Vec<String>,
    batch: Batch,
}

impl Published {
    /// The record for this member. One that came by the entry point gets no other addresses. Without any, it keeps its own.
    #[must_use]
    pub fn for_caller(&self, caller: &Caller) -> Membership {
        let mut record = self.record.clone();
        record.agent_upgrade = caller.node().and_then(|node| self.batch.order(node));
        if caller.is_machine_at_entry_port() {
            record.servers.clone_from(&self.entry_points);
            record.enrolment_url = self.entry_points.first().cloned().unwrap_or_default();
            record.calls_vms = false;
        }
        record
    }
}

/// Starts the task that keeps the record current.
pub fn publish(
    current: watch::Receiver<Arc<Config>>,
    store: &Store,
    trust: Arc<Trust>,
    tasks: &mut TaskGroup,
) -> watch::Receiver<Published> {
    let config = Arc::clone(&current.borrow());
    let enrolment = config.enrolment.as_ref().zip(config.listen_enrolment);
    let url = enrolment.and_then(|(section, listen)| section.own_url(listen));
    let causes = Causes {
        store: store.changes(READ_PAUSE),
        config: current.clone(),
        trust: trust.changes(),
        settings: Arc::default(),
    };
    let agent_settings = super::shared_settings::publish(&config, store, &causes.settings, tasks);
    let (store, client_port) = (store.clone(), config.listen_client.port());
    let calls_vms = config.store_copy.is_some();
    let of_batch = store.clone();
    let record = move || Membership {
        agent_upgrade: None,
        calls_vms,
        trust_version: trust.version(),
        agent_settings: agent_settings(),
        servers: server_urls(&store, url.as_deref(), client_port),
        enrolment_url: url.clone().unwrap_or_default(),
    };
    let read = move || Published {
        record: record(),
        batch: of_batch
            .read(|state| Batch::in_force(&StateReader(state), clustermesh_raft::wall_clock())),
        entry_points: current.borrow().machines_entry_points().unwrap_or_default(),
    };
    let (published, receiver) = watch::channel(read());
    tasks.spawn("membership", keep_current(published, causes, read));
    receiver
}

/// The events that can change the record.
struct Causes<T> {
    store: Changes,
    config: watch::Receiver<Arc<Config>>,
    trust: watch::Receiver<T>,
    settings: Arc<Notify>,
}

async fn keep_current<T>(
    published: watch::Sender<Published>,
    mut causes: Causes<T>,
    read: impl Fn() -> Published,
) {
    loop {
        tokio::select! {
            () = causes.store.due() => {}
            Ok(()) = causes.config.changed() => {}
            Ok(()) = causes.trust.changed() => {}
            () = causes.settings.notified() => {}
        }
        let current = read();
        if current.batch.has_machines() {
            // A batch ends by the clock.
            causes.store.again();
        }
        published.send_if_modified(|held| std::mem::replace(held, current) != *held);
    }
}

/// Returns the URLs by which agents reach the servers: those that the replicas announce, else the enrolment URL's host at
/// the client port.
#[must_use]
pub fn server_urls(store: &Store, enrolment_url: Option<&str>, client_port: u16) -> Vec<String> {
    let announced: Vec<String> = store
        .members()
        .into_iter()
        .filter(|member| !member.is_learner)
        .flat_map(|member| member.client_ur_ls)
        .filter(|url| url.starts_with("https://"))
        .collect();
    if !announced.is_empty() {
        return announced;
    }
    let enrolment = enrolment_url.and_then(Endpoint::of_url);
    Vec::from_iter(enrolment.map(|endpoint| {
        Endpoint {
            port: client_port,
            ..endpoint
        }
        .url()
    }))
}

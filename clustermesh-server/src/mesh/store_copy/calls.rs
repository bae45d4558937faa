//! Calls the VMs, as [`Calls`] decides. Each replica does so, because a VM dials only the host that has called it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_client::referral::call_vm;
use clustermesh_decisions::store_copy::calls::{Calls, Outcome, read_vms};
use clustermesh_process::ServerTls;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Shared;
use crate::config::Config;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;

const ROUND_PAUSE: Duration = Duration::from_secs(3);
/// A round reads all VMs. The pause after it grows by this for each one.
const PAUSE_PER_VM: Duration = Duration::from_millis(1);

/// Never returns.
pub(super) async fn keep_calling(
    shared: Arc<Shared>,
    current: watch::Receiver<Arc<Config>>,
    cluster: String,
    metrics: ControllerMetrics,
) {
    let (started, mut calls, mut pause) = (Instant::now(), Calls::default(), ROUND_PAUSE);
    loop {
        sleep(pause).await;
        if shared.store.check_leader().is_err() {
            shared.of_vms.lock().clear();
            continue;
        }
        let (store, name) = (shared.store.clone(), cluster.clone());
        // A reload changes `[advertise]`, for example when the entry point gets its load balancer.
        let config = Arc::clone(&current.borrow());
        let is_stable = !config.advertise.ephemeral;
        let read = move || read_vms(&LiveReader(&store), &name, is_stable);
        let Ok(vms) = spawn_blocking(read).await else {
            continue;
        };
        pause = ROUND_PAUSE + PAUSE_PER_VM * u32::try_from(vms.len()).unwrap_or(0);
        let due = calls.round(
            vms,
            has_stable_address(&config, &shared.store),
            started.elapsed(),
        );
        let mut asked = Vec::new();
        for (_, address) in &due {
            asked.push(call_vm(*address, &cluster));
        }
        let (answers, mut certified) = (join_all(asked).await, BTreeMap::new());
        for ((name, _), answer) in due.iter().zip(answers) {
            let label = if answer.is_some() {
                "answered"
            } else {
                "silent"
            };
            metrics.vm_calls.get_or_create(&[("outcome", label)]).inc();
            let outcome = answer.map_or(Outcome::Silent, |answer| Outcome::Answered {
                has_session: answer.has_session,
                can_verify: *certified.entry(answer.caller).or_insert_with(|| {
                    ServerTls::load(config.server_tls_paths())
                        .is_ok_and(|tls| tls.check_name(&answer.caller.to_string()).is_ok())
                }),
            });
            calls.note(name, outcome, started.elapsed());
        }
        *shared.of_vms.lock() = calls.conditions();
    }
}

/// Whether VMs join by a name or address that is not a replica's own.
fn has_stable_address(config: &Config, store: &Store) -> bool {
    let host = |url: &str| Some(url.parse::<http::Uri>().ok()?.host()?.to_owned());
    let joined = config
        .enrolment
        .as_ref()
        .and_then(|section| host(section.url.as_ref()?));
    let mut urls = store
        .members()
        .into_iter()
        .flat_map(|member| member.client_ur_ls);
    joined.is_some() && urls.all(|url| host(&url) != joined)
}

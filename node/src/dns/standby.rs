//! `clustermesh-node resolver`: a process of its own that answers this node's pods while the agent is down.
//!
//! It knows only what the agent has left in the state directory, and touches no kernel map. So it cannot allow a new address of a name
//! that policies allow. It answers with the addresses that the kernel has instead. If there are none, it asks upstream and leaves
//! the answer for the agent. The pod's connection then gets through when the agent is back.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use anyhow::Context as _;
use clustermesh_node_core::dns::{
    MoreNames, NamedService, Names, Reply, answer_known, answer_with, failure, hidden,
};
use clustermesh_node_core::nat64::Prefix;
use clustermesh_node_core::policy::{FqdnAddress, FqdnCache, answered};
use clustermesh_process::notify::feed_watchdog;
use clustermesh_process::permits::{Permit, Permits};
use clustermesh_process::{Startup, files, readiness};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::{debug, info, warn};

use super::forward::Forwarder;
use super::listen::{Client, Listeners, Resolver};
use super::pending::Queries;
use super::redirect::{self, Redirected};
use super::{CHECK_EVERY, CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX, MORE_NAMES_FILE, NAMES_FILE};
use crate::base::state::{self, StateFiles};
use crate::base::ticks;
use crate::netlink::Originals;
use crate::policy::{Askers, Heard, POLICY_NAMES_FILE, is_among, may_ask, now_unix_seconds};

/// Orders for the stand-by resolver.
pub(super) const STANDBY_FILE: &str = "standby.json";
/// Answers with new addresses that the stand-by resolver has passed on. It writes this file itself.
pub(super) const STANDBY_HEARD_FILE: &str = "standby-heard.json";
/// Answers that are kept for the agent; the oldest are dropped.
const HEARD_MAX: usize = 256;
/// Addresses that are kept of each; programs try the first ones.
const HEARD_ADDRESSES_MAX: usize = 16;
/// Asks for `_redirect.clusterset.local`. Only a stand-by resolver that can take redirected queries answers without an error.
pub(super) const REDIRECT_PROBE: &[u8] =
    b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x09_redirect\x0aclusterset\x05local\0\0\x01\0\x01";

/// The agent tells the stand-by resolver this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Orders {
    /// It listens on these addresses of the node, and serves the node itself.
    pub addresses: Vec<IpAddr>,
    pub port: u16,
    pub upstreams: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns64: Option<Prefix>,
    /// Empty until the agent has found it.
    pub pods: Askers,
}

/// Returns the answers that the stand-by resolver has left for the agent, once.
pub(super) fn take_heard(files: &StateFiles) -> Vec<Heard> {
    let path = files.dir().join(STANDBY_HEARD_FILE);
    let heard = state::read(&path);
    if !matches!(heard, Ok(None)) {
        // If it stays, the same answers count again.
        let _ = std::fs::remove_file(&path);
    }
    heard.ok().flatten().unwrap_or_default()
}

/// The contents of one of the agent's files. It is read when somebody asks and the agent has replaced it.
struct WatchedFile<T> {
    path: PathBuf,
    held: Mutex<(Option<Version>, Arc<T>)>,
}

/// Inode, and time of the last change.
type Version = (u64, Option<SystemTime>);

impl<T: Default> WatchedFile<T> {
    fn new(path: PathBuf) -> Self {
        let held = Mutex::default();
        Self { path, held }
    }

    fn get<S: DeserializeOwned>(&self, from_stored: impl FnOnce(S) -> T) -> Arc<T> {
        let found = std::fs::metadata(&self.path).ok();
        let version = found.map(|found| (found.ino(), found.modified().ok()));
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        if held.0 != version {
            let stored = state::read(&self.path).unwrap_or_else(|error| {
                warn!(%error, "answering without this file until the agent writes it again");
                None
            });
            *held = (
                version,
                Arc::new(stored.map(from_stored).unwrap_or_default()),
            );
        }
        Arc::clone(&held.1)
    }
}

struct Standby {
    orders: WatchedFile<Orders>,
    names: WatchedFile<Option<Names>>,
    more: WatchedFile<MoreNames>,
    known: WatchedFile<FqdnCache>,
    heard_file: Mutex<PathBuf>,
    permits: Permits,
    pending: Queries,
    forwarder: Forwarder,
    /// `None` without the privileges for redirected queries.
    originals: Option<Originals>,
}

/// Answers until SIGTERM.
///
/// # Errors
/// The process cannot wait for signals, or create `ready_socket`.
pub async fn run(state_dir: &Path, ready_socket: Option<PathBuf>) -> anyhow::Result<()> {
    super::raise_file_limit();
    let standby = Arc::new(Standby::new(state_dir, open_originals()));
    let startup = Startup::new();
    tokio::select! {
        // No probe is answered before the first attempt to listen.
        biased;
        signal = clustermesh_process::shutdown_signal() => Ok(signal?),
        () = listen(&standby, state_dir, &startup) => Ok(()),
        () = feed_watchdog() => Ok(()),
        failed = readiness::serve(ready_socket, startup.clone()) => Ok(failed?),
    }
}

fn open_originals() -> Option<Originals> {
    let (originals, nobody) = (Originals::default(), SocketAddr::from(([0; 4], 0)));
    if let Err(error) = redirect::original_server(&originals, nobody, nobody, true) {
        warn!(%error, "pods that ask another DNS server get no answers here; grant CAP_NET_ADMIN and AF_NETLINK");
        return None;
    }
    Some(originals)
}

/// Keeps the sockets where the agent wants them. Does not end.
async fn listen(standby: &Arc<Standby>, state_dir: &Path, startup: &Startup) {
    let mut listeners = Listeners::default();
    let mut checks = ticks::every(CHECK_EVERY);
    let mut said = None;
    loop {
        let orders = standby.orders();
        let fault = listeners.reconcile(standby, &orders.addresses, orders.port);
        let _unready = fault
            .is_some()
            .then(|| startup.token("the port dns.standby_port"));
        let state = Some((fault.clone(), listeners.served()));
        if said != state {
            match fault {
                Some(fault) => warn!(
                    fault,
                    "cannot listen for DNS; free the port or set dns.standby_port for the agent; retrying"
                ),
                None if orders.addresses.is_empty() => {
                    info!(state_dir = %state_dir.display(), "waiting for the first start of an agent with this state directory")
                }
                None => {
                    info!(addresses = ?orders.addresses, port = orders.port, "pods get answers here while the agent is down")
                }
            }
            said = state;
        }
        checks.tick().await;
    }
}

impl Standby {
    fn new(state_dir: &Path, originals: Option<Originals>) -> Self {
        Self {
            orders: WatchedFile::new(state_dir.join(STANDBY_FILE)),
            names: WatchedFile::new(state_dir.join(NAMES_FILE)),
            more: WatchedFile::new(state_dir.join(MORE_NAMES_FILE)),
            known: WatchedFile::new(state_dir.join(POLICY_NAMES_FILE)),
            heard_file: Mutex::new(state_dir.join(STANDBY_HEARD_FILE)),
            permits: Permits::new(CONNECTIONS_MAX, CONNECTIONS_OF_ONE_MAX),
            pending: Queries::default(),
            forwarder: Forwarder::default(),
            originals,
        }
    }

    fn orders(&self) -> Arc<Orders> {
        self.orders.get(|orders| orders)
    }

    /// Leaves an answer for the agent, which allows its addresses when it is back.
    fn leave(&self, mut new: Heard) -> anyhow::Result<()> {
        let path = self
            .heard_file
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let heard = state::read(&path).ok().flatten();
        let mut heard: Vec<Heard> = heard.unwrap_or_default();
        new.answer.addresses.truncate(HEARD_ADDRESSES_MAX);
        let mut answers = heard.iter().map(|held| &held.answer);
        if answers
            .any(|held| held.name == new.answer.name && held.addresses == new.answer.addresses)
        {
            return Ok(());
        }
        heard.drain(..heard.len().saturating_sub(HEARD_MAX - 1));
        heard.push(new);
        // Not synced: after a boot, no pod waits for these addresses.
        let bytes = serde_json::to_vec(&heard)?;
        Ok(files::write_unsynced(&path, &bytes, files::PRIVATE)?)
    }
}

impl Resolver for Standby {
    const SHARES_PORT: bool = true;

    /// Only those that the agent has named are: of other pods, the limits are not known.
    fn serves(&self, client: IpAddr) -> bool {
        let orders = self.orders();
        orders.addresses.contains(&client)
            || orders.pods.unlimited.contains(&client)
            || orders.pods.limited.contains_key(&client)
    }

    fn permit(&self, client: IpAddr) -> Option<Permit> {
        self.permits.take(Some(client.to_string())).ok()
    }

    fn pending(&self) -> &Queries {
        &self.pending
    }

    fn redirected(
        &self,
        client: SocketAddr,
        local: SocketAddr,
        by_udp: bool,
    ) -> anyhow::Result<Option<Redirected>> {
        let orders = self.orders();
        let Some(originals) = self
            .originals
            .as_ref()
            .filter(|_| !orders.pods.rules.is_empty())
        else {
            return Ok(None);
        };
        let Some(server) = redirect::original_server(originals, client, local, by_udp)? else {
            return Ok(None);
        };
        let asker = orders.pods.redirected.get(&client.ip());
        let asker = *asker.with_context(|| format!("the agent has left no rules for {client}"))?;
        Ok(Some(Redirected { server, asker }))
    }

    fn answer(&self, client: &Client, query: &[u8]) -> Result<Option<Vec<u8>>, ()> {
        let (orders, by_udp) = (self.orders(), client.by_udp);
        let limits = orders.pods.limited.get(&client.address);
        let reply = if let Some(Redirected { server, asker }) = &client.redirected {
            redirect::check(orders.pods.rules.get(asker), server, query)
        } else if limits.is_some_and(|names| !may_ask(names, query)) {
            return Ok(hidden(query));
        } else if self.originals.is_some() && query.get(2..) == REDIRECT_PROBE.get(2..) {
            return Ok(answer_known(query, by_udp, |_, _| {
                vec![[127, 0, 0, 1].into()]
            }));
        } else {
            let names = self
                .names
                .get(|services: Vec<NamedService>| Some(Names::new(services)));
            let more = self.more.get(|stored: MoreNames| stored);
            answer_with(Option::as_ref(&names), &more, query, by_udp)
        };
        match reply {
            Reply::Answer { bytes, .. } => Ok(Some(bytes)),
            Reply::Ignore => Ok(None),
            Reply::Forward => {
                let known = self.known.get(|all: Vec<FqdnAddress>| FqdnCache::new(all));
                let latest = |name: &str, is_v6| {
                    if !is_among(&orders.pods.allowed, name) {
                        return Vec::new();
                    }
                    let of = |is_v6| known.latest(client.asker(), name, is_v6, now_unix_seconds());
                    match (of(is_v6), orders.dns64) {
                        // The agent keeps synthetic records as their IPv4 addresses.
                        (found, Some(prefix)) if is_v6 && found.is_empty() => {
                            prefix.synthesize(&of(false))
                        }
                        (found, _) => found,
                    }
                };
                answer_known(query, by_udp, latest).map(Some).ok_or(())
            }
        }
    }

    async fn forward(&self, client: &Client, query: &[u8]) -> Option<Vec<u8>> {
        let orders = self.orders();
        let answer = match self
            .forwarder
            .forward_for(client, || orders.upstreams.clone(), orders.dns64, query)
            .await
        {
            Ok(answer) => answer,
            Err(error) => {
                debug!(%error, "query not answered");
                return failure(query);
            }
        };
        let allowed = answered(&answer).filter(|found| is_among(&orders.pods.allowed, &found.name));
        let asker = client.asker();
        if let Some(Err(error)) = allowed.map(|answer| self.leave(Heard { answer, asker })) {
            debug!(%error, "cannot leave an answer for the agent; its addresses count once a pod asks the agent");
        }
        Some(answer)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn with_dns64_an_allowed_name_gets_its_known_address_in_the_prefix() {
        let dir = tempfile::tempdir().unwrap();
        let pods =
            json!({"unlimited": [], "limited": {}, "allowed": [{"matchName": "bank.example"}]});
        let orders = json!({"addresses": [], "port": 53, "upstreams": [], "dns64": "64:ff9b:1::/96", "pods": pods});
        let known = json!([{"name": "bank.example", "address": "203.0.113.9", "until_unix_seconds": u64::MAX, "is_latest": true}]);
        for (name, content) in [(STANDBY_FILE, orders), (POLICY_NAMES_FILE, known)] {
            std::fs::write(dir.path().join(name), content.to_string()).unwrap();
        }
        let client = Client {
            address: "fd0c:1::4".parse().unwrap(),
            port: 1_000,
            local: "[fd0c:1::1]:53".parse().unwrap(),
            by_udp: true,
            redirected: None,
        };
        let aaaa = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x04bank\x07example\0\0\x1c\0\x01";
        let reply = Standby::new(dir.path(), None).answer(&client, aaaa);
        let expected = Prefix::default().embed([203, 0, 113, 9].into());
        assert!(reply.unwrap().unwrap().ends_with(&expected.octets()));
    }
}

//! Keeps the Secret of peers as [`ClusterConnection`]s and the Helm values declare it. Faults go into an object's status, or
//! into an event on the chart's ConfigMap. The server's pods notice a changed Secret by themselves.

mod shared_ca;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_api::peer_secret::Peer;
use clustermesh_client::{ClientConfig, TlsMaterial};
use clustermesh_kubernetes_admin::certificates::{Pair, check_pair, connection_key};
use clustermesh_kubernetes_admin::cluster::{
    self, CONFIG, Said as _, facts, origin, reason, write_peer,
};
use clustermesh_kubernetes_admin::connections::{
    API_VERSION, ClusterConnection, Declared, Fault, KIND, Plan, plan, read, refuse_unknown_via,
    values,
};
use clustermesh_kubernetes_core::multicluster::api::MANAGER;
use clustermesh_kubernetes_core::note::Note;
use clustermesh_kubernetes_core::peers::Facts;
use clustermesh_kubernetes_secrets::reconciler::{Reconciler, of_objects};
use clustermesh_process::ClientTls;
use clustermesh_rpc::v1::PeerStatus;
use clustermesh_rpc::v1::peer_status::State;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::info;

use crate::writer::Store;
use shared_ca::Credentials;

/// Interval at which the peers' states and Secrets are read. A changed declaration is served at once.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The cluster's own facts are read again after this time. That takes a listing of all nodes.
const FACTS_LIFE: Duration = Duration::from_secs(300);
/// The API server has no such kind.
const NOT_FOUND: u16 = 404;
/// Conditions of an object.
const ACCEPTED: &str = "Accepted";
const READY: &str = "Ready";
/// The message of `Accepted` during a change of the key.
const OLD_KEY: &str = "the key still derives from an earlier CA; it is replaced once the peer is connected, and newer than 0.3.0";

/// Serves the objects of one cluster.
pub struct Keeper {
    /// Its API server.
    pub client: Client,
    /// Its store.
    pub store: Store,
    /// Its name.
    pub cluster: String,
    /// Namespace of the chart. Objects in others are ignored.
    pub namespace: String,
    /// The cluster's CA.
    pub ca: watch::Receiver<Pair>,
    /// Become events while peers of the Helm values are refused.
    pub notes: watch::Sender<BTreeSet<Note>>,
}

impl Keeper {
    /// Does not end.
    pub async fn run(mut self) {
        let (client, namespace) = (&self.client, &self.namespace);
        let changes = [
            of_objects(
                Api::<ClusterConnection>::namespaced(client.clone(), namespace),
                None,
            ),
            of_objects(
                Api::<ConfigMap>::namespaced(client.clone(), namespace),
                Some(CONFIG),
            ),
        ];
        let failure = "cannot serve ClusterConnections and the Helm value peers, so clusters stay connected as they are";
        let (mut reconciler, mut own) = (Reconciler::new(failure, POLL_INTERVAL, changes), None);
        loop {
            reconciler.round(self.look(&mut own)).await;
        }
    }

    /// `own` keeps the facts about this cluster, and when they were read.
    async fn look(&mut self, own: &mut Option<(Instant, Facts)>) -> Result<()> {
        let api = Api::<ClusterConnection>::namespaced(self.client.clone(), &self.namespace);
        let objects = match api.list(&ListParams::default()).await {
            Ok(list) => list.items,
            // Without the kind there is nothing to follow. A load-balancer may also answer so for a moment.
            Err(Error::Api(status)) if status.code == NOT_FOUND => return Ok(()),
            Err(error) => {
                return Err(anyhow!(reason(&error)).context("cannot list ClusterConnections"));
            }
        };
        let known = cluster::peers(&self.client, &self.namespace).await?;
        let config = self.config().await?;
        let setting = |key: &str| Some(config.data.as_ref()?.get(key)?.as_str());
        // The peers of a lost values file are not meant to go.
        ensure!(
            setting("name") == Some(self.cluster.as_str()),
            "ConfigMap {CONFIG} has the values of another cluster than {}",
            self.cluster
        );
        let mut listed = values::declared(&self.cluster, setting(values::KEY))?;
        if objects.is_empty() && listed.is_empty() && !known.values().any(|peer| peer.declared) {
            self.tell(&config, Vec::new());
            return Ok(());
        }
        let read_before = own.take().filter(|(at, _)| at.elapsed() < FACTS_LIFE);
        let facts = match read_before {
            Some(facts) => facts,
            None => (Instant::now(), facts(&self.client, &self.namespace).await?),
        };
        let (_, own) = &*own.insert(facts);
        let ca = self.ca.borrow().clone();
        let mut declared = Vec::with_capacity(objects.len());
        for object in &objects {
            let name = object.metadata.name.clone().unwrap_or_default();
            let peer = read(&own.name, "", &name, &object.spec);
            let peer = peer.and_then(|peer| with_credentials(peer, known.get(&name), &ca));
            declared.push(Declared { name, peer });
        }
        let mut faults = Vec::new();
        for one in listed.extract_if(.., |one| declared.iter().any(|of| of.name == one.name)) {
            faults.push((
                one.name,
                "its ClusterConnection takes precedence; remove one of them".to_owned(),
            ));
        }
        let credentials = match setting("sharedCASecret") {
            Some(secret) => self.credentials(secret, &known).await,
            None => Err(Fault::Invalid("sharedCA.secret is not set".to_owned())),
        };
        declared.extend(listed.into_iter().map(|Declared { name, peer }| {
            let credentials = credentials.as_ref().map_err(Fault::clone);
            let peer = peer.and_then(|peer| Ok(credentials?.given_to(peer)));
            Declared { name, peer }
        }));
        for one in &mut declared {
            if let Ok(readable) = &one.peer
                && let Err(fault) = check(readable)
            {
                one.peer = Err(fault);
            }
        }
        refuse_unknown_via(&known, &mut declared);
        let mut plan = plan(own, &known, &declared);
        if let Ok(credentials) = &credentials {
            renew(&mut plan, &known, credentials);
        }
        self.write(&plan).await?;
        let of_values = declared.iter().skip(objects.len());
        faults.extend(of_values.filter_map(|one| {
            let fault = plan.verdicts.get(&one.name)?.as_ref().err()?;
            Some((one.name.clone(), fault.to_string()))
        }));
        self.tell(&config, faults);
        self.report(&api, &objects, &plan, &known).await
    }

    async fn config(&self) -> Result<ConfigMap> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), &self.namespace);
        let config = maps.get(CONFIG).await.said();
        config.with_context(|| format!("cannot read ConfigMap {CONFIG}"))
    }

    async fn credentials(
        &self,
        name: &str,
        known: &BTreeMap<String, Peer>,
    ) -> Result<Credentials, Fault> {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.namespace);
        let read = secrets.get(name).await.said().and_then(|secret| {
            let data = secret.data.unwrap_or_default();
            Credentials::read(&data, &self.cluster, &self.ca.borrow().certificate, known)
        });
        read.map_err(|error| Fault::Invalid(format!("Secret {name} of sharedCA: {error:#}")))
    }

    /// `faults` has names of peers, and why their values are not in effect.
    fn tell(&self, config: &ConfigMap, faults: Vec<(String, String)>) {
        let note = |(peer, fault)| Note {
            api_version: "v1",
            kind: "ConfigMap",
            namespace: self.namespace.clone(),
            name: CONFIG.to_owned(),
            uid: config.metadata.uid.clone(),
            reason: "PeerRefused",
            message: format!("peers.{peer} is not in effect: {fault}"),
        };
        let notes: BTreeSet<Note> = faults.into_iter().map(note).collect();
        self.notes
            .send_if_modified(|held| std::mem::replace(held, notes) != *held);
    }

    async fn write(&self, plan: &Plan) -> Result<()> {
        let (client, namespace) = (&self.client, &self.namespace);
        for name in &plan.remove {
            write_peer(client, namespace, name, None).await?;
            info!(cluster = name, "no longer connected");
        }
        for (name, peer) in &plan.write {
            write_peer(client, namespace, name, Some(peer)).await?;
            info!(cluster = name, "connected, as declared");
        }
        Ok(())
    }

    async fn report(
        &mut self,
        api: &Api<ClusterConnection>,
        objects: &[ClusterConnection],
        plan: &Plan,
        known: &BTreeMap<String, Peer>,
    ) -> Result<()> {
        if objects.is_empty() {
            return Ok(());
        }
        let peers = match self.store.client().known_mesh_status().await {
            Ok(status) => Some(status.peers),
            Err(_) => {
                self.store.look_again().await;
                None
            }
        };
        for object in objects {
            let name = object.metadata.name.as_deref().unwrap_or_default();
            let Some(verdict) = plan.verdicts.get(name) else {
                continue;
            };
            let now = Time(Timestamp::now());
            let mut wanted = conditions(object, verdict, peers.as_deref(), &now);
            if verdict.is_ok()
                && known
                    .get(name)
                    .is_some_and(|peer| peer.pending_key().is_some())
            {
                OLD_KEY.clone_into(&mut wanted[0].message);
            }
            if wanted == object.status.conditions {
                continue;
            }
            let patch = json!({
                "apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": name},
                "status": {"conditions": wanted}
            });
            let params = PatchParams::apply(MANAGER).force();
            api.patch_status(name, &params, &Patch::Apply(patch))
                .await
                .said()
                .with_context(|| format!("cannot write the status of ClusterConnection {name}"))?;
        }
        Ok(())
    }
}

/// Completes the peer of a ClusterConnection. While the object has the same certificates, their renewals stay, also after a rotation
/// of either cluster's CA. The holder of this cluster's earlier CA could derive the key, so that rotation gives the peer a next key.
fn with_credentials(peer: Peer, known: Option<&Peer>, ca: &Pair) -> Result<Peer, Fault> {
    let derived = |is_wanted: &dyn Fn(&str) -> bool| {
        connection_key(ca, is_wanted).map_err(|error| Fault::Invalid(format!("{error:#}")))
    };
    if let Some(known) = known.filter(|known| origin(known) == origin(&peer)) {
        let next_key = match derived(&|key| key == known.key)? {
            Some(key) => known.next_key.clone().filter(|next| *next == key),
            None => derived(&|_| true)?,
        };
        return Ok(Peer {
            ca: known.ca.clone(),
            certificate: known.certificate.clone(),
            key: known.key.clone(),
            next_key,
            renewed_from: known.renewed_from.clone(),
            ..peer
        });
    }
    match derived(&|key| check_pair(&peer.certificate, key).is_ok())? {
        Some(key) => Ok(Peer { key, ..peer }),
        None => Err(Fault::Invalid(
            "certificate: it was made for another CA of this cluster; write the manifest anew with `clustermesh connect \
             --declare`"
                .to_owned(),
        )),
    }
}

/// A peer whose new values are refused stays as it was, but must not keep a certificate that expires.
fn renew(plan: &mut Plan, known: &BTreeMap<String, Peer>, credentials: &Credentials) {
    for (name, peer) in known.iter().filter(|(_, peer)| peer.shared_ca) {
        let renewed = credentials.given_to(peer.clone());
        if renewed != *peer && !plan.remove.contains(name) {
            plan.write.entry(name.clone()).or_insert(renewed);
        }
    }
}

/// Checks the settings of a peer as a server does when it starts.
fn check(peer: &Peer) -> Result<(), Fault> {
    let tls = TlsMaterial::of_texts(&peer.ca, &peer.certificate, &peer.key);
    if peer.endpoints.is_empty() {
        let loaded = ClientTls::load(tls).map(drop);
        return loaded.map_err(|error| Fault::Invalid(error.to_string()));
    }
    let config = ClientConfig {
        endpoints: peer.endpoints.clone(),
        tls: Some(tls),
        server_name: None,
    };
    let checked = clustermesh_client::Client::new(&config).map(drop);
    checked.map_err(|error| Fault::Invalid(error.to_string()))
}

/// Returns the conditions of an object. `peers` is `None` while the server does not answer.
fn conditions(
    object: &ClusterConnection,
    verdict: &Result<(), Fault>,
    peers: Option<&[PeerStatus]>,
    now: &Time,
) -> Vec<Condition> {
    let accepted = match verdict {
        Ok(()) => ("True", "Accepted", String::new()),
        Err(fault) => ("False", fault.reason(), fault.to_string()),
    };
    let name = object.metadata.name.as_deref().unwrap_or_default();
    let peer = peers.map(|peers| peers.iter().find(|peer| peer.cluster == name));
    let ready = match peer {
        None => ("Unknown", "ServerAway", "the server does not answer"),
        Some(None) => (
            "False",
            "NotConnected",
            "the server does not know this cluster yet",
        ),
        Some(Some(peer)) => match peer.state() {
            State::Synced => ("True", "Synced", ""),
            State::Connecting => ("False", "Connecting", peer.last_error.as_str()),
            State::Syncing => ("False", "Syncing", ""),
            State::Unreachable => ("False", "Unreachable", peer.last_error.as_str()),
            State::Refused => ("False", "Refused", peer.last_error.as_str()),
        },
    };
    let ready = (ready.0, ready.1, ready.2.to_owned());
    [(ACCEPTED, accepted), (READY, ready)]
        .into_iter()
        .map(|(kind, (status, reason, message))| {
            let mut known = object.status.conditions.iter();
            let before = known.find(|known| known.type_ == kind && known.status == status);
            let since = before.map_or(now, |known| &known.last_transition_time);
            Condition {
                last_transition_time: since.clone(),
                message,
                observed_generation: object.metadata.generation,
                reason: reason.to_owned(),
                status: status.to_owned(),
                type_: kind.to_owned(),
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use clustermesh_kubernetes_admin::certificates::{create_ca, issue_for_peer};

    use super::*;

    fn time(second: i64) -> Time {
        Time(Timestamp::from_second(second).unwrap())
    }

    #[test]
    fn conditions_keep_their_time_until_their_status_changes() {
        let mut object = ClusterConnection::default();
        object.metadata.name = Some("west".to_owned());
        object.metadata.generation = Some(3);
        let mut peer = PeerStatus {
            cluster: "west".to_owned(),
            last_error: "no route".to_owned(),
            ..PeerStatus::default()
        };
        peer.set_state(State::Unreachable);
        let first = conditions(
            &object,
            &Ok(()),
            Some(std::slice::from_ref(&peer)),
            &time(1),
        );
        let told: Vec<_> = first
            .iter()
            .map(|found| (found.type_.as_str(), found.status.as_str()))
            .collect();
        assert_eq!(told, [("Accepted", "True"), ("Ready", "False")]);
        assert_eq!(first[1].message, "no route");
        assert_eq!(first[1].observed_generation, Some(3));

        object.status.conditions = first.clone();
        let again = conditions(
            &object,
            &Ok(()),
            Some(std::slice::from_ref(&peer)),
            &time(2),
        );
        assert_eq!(again, first, "nothing to write");
        peer.set_state(State::Synced);
        let synced = conditions(&object, &Ok(()), Some(&[peer]), &time(3));
        assert_eq!(synced[0].last_transition_time, time(1));
        assert_eq!(synced[1].last_transition_time, time(3));

        let fault = Fault::Invalid("it is empty".to_owned());
        let refused = conditions(&object, &Err(fault), None, &time(4));
        assert_eq!(refused[0].reason, "Invalid");
        assert!(refused[0].message.contains("it is empty"));
        assert_eq!(refused[1].status, "Unknown");
    }

    #[test]
    fn only_peers_of_the_shared_ca_that_stay_get_a_new_certificate() {
        let [own, shared] = ["east", "shared"].map(|name| create_ca(name).unwrap());
        let secret = [("ca.crt", shared.certificate), ("ca.key", shared.key)]
            .map(|(key, text)| (key.to_owned(), k8s_openapi::ByteString(text.into_bytes())));
        let peer = |shared_ca| Peer {
            shared_ca,
            ..Peer::default()
        };
        let known = [("refused", true), ("removed", true), ("connected", false)];
        let known =
            BTreeMap::from(known.map(|(name, is_shared)| (name.to_owned(), peer(is_shared))));
        let read = Credentials::read(&secret.into(), "east", &own.certificate, &known);
        let mut plan = Plan {
            remove: ["removed".to_owned()].into(),
            ..Plan::default()
        };
        renew(&mut plan, &known, &read.unwrap());
        assert_eq!(Vec::from_iter(plan.write.keys()), ["refused"]);
    }

    #[tokio::test]
    async fn settings_with_which_no_server_starts_are_refused() {
        let [west, east, north] = ["west", "east", "north"].map(|name| create_ca(name).unwrap());
        let key = connection_key(&east, |_| true).unwrap().unwrap();
        let issued = issue_for_peer(&west, Some(&key), "east").unwrap();
        let good = Peer {
            endpoints: vec!["https://192.0.2.2:12379".to_owned()],
            ca: west.certificate.clone(),
            certificate: issued.certificate,
            key,
            ..Peer::default()
        };
        assert_eq!(check(&good), Ok(()));
        let refused = |change: fn(&mut Peer)| {
            let mut peer = good.clone();
            change(&mut peer);
            check(&peer).unwrap_err().to_string()
        };
        let error = refused(|peer| peer.endpoints = vec!["192.0.2.2".to_owned()]);
        assert!(error.contains("https://HOST:PORT"), "{error}");
        refused(|peer| peer.ca = "none".to_owned());
        // The cluster got another CA since its certificate was made.
        let declared = Peer {
            key: String::new(),
            ..good.clone()
        };
        assert!(with_credentials(declared.clone(), None, &east) == Ok(good.clone()));
        let renewed = Peer {
            certificate: "next".to_owned(),
            renewed_from: Some(origin(&good)),
            ..good.clone()
        };
        assert!(with_credentials(declared.clone(), Some(&renewed), &east) == Ok(renewed.clone()));
        let next_key = connection_key(&north, |_| true).unwrap();
        let moving = Peer {
            next_key,
            ..renewed.clone()
        };
        assert!(with_credentials(declared.clone(), Some(&renewed), &north) == Ok(moving.clone()));
        let moved = Peer {
            key: moving.pending_key().unwrap().to_owned(),
            ..moving
        };
        assert!(with_credentials(declared.clone(), Some(&moved), &north) == Ok(moved));
        let error = with_credentials(declared, None, &north)
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("another CA of this cluster"), "{error}");
    }
}

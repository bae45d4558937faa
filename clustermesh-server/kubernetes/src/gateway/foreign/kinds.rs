//! Finds the kinds of policies among the cluster's CRDs, and watches their objects.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_process::{LastFault, TaskGroup};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::core::PartialObjectMeta;
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::cluster::reason;
use crate::gateway::api::GROUP;
use crate::gateway::names::name_of;
use crate::gateway::policy::{Policy, Reading};
use crate::gateway::state::{Change, State};
use crate::gateway::status::list;
use crate::gateway::{CALL_TIMEOUT, QUEUE};
use crate::objects::Seen;
use crate::watch::follow_kind;

/// GEP-713 asks for this label on the CRDs of policies.
const POLICY_LABEL: &str = "gateway.networking.k8s.io/policy";
/// The chart lets the controller read these groups. Many of their CRDs lack the label.
pub const GROUPS: [&str; 15] = [
    "agentgateway.dev",
    "alb.networking.azure.io",
    "application-networking.k8s.aws",
    "consul.hashicorp.com",
    "extensions.istio.io",
    "extensions.kuadrant.io",
    "gateway.envoyproxy.io",
    "gateway.kgateway.dev",
    "gateway.networking.x-k8s.io",
    "gateway.nginx.org",
    "gateway.solo.io",
    "kuadrant.io",
    "microgateway.airlock.com",
    "networking.gke.io",
    "security.istio.io",
];
/// How the plurals of policies end in those groups.
const ENDINGS: [&str; 5] = ["policies", "policy", "options", "plugins", "processors"];
const ENVOY_FILTERS: &str = "envoyfilters.networking.istio.io";
const CRDS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// Limit of the kinds that are watched. Further ones count as unreadable.
const KINDS_MAX: usize = 128;
/// An API server that is starting hides kinds, too. One that the chart grants counts as unreadable only after this time.
const HIDDEN_GRANTED: Duration = Duration::from_secs(90);
/// The same for other kinds. They are usually forbidden, so each start of the controller waits this long.
const HIDDEN_OTHER: Duration = Duration::from_secs(10);
const STALLED_AFTER: Duration = Duration::from_secs(120);

pub fn crds() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
    ))
}

pub fn is_policy(crd: &ObjectMeta) -> bool {
    let (_, name) = name_of(crd);
    let (plural, group) = name.split_once('.').unwrap_or_default();
    let is_labelled = crd
        .labels
        .as_ref()
        .is_some_and(|all| all.contains_key(POLICY_LABEL));
    (is_labelled && (plural, group) != ("backendtlspolicies", GROUP))
        || (GROUPS.contains(&group) && ENDINGS.iter().any(|end| plural.ends_with(end)))
        || name == ENVOY_FILTERS
}

impl State {
    fn set_reading(&mut self, crd: &str, reading: Option<Reading>) {
        self.foreign_kinds
            .set((String::new(), crd.to_owned()), reading);
    }

    fn keep_policies(&mut self, crd: &str, stays: impl Fn(&String) -> bool) {
        let known = Vec::from_iter(self.foreign.of(crd).map(|(name, _)| name.clone()));
        for name in known.into_iter().filter(|name| !stays(name)) {
            self.foreign.set((crd.to_owned(), name), None);
        }
    }

    fn see_policies(&mut self, of: &ApiResource, seen: Seen<DynamicObject>) {
        let crd = format!("{}.{}", of.plural, of.group);
        let name = |object: &DynamicObject| {
            let (namespace, name) = name_of(&object.metadata);
            format!("{namespace}/{name}")
        };
        match seen {
            Seen::All(objects) => {
                let all = BTreeMap::from_iter(
                    objects.iter().map(|one| (name(one), Policy::read(of, one))),
                );
                self.keep_policies(&crd, |name| all.contains_key(name));
                for (name, policy) in all {
                    self.foreign.set((crd.clone(), name), policy);
                }
                self.set_reading(&crd, Some(Reading::Listed));
            }
            Seen::Changed(one) => self.foreign.set((crd, name(&one)), Policy::read(of, &one)),
            Seen::Gone(one) => self.foreign.set((crd, name(&one)), None),
            Seen::Hidden => self.set_reading(&crd, Some(Reading::Unreadable)),
        }
    }
}

async fn send(changes: &mpsc::Sender<Change>, change: impl FnOnce(&mut State) + Send + 'static) {
    let change: Change = Box::new(change);
    // It fails only when the controller ends.
    let _ = changes.send(change).await;
}

/// Keeps `State::foreign` current. It watches only the metadata of CRDs, because their schemas are large.
pub async fn follow(client: Client, changes: mpsc::Sender<Change>, mut tasks: TaskGroup) {
    let (seen, mut queue) = mpsc::channel(QUEUE);
    let following =
        follow_kind::<PartialObjectMeta<DynamicObject>>(client.clone(), crds(), None, true, seen);
    tasks.spawn_finite("gateways-crds", following);
    // Each CRD has its generation, because a new one may have other versions.
    let mut wanted: BTreeMap<String, Option<i64>> = BTreeMap::new();
    let mut watched: BTreeMap<String, (Option<i64>, Option<AbortHandle>)> = BTreeMap::new();
    let begun = Instant::now();
    while let Some(seen) = queue.recv().await {
        let of_crds = matches!(seen, Seen::Hidden).then_some(Reading::Unreadable);
        match seen {
            Seen::All(all) => wanted = all.into_iter().filter_map(entry).collect(),
            Seen::Changed(crd) => {
                wanted.remove(&name_of(&crd.metadata).1);
                wanted.extend(entry(crd));
            }
            Seen::Gone(crd) => {
                wanted.remove(&name_of(&crd.metadata).1);
            }
            Seen::Hidden if begun.elapsed() < HIDDEN_GRANTED => continue,
            Seen::Hidden => {}
        }
        for (crd, (generation, task)) in std::mem::take(&mut watched) {
            if wanted.get(&crd) == Some(&generation) {
                watched.insert(crd, (generation, task));
                continue;
            }
            if let Some(task) = task {
                task.abort();
            }
            if !wanted.contains_key(&crd) {
                let forget = move |state: &mut State| {
                    state.keep_policies(&crd, |_| false);
                    state.set_reading(&crd, None);
                };
                send(&changes, forget).await;
            }
        }
        for (crd, generation) in &wanted {
            if watched.contains_key(crd) {
                continue;
            }
            let (name, has_room) = (crd.clone(), watched.len() < KINDS_MAX);
            let reading = if has_room {
                Reading::Pending
            } else {
                Reading::Unreadable
            };
            send(&changes, move |state| {
                state.set_reading(&name, Some(reading))
            })
            .await;
            let following = follow_policies(client.clone(), crd.clone(), changes.clone());
            let task = has_room.then(|| tasks.spawn_finite("gateways-policies", following));
            watched.insert(crd.clone(), (*generation, task));
        }
        let finish = move |state: &mut State| {
            state.set_reading(CRDS, of_crds);
            state.foreign_kinds.is_listed = true;
        };
        send(&changes, finish).await;
    }
}

fn entry(crd: PartialObjectMeta<DynamicObject>) -> Option<(String, Option<i64>)> {
    is_policy(&crd.metadata).then(|| (name_of(&crd.metadata).1, crd.metadata.generation))
}

/// The version to watch. The stored one needs no conversion webhook, which may have been uninstalled.
pub fn served(crd: &DynamicObject) -> Option<ApiResource> {
    let spec = &crd.data["spec"];
    let served = list(&spec["versions"])
        .iter()
        .filter(|of| of["served"].as_bool() == Some(true));
    let version = served.max_by_key(|of| of["storage"].as_bool())?["name"].as_str()?;
    let kind = GroupVersionKind::gvk(
        spec["group"].as_str()?,
        version,
        spec["names"]["kind"].as_str()?,
    );
    Some(ApiResource::from_gvk_with_plural(
        &kind,
        spec["names"]["plural"].as_str()?,
    ))
}

/// Whether the API server has decided about a new CRD. Before that, it has no such kind.
fn is_settled(crd: &DynamicObject) -> bool {
    list(&crd.data["status"]["conditions"]).iter().any(|of| {
        (of["type"] == "Established" && of["status"] == "True")
            || (of["type"] == "NamesAccepted" && of["status"] == "False")
    })
}

async fn follow_policies(client: Client, crd: String, changes: mpsc::Sender<Change>) {
    let watching = watch_policies(client, crd.clone(), changes.clone());
    let give_notice = move |state: &mut State| {
        if state.foreign_kinds.get("", &crd) == Some(&Reading::Pending) {
            state.set_reading(&crd, Some(Reading::Stalled));
        }
    };
    let waiting = async move {
        sleep(STALLED_AFTER).await;
        send(&changes, give_notice).await;
    };
    tokio::join!(watching, waiting);
}

async fn watch_policies(client: Client, crd: String, changes: mpsc::Sender<Change>) {
    let api = Api::<DynamicObject>::all_with(client.clone(), &crds());
    let (mut backoff, mut last) = (crate::BACKOFF, LastFault::default());
    let resource = loop {
        let error = match timeout(CALL_TIMEOUT, api.get(&crd)).await {
            Ok(Ok(found)) if is_settled(&found) => break served(&found),
            Ok(Ok(_)) => "it is not established yet".to_owned(),
            Ok(Err(error)) => reason(&error),
            Err(_) => "no answer".to_owned(),
        };
        if last.raise(&error) {
            warn!(
                error,
                "cannot read CRD {crd}; Gateways and routes stay as they are; trying again"
            );
        }
        sleep(backoff.pause()).await;
    };
    let Some(resource) = resource else {
        send(&changes, move |state| {
            state.set_reading(&crd, Some(Reading::Unreadable))
        })
        .await;
        return;
    };
    let (seen, mut queue) = mpsc::channel(QUEUE);
    let following = follow_kind::<DynamicObject>(client, resource.clone(), None, true, seen);
    let is_granted = GROUPS.contains(&resource.group.as_str()) || crd == ENVOY_FILTERS;
    let doubted_until = Instant::now()
        + if is_granted {
            HIDDEN_GRANTED
        } else {
            HIDDEN_OTHER
        };
    let passing = async move {
        while let Some(seen) = queue.recv().await {
            if matches!(seen, Seen::Hidden) && Instant::now() < doubted_until {
                continue;
            }
            let resource = resource.clone();
            send(&changes, move |state| state.see_policies(&resource, seen)).await;
        }
    };
    tokio::join!(following, passing);
}

//! The pools, BGP neighbors and passwords that come from other projects' kinds and from Secrets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{
    API_VERSION, DEFAULT_NAMESPACE, KIND_BGP_NEIGHBOR, KIND_BGP_PASSWORD, KIND_LOAD_BALANCER_IP,
    KIND_LOAD_BALANCER_POOL, Manifest,
};
use k8s_openapi::api::core::v1::Pod;
use kube_core::DynamicObject;

use super::{Key, Name, Objects, Seen, name_of};
use crate::custom::{self, SOURCE_ANNOTATION};
use crate::fabric::{
    self, CILIUM_CLASSES, CILIUM_L2, CILIUM_POOL, FabricArgs, Kind, Listed, Origin, Output,
    Passwords, Project,
};
use crate::translate::load_balancer::may_claim;

#[derive(Debug, Default)]
pub(super) struct Fabric {
    pub args: FabricArgs,
    listed: Listed,
    /// Kinds whose watches have said nothing yet.
    awaited: BTreeSet<Kind>,
    /// Kinds of which the API server has shown no version.
    hidden: BTreeSet<&'static str>,
    /// Pods of MetalLB and Cilium.
    pub pods: BTreeMap<Name, Project>,
    passwords: Passwords,
    pub has_changed: bool,
    pub output: Output,
    /// A stored pool was made from a hidden kind, so claims stay as they are.
    pub lacks_pools: bool,
}

fn is_of_fabric(key: &Key) -> bool {
    [
        KIND_LOAD_BALANCER_POOL,
        KIND_BGP_NEIGHBOR,
        KIND_BGP_PASSWORD,
    ]
    .contains(&key.kind)
}

impl Fabric {
    /// Whether an object waits for a watch. Pods must not: a listing may need a conversion webhook, which runs in a pod.
    pub fn delays(&self, key: &Key) -> bool {
        !self.awaited.is_empty() && (is_of_fabric(key) || key.kind == KIND_LOAD_BALANCER_IP)
    }

    pub fn see_pod(&mut self, name: &Name, pod: Option<&Pod>) {
        let project = pod.and_then(|pod| self.args.project_of(pod));
        let before = match project {
            Some(project) => self.pods.insert(name.clone(), project),
            None => self.pods.remove(name),
        };
        self.has_changed |= before != project;
    }

    pub fn has_pools(&self) -> bool {
        self.output
            .manifests
            .keys()
            .any(|key| key.kind == KIND_LOAD_BALANCER_POOL)
    }

    /// The classes that are served besides our own.
    pub fn classes(&self) -> Vec<&str> {
        let mut classes =
            Vec::from_iter(self.args.load_balancer_classes.iter().map(String::as_str));
        if self
            .output
            .manifests
            .values()
            .any(|one| one.origin.kind == CILIUM_POOL)
        {
            classes.extend(CILIUM_CLASSES);
        }
        classes
    }

    /// Whether a stored claim must stay as it is, because the policies that announce its external IPs have not been read.
    pub fn lacks_announcements(&self, stored: Option<&Bytes>) -> bool {
        self.hidden.contains(CILIUM_L2)
            && stored.is_some_and(|json| {
                matches!(Manifest::from_json(json), Ok(Manifest::LoadBalancerIp(claim)) if !claim.spec.external_announcements.is_empty())
            })
    }

    /// Whether a stored manifest must stay as it is, because something that it was made from has not been read.
    pub fn lacks(&self, key: &Key, stored: Option<&Bytes>) -> bool {
        let Some(Ok(stored)) = stored
            .filter(|_| is_of_fabric(key))
            .map(|json| Manifest::from_json(json))
        else {
            return false;
        };
        let sources = stored.metadata().annotations.get(SOURCE_ANNOTATION);
        let name = key.name();
        sources.is_some_and(|kinds| kinds.split(',').any(|kind| self.hidden.contains(kind)))
            || (self.output.secrets.contains_key(&name) && !self.passwords.contains_key(&name))
    }
}

impl Objects {
    /// Takes the flags, before the first pod is seen. Pools, claims and neighbors wait until the watch of each of their kinds has answered.
    pub fn set_fabric(&mut self, args: FabricArgs) {
        self.fabric.awaited = args.kinds().into_iter().collect();
        self.fabric.args = args;
    }

    /// Takes what the watch of one of MetalLB's or Cilium's kinds has seen.
    pub fn see_fabric(&mut self, kind: Kind, seen: Seen<DynamicObject>) {
        let fabric = &mut self.fabric;
        fabric.awaited.remove(&kind);
        let named = |object: DynamicObject| (name_of(&object.metadata), object);
        match seen {
            Seen::Hidden => return,
            // The watch of a missing CRD repeats this.
            Seen::All(list)
                if list.is_empty() && fabric.listed.get(&kind).is_some_and(BTreeMap::is_empty) =>
            {
                return;
            }
            Seen::All(list) => drop(
                fabric
                    .listed
                    .insert(kind, list.into_iter().map(named).collect()),
            ),
            Seen::Changed(object) => fabric
                .listed
                .entry(kind)
                .or_default()
                .extend([named(object)]),
            Seen::Gone(object) => drop(
                fabric
                    .listed
                    .entry(kind)
                    .or_default()
                    .remove(&name_of(&object.metadata)),
            ),
        }
        fabric.has_changed = true;
    }

    /// The Secrets that BGP neighbors name.
    #[must_use]
    pub fn password_secrets(&self) -> BTreeSet<Name> {
        self.fabric.output.secrets.keys().cloned().collect()
    }

    /// Takes the contents of those.
    pub fn set_passwords(&mut self, passwords: Passwords) {
        self.fabric.has_changed |= self.fabric.passwords != passwords;
        self.fabric.passwords = passwords;
    }

    pub(super) fn translate_fabric(&mut self, stored: &BTreeMap<Key, Bytes>) {
        let fabric = &mut self.fabric;
        if !fabric.awaited.is_empty() {
            return;
        }
        if !std::mem::take(&mut fabric.has_changed) && !self.changed.iter().any(is_of_fabric) {
            return;
        }
        let mut output = Output::default();
        fabric::translate(&fabric.args, &fabric.listed, &fabric.pods, &mut output);
        for (key, own) in self.custom.iter().filter(|(key, _)| is_of_fabric(key)) {
            if let Some(shadowed) = output.manifests.remove(key) {
                output.ignore(
                    &shadowed.origin,
                    &format!("it, because the {} {} takes its place", key.kind, key.name),
                );
            }
            let secret = &own.data["spec"]["passwordSecret"];
            if let Some(name) = secret["name"].as_str() {
                let namespace = secret["namespace"].as_str().unwrap_or(DEFAULT_NAMESPACE);
                output.secret(&Origin::new(API_VERSION, key.kind, own), namespace, name);
            }
        }
        for (name, origin) in output.secrets.clone() {
            if let Some(password) = fabric.passwords.get(&name) {
                output.sources = [origin.kind].into();
                output.add_password(&origin, name, password.clone());
            }
        }
        let own =
            custom::sources(KIND_BGP_NEIGHBOR).filter(|kind| !self.listed.contains(kind.plural));
        fabric.hidden = own
            .map(|kind| kind.name)
            .chain(fabric.args.kinds().iter().map(|kind| kind.name))
            .collect();
        for kind in fabric.listed.keys() {
            fabric.hidden.remove(kind.name);
        }
        let before = std::mem::replace(&mut fabric.output, output);
        let keys = stored.keys().filter(|key| is_of_fabric(key));
        fabric.lacks_pools = keys
            .clone()
            .any(|key| key.kind == KIND_LOAD_BALANCER_POOL && fabric.lacks(key, stored.get(key)));
        self.changed.extend(
            keys.chain(before.manifests.keys())
                .chain(fabric.output.manifests.keys())
                .cloned(),
        );
        if before.external != fabric.output.external {
            let services = self.services.iter().filter(|(_, of)| may_claim(of));
            self.changed
                .extend(services.map(|(name, _)| Key::new(KIND_LOAD_BALANCER_IP, name)));
        }
    }
}

#[cfg(test)]
mod tests;

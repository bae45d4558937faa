//! One Ingress, with its annotations and paths read.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::HeaderChanges;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend};
use kube_core::ResourceExt as _;

use super::access::Guard;
use super::annotations::Annotations;
use super::canary::Canary;
use super::host_tls::HostWish;
use super::options::Options;
use super::snippet::Snippet;
use crate::gateway::names::annotation;

/// Characters by which a path is taken for a regular expression.
pub(super) const REGEX: [char; 10] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\'];
/// How cert-manager names the path and the Service of an HTTP-01 challenge.
const SOLVER: (&str, &str) = ("/.well-known/acme-challenge/", "cm-acme-http-solver-");

/// nginx decodes a request's path before it compares such a character. The proxy does not.
pub(super) fn is_escaped(character: char) -> bool {
    !character.is_ascii_graphic()
}

/// The whole segments with which all requests for a path, or for a regular expression, begin.
pub fn directory(text: &str) -> &str {
    match text.split_once(|of| REGEX.contains(&of) || is_escaped(of)) {
        None => text,
        // This usual expression ends a segment.
        Some((literal, _)) if !literal.is_empty() && text[literal.len()..].starts_with("(/|$)") => {
            literal
        }
        Some((literal, _)) => match literal.rsplit_once('/') {
            None | Some(("", _)) => "/",
            Some((parent, _)) => parent,
        },
    }
}

/// One path of an Ingress, or its default backend for one host.
#[derive(Clone, Copy)]
pub(super) struct Path<'a> {
    pub host: Option<&'a str>,
    /// `None` for the default backend.
    pub text: Option<&'a str>,
    pub kind: &'a str,
    pub backend: &'a IngressBackend,
}

impl<'a> Path<'a> {
    pub fn service(&self) -> &'a str {
        self.backend.service.as_ref().map_or("", |of| &of.name)
    }

    /// Whether it may get all requests for `host` that have no other path.
    pub fn is_root_of(&self, host: Option<&str>) -> bool {
        let has_host = self.host == host
            || host
                .and_then(wildcard)
                .is_some_and(|all| self.host == Some(all.as_str()));
        has_host && self.directory() == "/"
    }

    /// A certificate authority must reach it in clear text and without credentials, whatever its Ingress asks for.
    pub fn is_solver(&self) -> bool {
        self.text.is_some_and(|text| text.starts_with(SOLVER.0))
            && self.service().starts_with(SOLVER.1)
    }

    /// The whole segments with which all its requests begin.
    pub fn directory(&self) -> &'a str {
        directory(self.text.unwrap_or("/"))
    }
}

/// An Ingress with its annotations read.
pub(super) struct Site<'a> {
    pub ingress: &'a Ingress,
    pub namespace: &'a str,
    pub annotations: Annotations<'a>,
    pub options: Options<'a>,
    pub guard: Guard<'a>,
    /// The annotation that protects its hosts as a whole.
    pub host_guard: Option<&'a str>,
    pub host_wish: Option<HostWish<'a>>,
    /// Headers for its own paths.
    pub snippet: Option<Snippet>,
    /// Headers for all paths of its hosts.
    pub host_snippet: Option<Snippet>,
    pub canary: Option<Canary>,
    pub paths: Vec<Path<'a>>,
}

impl<'a> Site<'a> {
    /// `defaults` are those of its class.
    pub fn new(ingress: &'a Ingress, defaults: Option<&'a BTreeMap<String, String>>) -> Self {
        let mut annotations = Annotations::new(ingress.annotations());
        annotations.defaults = defaults;
        let mut options = Options::read(&mut annotations);
        if annotations.take_https_only()
            || annotation(&ingress.metadata, "kubernetes.io/ingress.allow-http") == Some("false")
        {
            options.https_only = Some(true);
        }
        let guard = Guard::read(&mut annotations, &ingress.name_any());
        let canary = Canary::read(&mut annotations);
        let host_wish = HostWish::read(&mut annotations);
        let authenticates = guard.basic.is_some() || guard.external.is_some();
        let snippet = Snippet::read(&mut annotations, "configuration-snippet", |of| {
            (authenticates && of.may_change_credentials())
                .then_some("may not change the headers that authentication sees")
        });
        let host_snippet = Snippet::read(&mut annotations, "server-snippet", |of| {
            (of.request != HeaderChanges::default()).then_some("may only set headers of responses")
        });
        let host_guard = annotations.host_guard();
        annotations.finish();
        let mut site = Self {
            ingress,
            namespace: ingress.metadata.namespace.as_deref().unwrap_or_default(),
            annotations,
            options,
            guard,
            host_guard,
            canary,
            host_wish,
            snippet,
            host_snippet,
            paths: Vec::new(),
        };
        let Some(spec) = &ingress.spec else {
            return site;
        };
        for rule in spec.rules.iter().flatten() {
            let written = rule.http.iter().flat_map(|http| &http.paths);
            site.paths.extend(written.map(|of| {
                Path {
                    host: rule.host.as_deref().filter(|host| !host.is_empty()),
                    text: of
                        .path
                        .as_deref()
                        .filter(|path| !path.is_empty())
                        .or(Some("/")),
                    kind: &of.path_type,
                    backend: &of.backend,
                }
            }));
        }
        if let Some(backend) = &spec.default_backend {
            let named = site.hosts();
            let all = named.is_empty().then_some(None);
            site.paths
                .extend(named.into_iter().map(Some).chain(all).map(|host| Path {
                    host,
                    text: None,
                    kind: "",
                    backend,
                }));
        }
        site
    }

    fn rule_hosts(&self) -> impl Iterator<Item = Option<&'a str>> + use<'a> {
        let rules = self
            .ingress
            .spec
            .iter()
            .flat_map(|spec| spec.rules.iter().flatten());
        rules.map(|rule| rule.host.as_deref().filter(|host| !host.is_empty()))
    }

    /// The hosts of all rules; empty if one of them is for every host.
    pub fn hosts(&self) -> BTreeSet<&'a str> {
        self.rule_hosts().collect::<Option<_>>().unwrap_or_default()
    }

    /// The hosts of its paths, and of its rules without paths.
    pub fn servers(&self) -> BTreeSet<Option<&'a str>> {
        self.rule_hosts()
            .chain(self.paths.iter().map(|path| path.host))
            .collect()
    }

    /// The hosts that `spec.tls` names, and those of its rules that it covers. A missing Secret must not turn them into clear text.
    pub fn tls_hosts(&self) -> BTreeSet<&'a str> {
        let (mut hosts, own) = (BTreeSet::<&str>::new(), self.servers());
        for tls in self
            .ingress
            .spec
            .iter()
            .flat_map(|spec| spec.tls.iter().flatten())
        {
            let named = tls.hosts.as_deref().unwrap_or_default();
            hosts.extend(named.iter().map(String::as_str));
            let is_covered = |host: &&str| {
                named.is_empty() || wildcard(host).is_some_and(|all| named.contains(&all))
            };
            hosts.extend(own.iter().flatten().copied().filter(is_covered));
        }
        hosts
    }

    pub fn is_guarded(&self) -> bool {
        !self.annotations.guards.is_empty() || !self.annotations.refused.is_empty()
    }
}

/// The wildcard host that covers this one.
pub(super) fn wildcard(host: &str) -> Option<String> {
    host.split_once('.')
        .map(|(_, parent)| format!("*.{parent}"))
}

//! The Ingresses of one class, and how they depend on each other: by regular expressions, canaries and `auth-url`.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use clustermesh_api::manifest::{RouteHost, RoutePath};
use clustermesh_api::pattern::Pattern;
use k8s_openapi::api::networking::v1::Ingress;
use kube_core::ResourceExt as _;

use super::host_tls::agree;
use super::site::{Path, REGEX, Site, is_escaped, wildcard};
use crate::gateway::listed::{Keys, Topic};
use crate::gateway::names::{Name, annotation, created, name_of};
use crate::gateway::plan::Plan;
use crate::gateway::settings::Settings;
use crate::gateway::state::State;

/// The rest of a prefix of characters that leaves out the directory of the same name.
const BESIDE_DIRECTORY: &str = "[^/].*";

pub(super) type Served<'a> = (Rc<Site<'a>>, Path<'a>);

/// A property by which one Ingress finds the others of its class. The narrower it is, the fewer are translated after a change.
#[derive(Debug)]
#[expect(dead_code, reason = "the index uses the text of Debug")]
enum Key<'a> {
    Member,
    Host(Option<&'a str>),
    /// All paths of the host are regular expressions.
    Regexes(Option<&'a str>),
    /// A host, and a path without a slash at its end. An Ingress with access control also has this key for the path's directory.
    Place(Option<&'a str>, Option<&'a str>),
    Service(&'a str, &'a str),
    Tls(&'a str),
    /// The whole host has access control.
    Protected(Option<&'a str>),
    /// All its responses get headers.
    Headers(Option<&'a str>),
}

impl Key<'_> {
    fn in_class(&self, class: Option<&str>) -> String {
        format!("{class:?} {self:?}")
    }
}

fn trimmed(text: Option<&str>) -> Option<&str> {
    text.map(|text| text.trim_end_matches('/'))
}

/// `None` asks for the default class.
pub(super) fn class_name(ingress: &Ingress) -> Option<&str> {
    let named = annotation(&ingress.metadata, "kubernetes.io/ingress.class");
    named.or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_deref())
}

/// Indexes an Ingress by its properties, and by its namespace.
pub fn keys((namespace, _): &Name, ingress: &Ingress) -> Keys {
    let site = Site::new(ingress, None);
    let mut keys = vec![Key::Member];
    keys.extend(
        site.paths
            .iter()
            .map(|of| Key::Place(of.host, trimmed(of.text))),
    );
    if site.canary.is_none() {
        keys.extend(site.tls_hosts().into_iter().map(Key::Tls));
        if site.host_snippet.is_some() {
            keys.extend(site.servers().into_iter().map(Key::Headers));
        }
        if site.host_guard.is_some() {
            keys.extend(site.servers().into_iter().map(Key::Protected));
        }
        for path in &site.paths {
            keys.extend([
                Key::Host(path.host),
                Key::Service(namespace, path.service()),
            ]);
            keys.extend(site.options.has_regexes.then_some(Key::Regexes(path.host)));
            let directory = Key::Place(path.host, trimmed(Some(path.directory())));
            keys.extend(site.is_guarded().then_some(directory));
        }
    }
    let keys = keys.iter().map(|key| key.in_class(class_name(ingress)));
    (
        created(&ingress.metadata),
        keys.chain([namespace.clone()]).collect(),
    )
}

/// Whether two versions mean the same for other Ingresses.
pub fn is_alike(old: &Ingress, new: &Ingress) -> bool {
    old.spec == new.spec
        && old.metadata.annotations == new.metadata.annotations
        && created(&old.metadata) == created(&new.metadata)
}

type Memo<K, V> = RefCell<BTreeMap<K, V>>;

fn memoised<K: Ord, V: Clone>(memo: &Memo<K, V>, key: K, compute: impl FnOnce() -> V) -> V {
    let known = memo.borrow().get(&key).cloned();
    known.unwrap_or_else(|| {
        let value = compute();
        memo.borrow_mut().insert(key, value.clone());
        value
    })
}

/// Results that several Ingresses need. It borrows the state, so it cannot outlive a change.
#[derive(Default)]
pub struct Cache<'a> {
    sites: Memo<(&'a str, Name), Rc<Site<'a>>>,
    /// Why an expression is invalid.
    faults: Memo<String, Option<String>>,
    /// By expression and request.
    matches: Memo<(String, String), bool>,
    /// By class and Ingress, with what the answer depends on.
    refusals: Memo<(&'a str, Name), (bool, Vec<Topic>)>,
}

pub(super) struct Class<'c, 'a> {
    pub state: &'a State,
    pub cache: &'c Cache<'a>,
    pub name: &'a str,
    pub is_default: bool,
    pub settings: &'a Settings,
}

impl<'a> Class<'_, 'a> {
    pub fn site(&self, ingress: &'a Ingress) -> Rc<Site<'a>> {
        memoised(
            &self.cache.sites,
            (self.name, name_of(&ingress.metadata)),
            || Rc::new(Site::new(ingress, Some(&self.settings.defaults))),
        )
    }

    fn has(&self, key: Key<'_>) -> bool {
        let all = &self.state.ingresses;
        all.has_key(&key.in_class(Some(self.name)))
            || (self.is_default && all.has_key(&key.in_class(None)))
    }

    /// The oldest comes first.
    fn sites(&self, key: Key<'_>) -> Vec<Rc<Site<'a>>> {
        let all = &self.state.ingresses;
        let mut found = all.with_key(&key.in_class(Some(self.name)));
        if self.is_default {
            found.extend(all.with_key(&key.in_class(None)));
            found.sort_by_key(|&(name, of)| (created(&of.metadata), name));
        }
        found.into_iter().map(|(_, of)| self.site(of)).collect()
    }

    fn paths(&self, key: Key<'_>, fits: impl Fn(&Site<'_>, &Path<'_>) -> bool) -> Vec<Served<'a>> {
        let mut found = Vec::new();
        for site in self.sites(key) {
            let paths = site.paths.iter().filter(|path| fits(&site, path));
            found.extend(paths.map(|path| (Rc::clone(&site), *path)));
        }
        found
    }

    /// The main Ingresses or the canaries that have the same host and path.
    fn twins(&self, path: &Path<'_>, are_canaries: bool) -> Vec<Served<'a>> {
        self.paths(Key::Place(path.host, trimmed(path.text)), |site, of| {
            site.canary.is_some() == are_canaries && of.host == path.host && of.text == path.text
        })
    }

    /// The paths that are or close the same directory. One with access control that cannot be matched closes all around it.
    fn neighbours(&self, path: &Path<'_>) -> Vec<Served<'a>> {
        let place = trimmed(path.text);
        self.paths(Key::Place(path.host, place), |site, of| {
            site.canary.is_none()
                && of.host == path.host
                && (trimmed(of.text) == place || self.closes_directory(site, of, place))
        })
    }

    fn closes_directory(&self, site: &Site<'_>, path: &Path<'_>, directory: Option<&str>) -> bool {
        site.is_guarded()
            && trimmed(Some(path.directory())) == directory
            && self.fault(path).is_some()
    }

    pub fn is_empty(&self) -> bool {
        !self.has(Key::Member)
    }

    /// Whether its access control cannot be enforced.
    fn is_refused(&self, site: &Site<'_>) -> bool {
        let (state, key) = (self.state, (self.name, name_of(&site.ingress.metadata)));
        let trial = || {
            state
                .ingress_access(&mut Plan::default(), self, site, &mut Vec::new())
                .is_err()
        };
        let (is_refused, reads) = memoised(&self.cache.refusals, key, || state.trace.record(trial));
        state.trace.read(&reads);
        is_refused
    }

    /// The Ingress of the same namespace that closes the same path, with all its requests.
    ///
    /// The order of routes is not enough, because an exact path or a canary's condition ranks higher.
    pub fn closer_of(&self, site: &Site<'_>, path: &Path<'_>) -> Option<&'a Ingress> {
        let own = self.matched(path).ok()?;
        let found = self.neighbours(path).into_iter().find(|(of, its)| {
            if of.namespace != site.namespace || !of.is_guarded() || its.is_solver() {
                return false;
            }
            let closed = match self.matched(its) {
                Ok(matched) if self.is_refused(of) => matched,
                Err((_, wider)) if self.closes_directory(of, its, trimmed(path.text)) => {
                    Some(wider)
                }
                _ => return false,
            };
            let is_wider = !matches!(closed, Some(RoutePath::Exact(_)))
                && !matches!(own, Some(RoutePath::Regex(_)));
            is_wider || closed == own
        });
        found.map(|(of, _)| of.ingress)
    }

    fn main(&self, path: &Path<'_>) -> Option<Rc<Site<'a>>> {
        self.twins(path, false).into_iter().next().map(|(of, _)| of)
    }

    fn canary(&self, path: &Path<'_>) -> Option<Served<'a>> {
        self.twins(path, true)
            .into_iter()
            .find(|(of, its)| self.check_main(of, its).is_ok())
    }

    fn check_main(&self, canary: &Site<'_>, path: &Path<'_>) -> Result<(), &'static str> {
        let main = self
            .main(path)
            .ok_or("no other Ingress of this class has its host and path")?;
        let mut own = canary.annotations.guards.iter();
        let is_enforced = own.all(|(key, value)| main.annotations.guards.get(*key) == Some(value));
        is_enforced.ok_or("the main Ingress must have the same access control")
    }

    /// Why this path of a canary gets no requests.
    pub fn check_canary(&self, canary: &Site<'_>, path: &Path<'_>) -> Result<(), &'static str> {
        self.check_main(canary, path)?;
        let chosen = self.canary(path);
        let is_chosen = chosen.is_some_and(|(site, _)| std::ptr::eq(site.ingress, canary.ingress));
        is_chosen.ok_or("an older canary has its host and path")
    }

    /// Only the main Ingress has one. Another may have other access control, and a canary's conditions would win against the main one.
    pub fn canary_of(&self, site: &Site<'_>, path: &Path<'_>) -> Option<Served<'a>> {
        let canary = self.canary(path)?;
        std::ptr::eq(self.main(path)?.ingress, site.ingress).then_some(canary)
    }

    pub fn has_host(&self, host: &str) -> bool {
        self.has(Key::Host(Some(host)))
    }

    /// Whether an Ingress, the class, a backend or a load balancer in front is meant to have a certificate for the host.
    pub fn serves_https(&self, host: &str) -> bool {
        self.has_tls(host)
            || self.settings.certificate.is_some()
            || self.settings.gateway.forwarded_headers
            || wildcard(host).is_some_and(|all| self.has_tls(&all))
            || self
                .protection(Some(host))
                .is_ok_and(|of| of.is_some_and(|of| of.passthrough.is_some()))
    }

    pub fn has_tls(&self, host: &str) -> bool {
        self.has(Key::Tls(host))
    }

    /// The handshake of a host, or why the whole host is closed. As in ingress-nginx, namespaces do not matter.
    pub fn protection(&self, host: Option<&str>) -> Result<Option<RouteHost>, String> {
        let mut oldest = None;
        for site in self.sites(Key::Protected(host)) {
            let closed = |how: &str| {
                format!(
                    "Ingress {}/{} protects the whole host by {}{how}",
                    site.namespace,
                    site.ingress.name_any(),
                    site.host_guard.unwrap_or_default()
                )
            };
            let own = self.state.host_tls(&site, host).map_err(|_| closed(""))?;
            if oldest.as_ref().is_some_and(|oldest| !agree(oldest, &own)) {
                return Err(closed(", and differs from an older one"));
            }
            oldest = oldest.or(Some(own));
        }
        Ok(oldest)
    }

    /// The oldest Ingress with headers for the whole host.
    pub fn headers_of_host(&self, host: Option<&str>) -> Option<Rc<Site<'a>>> {
        self.sites(Key::Headers(host)).into_iter().next()
    }

    /// Whether anybody can send requests to the backend of this path, with their own URL.
    pub fn is_public(&self, site: &Site<'_>, path: &Path<'_>) -> bool {
        !site.is_guarded()
            && site.options.is_transparent(path.text)
            && !self.has(Key::Protected(path.host))
    }

    /// Why the proxy cannot match a path.
    fn fault(&self, path: &Path<'_>) -> Option<String> {
        let text = path.text.filter(|_| !path.is_solver())?;
        if text.contains(is_escaped) {
            return Some("percent-encode its spaces and all characters beyond ASCII".to_owned());
        }
        if self.has(Key::Regexes(path.host)) {
            return memoised(&self.cache.faults, text.to_owned(), || {
                let compiled = Pattern::new(&expression(text, text.len()));
                compiled.err().map(|error| error.to_string())
            });
        }
        let is_expression = !["Exact", "Prefix"].contains(&path.kind) && text.contains(REGEX);
        is_expression.then(|| "a regular expression needs the annotation use-regex".to_owned())
    }

    /// An expression for the rest of a prefix of characters. It leaves out the directory of that name, if nginx prefers another path there.
    fn rest(&self, path: &Path<'_>) -> &'static str {
        let mut rest = ".*";
        for (site, of) in self.neighbours(path) {
            if (of.kind == "Prefix" && site.is_guarded())
                || self.closes_directory(&site, &of, path.text)
            {
                return BESIDE_DIRECTORY;
            }
            if of.kind != "Exact" && of.text.is_some_and(|text| text.ends_with('/')) {
                rest = "([^/].*)?";
            }
        }
        rest
    }

    /// The match for a path; `None` for a default backend.
    ///
    /// # Errors
    /// Why the proxy cannot match it, and a wider match that can close it.
    pub fn matched(&self, path: &Path<'_>) -> Result<Option<RoutePath>, (String, RoutePath)> {
        let Some(text) = path.text else {
            return Ok(None);
        };
        let owned = text.to_owned();
        if path.is_solver() {
            return Ok(Some(RoutePath::Exact(owned)));
        }
        let has_regexes = self.has(Key::Regexes(path.host));
        if let Some(reason) = self.fault(path) {
            let wider = match has_regexes {
                true => RoutePath::Regex(expression(path.directory(), text.len())),
                false => RoutePath::Prefix(path.directory().to_owned()),
            };
            return Err((reason, wider));
        }
        Ok(Some(match path.kind {
            _ if has_regexes => RoutePath::Regex(expression(text, text.len())),
            "Exact" => RoutePath::Exact(owned),
            "Prefix" => RoutePath::Prefix(owned),
            _ if text.ends_with('/') => RoutePath::Prefix(owned),
            // As in nginx, `/admin` also matches `/admin.php`. The proxy would prefer it to `/admin/`, too.
            _ => RoutePath::Regex(format!("{}{}", text.replace('.', "\\."), self.rest(path))),
        }))
    }

    /// The precedence of a path for a request, if it matches.
    fn rank(&self, path: &Path<'_>, request: &str) -> Option<(bool, usize)> {
        let matched = self.matched(path).unwrap_or_else(|(_, wider)| Some(wider));
        let fits = match &matched {
            None => true,
            Some(RoutePath::Exact(text)) => text == request,
            Some(RoutePath::Prefix(text)) => {
                let rest = request.strip_prefix(text.trim_end_matches('/'));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Some(RoutePath::Regex(text)) => memoised(
                &self.cache.matches,
                (text.clone(), request.to_owned()),
                || Pattern::new(text).is_ok_and(|of| of.matches(request.as_bytes())),
            ),
        };
        let is_exact = matches!(matched, Some(RoutePath::Exact(_)));
        fits.then_some((is_exact, path.text.map_or(0, str::len)))
    }

    /// The path that gets a request. Rules for all hosts count only if `host` is `None`: another server may own any other name.
    pub fn route(&self, host: Option<&str>, request: &str) -> Option<Served<'a>> {
        let of = |host: Option<&str>| {
            let all = self
                .paths(Key::Host(host), |_, path| path.host == host)
                .into_iter();
            let ranked = all.filter_map(|served| Some((self.rank(&served.1, request)?, served)));
            ranked
                .min_by_key(|(rank, _)| Reverse(*rank))
                .map(|(_, served)| served)
        };
        of(host).or_else(|| of(Some(wildcard(host?)?.as_str())))
    }

    /// The same among the paths of all hosts that lead to a Service. One that is not public wins a tie.
    pub fn route_to(&self, namespace: &str, service: &str, request: &str) -> Option<Served<'a>> {
        let all = self
            .paths(Key::Service(namespace, service), |_, path| {
                path.service() == service
            })
            .into_iter();
        let ranked = all.filter_map(|served| Some((self.rank(&served.1, request)?, served)));
        let best = ranked.max_by_key(|(rank, (site, path))| (*rank, !self.is_public(site, path)));
        best.map(|(_, served)| served)
    }
}

/// nginx's `location ~* "^PATH"`, ranked as a path of `bytes` bytes.
///
/// ingress-nginx tries the longest path first, and the proxy does so among expressions with the same literal beginning. The first
/// branch never matches, and leaves all expressions without such a beginning.
fn expression(path: &str, bytes: usize) -> String {
    let padding = ".".repeat(bytes.saturating_sub(path.len()));
    format!("(?i)(?:$.{padding}|{path}).*")
}

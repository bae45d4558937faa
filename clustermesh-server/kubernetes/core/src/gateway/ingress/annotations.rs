//! Reads the annotations of an Ingress. Each one is used, reported as ignored, or a reason to refuse the Ingress.

use std::collections::BTreeMap;

use clustermesh_api::manifest::ListenerProtocol;

pub(super) const NGINX: &str = "nginx.ingress.kubernetes.io/";
/// Annotations below these domains configure an Ingress controller. Others are for Helm, cert-manager and the like.
const CONTROLLER_DOMAINS: [&str; 11] = [
    "ingress.kubernetes.io",
    "ingress.cilium.io",
    "ingress.pomerium.io",
    "nginx.org",
    "nginx.com",
    "haproxy.org",
    "haproxy.com",
    "haproxy-ingress.github.io",
    "konghq.com",
    "projectcontour.io",
    "apisix.apache.org",
];
/// Parts of the names of annotations that restrict access, or can do so.
const ACCESS_WORDS: [&str; 25] = [
    "auth",
    "jwt",
    "oidc",
    "satisfy",
    "allow",
    "deny",
    "block",
    "whitelist",
    "blacklist",
    "source-range",
    "cidrs",
    "security-groups",
    "client-ca",
    "verify-client",
    "ssl-verify",
    "passthrough",
    "snippet",
    "modsecurity",
    "waf",
    "app-protect",
    "middlewares",
    "plugin",
    "polic",
    "tls.options",
    "mtls",
];
/// These only tune what other annotations restrict.
const HARMLESS_WORDS: [&str; 4] = ["cors", "auth-cache", "auth-keepalive", "verify-depth"];
/// Parts of the names of those that protect a whole host: they configure its TLS handshake, or nginx's `server` block.
const HOST_WORDS: [&str; 7] = [
    "auth-tls-secret",
    "client-ca",
    "mtls",
    "mutual-auth",
    "passthrough",
    "server-snippet",
    "tls.options",
];
/// With these values, other controllers serve an Ingress only by HTTPS.
const HTTPS_ONLY: [(&str, &str); 8] = [
    ("/router.entrypoints", "websecure"),
    ("/router.entrypoints", "https"),
    ("/router.tls", "true"),
    ("/force-ssl-redirect", "true"),
    ("/redirect-to-https", "true"),
    ("/force-https", "enabled"),
    ("/force-https", "true"),
    ("/protocols", "https"),
];
/// Beginnings of the names that ingress-nginx reads, or has read. It ignores all others, which manifests often have.
const NGINX_NAMES: &str = "add-base affinity app-root auth- backend- base-url canary client-body-buffer connection- cors- custom- \
    default-backend disable- enable- fastcgi- force-ssl from-to global-rate http2- influxdb- limit- load-balance lua- mirror- opent \
    permanent- preserve- proxy-body proxy-bu proxy-connect proxy-cookie proxy-http proxy-max proxy-next proxy-read proxy-redirect \
    proxy-request proxy-send proxy-ssl relative- rewrite- secure- server- service- session- ssl-ciphers ssl-prefer ssl-redirect \
    temporal- upstream- use- x-forwarded";
/// The annotations of F5's NGINX controller that mean the same as one of ingress-nginx.
const ALIASES: [(&str, &str); 8] = [
    ("proxy-body-size", "nginx.org/client-max-body-size"),
    ("proxy-buffer-size", "nginx.org/proxy-buffer-size"),
    ("proxy-buffering", "nginx.org/proxy-buffering"),
    ("proxy-buffers-number", "nginx.org/proxy-buffers"),
    ("proxy-connect-timeout", "nginx.org/proxy-connect-timeout"),
    ("proxy-read-timeout", "nginx.org/proxy-read-timeout"),
    ("proxy-send-timeout", "nginx.org/proxy-send-timeout"),
    ("ssl-redirect", "nginx.org/ssl-redirect"),
];
/// They tune nginx's memory. The proxy streams responses, and takes heads of 60 KiB.
const BUFFERING: [&str; 6] = [
    "proxy-buffering",
    "proxy-buffer-size",
    "proxy-buffers-number",
    "proxy-busy-buffers-size",
    "proxy-max-temp-file-size",
    "client-body-buffer-size",
];

fn restricts(key: &str, value: &str) -> bool {
    let name = key.split_once('/').unwrap_or_default().1;
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let is_off = ["false", "off"].contains(&value.to_ascii_lowercase().as_str());
    has(&ACCESS_WORDS) && !has(&HARMLESS_WORDS) && !is_off
}

/// Whether its own controller ignores it on an Ingress, too.
fn is_unknown(key: &str) -> bool {
    // F5's name for that limit is client-max-body-size.
    key.starts_with("traefik.ingress.kubernetes.io/service.")
        || key == "nginx.org/proxy-body-size"
        || key
            .strip_prefix(NGINX)
            .is_some_and(|name| !NGINX_NAMES.split(' ').any(|start| name.starts_with(start)))
}

/// The annotations of Ingress controllers on one Ingress.
pub(super) struct Annotations<'a> {
    unread: BTreeMap<&'a str, &'a str>,
    /// Those that restrict access, whether or not they can be enforced.
    pub guards: BTreeMap<&'a str, &'a str>,
    /// Access control that cannot be enforced.
    pub refused: Vec<String>,
    /// Other annotations without an effect.
    pub ignored: Vec<String>,
    /// Those that never had an effect.
    pub unknown: Vec<String>,
    /// The class's values for missing annotations, by their names.
    pub defaults: Option<&'a BTreeMap<String, String>>,
}

impl<'a> Annotations<'a> {
    pub fn new(all: &'a BTreeMap<String, String>) -> Self {
        let is_read = |(key, value): &(&str, &str)| {
            let domain = key.split_once('/').unwrap_or_default().0;
            let mut known = CONTROLLER_DOMAINS.iter();
            // Charts write an empty value for a setting that is off.
            known.any(|known| domain.ends_with(known)) && !value.is_empty()
        };
        let all = all.iter().map(|(key, value)| (key.as_str(), value.trim()));
        let unread: BTreeMap<_, _> = all.filter(is_read).collect();
        let mut guards = unread.clone();
        guards.retain(|key, value| restricts(key, value));
        Self {
            unread,
            guards,
            refused: Vec::new(),
            ignored: Vec::new(),
            unknown: Vec::new(),
            defaults: None,
        }
    }

    /// Takes an annotation of ingress-nginx.
    pub fn text(&mut self, name: &str) -> Option<&'a str> {
        let alias = ALIASES
            .iter()
            .find(|(of, _)| *of == name)
            .and_then(|(_, alias)| self.unread.remove(*alias));
        let own = self.unread.remove(format!("{NGINX}{name}").as_str());
        own.or(alias)
            .or_else(|| self.defaults?.get(name).map(String::as_str))
    }

    /// Takes one that has turned out to restrict nothing.
    pub fn acquit(&mut self, name: &str) {
        self.text(name);
        self.guards.remove(format!("{NGINX}{name}").as_str());
    }

    /// Takes one, and reports it if `parse` fails. `rule` says what a valid value is.
    pub fn parsed<T>(
        &mut self,
        name: &str,
        rule: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.text(name)?);
        if parsed.is_none() {
            self.reject(name, rule);
        }
        parsed
    }

    /// Takes one that may only have one of these values, in any case.
    pub fn one_of(&mut self, name: &str, values: &[&'static str]) -> Option<&'static str> {
        let rule = format!("must be {}", values.join(" or "));
        self.parsed(name, &rule, |text| {
            let mut all = values.iter().copied();
            all.find(|value| value.eq_ignore_ascii_case(text))
        })
    }

    /// Takes a boolean, as Go reads it.
    pub fn flag(&mut self, name: &str) -> Option<bool> {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" => Some(false),
            _ => None,
        };
        self.parsed(name, "must be true or false", parse)
    }

    pub fn number(&mut self, name: &str) -> Option<u32> {
        self.parsed(name, "must be a whole number", |text| text.parse().ok())
    }

    /// Reports an annotation whose value cannot be used.
    pub fn reject(&mut self, name: &str, reason: &str) {
        let key = format!("{NGINX}{name}");
        let list = match restricts(&key, "") {
            true => &mut self.refused,
            false => &mut self.ignored,
        };
        list.push(format!("{key} ({reason})"));
    }

    /// An annotation that protects all paths of the Ingress's hosts, also those of other Ingresses.
    pub fn host_guard(&self) -> Option<&'a str> {
        let value = |key: &str| self.unread.get(key).copied();
        // The minions of NGINX's own controller inherit the annotations of their master.
        let is_master = value("nginx.org/mergeable-ingress-type") == Some("master");

        self.guards.keys().copied().find(|key| {
            HOST_WORDS.iter().any(|word| key.contains(word))
                || (is_master && !key.starts_with(NGINX))
        })
    }

    /// Takes an annotation by which another controller refuses clear text.
    pub fn take_https_only(&mut self) -> bool {
        let found = self.unread.iter().find(|(key, value)| {
            let is_secure = |item: &str| {
                HTTPS_ONLY
                    .iter()
                    .any(|(name, secure)| key.ends_with(name) && item.eq_ignore_ascii_case(secure))
            };
            value.split(',').map(str::trim).all(is_secure)
        });
        let Some(key) = found.map(|(key, _)| *key) else {
            return false;
        };
        self.unread.remove(key);
        if !key.contains("redirect") && !key.contains("force-https") {
            self.ignored
                .push(format!("{key} (except that HTTP is redirected to HTTPS)"));
        }
        true
    }

    /// Reports all that nobody has taken.
    pub fn finish(&mut self) {
        for name in BUFFERING {
            self.text(name);
        }
        // Every backend may take WebSockets.
        self.unread.remove("nginx.org/websocket-services");
        for (key, value) in std::mem::take(&mut self.unread) {
            let list = match restricts(key, value) {
                true => &mut self.refused,
                false if is_unknown(key) => &mut self.unknown,
                false => &mut self.ignored,
            };
            list.push(key.to_owned());
        }
    }
}

/// The items of a list with commas.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    let all = text.split(',').map(str::trim);
    all.filter(|item| !item.is_empty())
}

/// An HTTP URL, whose parts may have variables.
#[derive(Clone, Copy)]
pub(super) struct Url<'a> {
    /// `None` is `$scheme`.
    pub protocol: Option<ListenerProtocol>,
    pub host: &'a str,
    pub port: Option<u16>,
    /// Path and query; it may be empty.
    pub target: &'a str,
}

impl<'a> Url<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (protocol, rest) = match text.split_once("://")? {
            ("http", rest) => (Some(ListenerProtocol::Http), rest),
            ("https", rest) => (Some(ListenerProtocol::Https), rest),
            ("$scheme", rest) => (None, rest),
            _ => return None,
        };
        // The host may be a variable, and another one may follow it.
        let mut later = rest.char_indices().skip(1);
        let end = later.find(|(_, of)| "/?#$".contains(*of));
        let (authority, target) = rest.split_at(end.map_or(rest.len(), |(at, _)| at));
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => (authority, None),
        };
        Some(Self {
            protocol,
            host,
            port,
            target,
        })
    }

    /// Whether its host is that of the request.
    pub fn has_own_host(&self) -> bool {
        ["$host", "${host}", "$http_host", "$best_http_host"].contains(&self.host)
    }
}

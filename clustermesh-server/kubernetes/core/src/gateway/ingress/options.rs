//! ingress-nginx's annotations that change requests and responses, as fields of a rule.

use clustermesh_api::manifest::{
    BackendProtocol, BackendTls, RouteBackend, RouteCors, RoutePath, RouteRedirect, RouteRewrite,
    RouteRule, RouteSession,
};

use super::annotations::{Annotations, Url, items};

/// ingress-nginx's defaults.
const READ_TIMEOUT_SECONDS: u32 = 60;
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT, Keep-Alive, User-Agent, X-Requested-With, If-Modified-Since, Cache-Control, Content-Type, Range, Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 1_728_000;

/// The settings for all paths of an Ingress.
#[derive(Default)]
pub(super) struct Options<'a> {
    /// `None`: only for the hosts that `spec.tls` names.
    pub https_only: Option<bool>,
    /// All paths of its hosts are regular expressions, also those of other Ingresses.
    pub has_regexes: bool,
    pub app_root: Option<&'a str>,
    pub redirects_www: bool,
    rewrite_target: Option<&'a str>,
    cookie_path: Option<&'a str>,
    server_name: Option<&'a str>,
    /// With whether it is in TLS.
    protocol: Option<(BackendProtocol, bool)>,
    /// It has a redirect, valid or not. People use those to hide a part of a backend.
    redirects: bool,
    /// The fields that do not depend on the path.
    common: RouteRule,
}

impl<'a> Options<'a> {
    pub fn read(from: &mut Annotations<'a>) -> Self {
        let is_forced = from.flag("force-ssl-redirect") == Some(true);
        let is_off = from.flag("ssl-redirect") == Some(false);
        let rewrite_target = from.text("rewrite-target");
        let protocols = ["HTTP", "HTTPS", "GRPC", "GRPCS"];
        let protocol = from.one_of("backend-protocol", &protocols);
        let mut options = Self {
            https_only: (is_forced || is_off).then_some(is_forced),
            has_regexes: from.flag("use-regex") == Some(true) || rewrite_target.is_some(),
            app_root: from.parsed("app-root", "must be a path other than /", |path| {
                (path.starts_with('/') && path != "/").then_some(path)
            }),
            redirects_www: from.flag("from-to-www-redirect") == Some(true),
            rewrite_target,
            protocol: protocol.map(|name| match name.starts_with("GRPC") {
                true => (BackendProtocol::Http2, name.ends_with('S')),
                false => (BackendProtocol::Http1, name.ends_with('S')),
            }),
            ..Self::default()
        };
        options.read_timeouts(from);
        options.read_cors(from);
        options.common.buffer_requests = from
            .one_of("proxy-request-buffering", &["on", "off"])
            .map(|of| of == "on");
        options.common.access_log = from.flag("enable-access-log");
        if from.one_of("proxy-ssl-server-name", &["on", "off"]) == Some("on") {
            options.server_name = from.parsed("proxy-ssl-name", "must be a DNS name", |name| {
                clustermesh_api::names::check_dns_subdomain(name)
                    .is_ok()
                    .then_some(name)
            });
        }
        options.read_affinity(from);
        options.read_redirect(from, "permanent-redirect", 301);
        options.read_redirect(from, "temporal-redirect", 302);
        for (name, header) in [
            ("upstream-vhost", "host"),
            ("x-forwarded-prefix", "x-forwarded-prefix"),
        ] {
            let plain = |text: &'a str| (!text.contains('$')).then_some(text);
            if let Some(value) = from.parsed(name, "must have no variable", plain) {
                options.change(from, name, |rule| {
                    let set = &mut rule.request_headers.set;
                    set.insert(header.to_owned(), value.to_owned());
                });
            }
        }
        from.one_of("proxy-ssl-verify", &["off", "false"]);
        from.one_of("proxy-http-version", &["1.1"]);
        options
    }

    /// Keeps a change only if it is valid, so that one bad annotation costs no path.
    fn change(
        &mut self,
        from: &mut Annotations<'_>,
        name: &str,
        edit: impl FnOnce(&mut RouteRule),
    ) {
        let mut rule = self.common.clone();
        edit(&mut rule);
        match rule.check() {
            Ok(()) => self.common = rule,
            Err((field, fault)) => from.reject(name, &format!("{field} {fault}")),
        }
    }

    fn read_timeouts(&mut self, from: &mut Annotations<'_>) {
        let [read, send, connect] = [
            "proxy-read-timeout",
            "proxy-send-timeout",
            "proxy-connect-timeout",
        ]
        .map(|name| {
            from.parsed(name, "must be a number of seconds", |text| {
                text.trim_end_matches('s').parse::<u32>().ok()
            })
        });
        self.common.connect_timeout_ms = connect.map(|seconds| u64::from(seconds) * 1000);
        // The proxy has one timeout for sending the request and awaiting the response.
        let seconds = read.unwrap_or(READ_TIMEOUT_SECONDS).max(send.unwrap_or(0));
        self.common.idle_timeout_ms = read.or(send).map(|_| u64::from(seconds) * 1000);
        // A limit for the whole request would end a longer wait.
        self.common.timeout_ms = self.common.idle_timeout_ms.and(Some(0));
    }

    fn read_cors(&mut self, from: &mut Annotations<'_>) {
        if from.flag("enable-cors") != Some(true) {
            return;
        }
        let mut list = |name: &str, default: &str| {
            Vec::from_iter(items(from.text(name).unwrap_or(default)).map(str::to_owned))
        };
        let mut cors = RouteCors {
            allow_origins: list("cors-allow-origin", "*"),
            allow_methods: list("cors-allow-methods", CORS_METHODS),
            allow_headers: list("cors-allow-headers", CORS_HEADERS),
            expose_headers: list("cors-expose-headers", ""),
            allow_credentials: from.flag("cors-allow-credentials").unwrap_or(true),
            max_age_seconds: from.number("cors-max-age").or(Some(CORS_MAX_AGE_SECONDS)),
        };
        // ingress-nginx answers with a literal `*`, which browsers refuse with credentials. The proxy names the origin instead.
        cors.allow_credentials &= !cors.allow_origins.iter().any(|origin| origin == "*");
        cors.allow_origins.retain(|origin| {
            let alone = RouteRule {
                cors: Some(RouteCors {
                    allow_origins: vec![origin.clone()],
                    ..RouteCors::default()
                }),
                ..RouteRule::default()
            };
            let reject =
                |(_, fault): &_| from.reject("cors-allow-origin", &format!("{origin:?} {fault}"));
            alone.check().inspect_err(reject).is_ok()
        });
        self.change(from, "enable-cors", |rule| rule.cors = Some(cors));
    }

    fn read_affinity(&mut self, from: &mut Annotations<'a>) {
        if from.one_of("affinity", &["cookie"]).is_none() {
            return;
        }
        // A session stays with its backend for as long as that serves.
        from.one_of("affinity-mode", &["persistent"]);
        from.one_of("affinity-canary-behavior", &["sticky"]);
        from.one_of("session-cookie-change-on-failure", &["true"]);
        let mut attributes = "HttpOnly".to_owned();
        if let Some(domain) = from.text("session-cookie-domain") {
            attributes.push_str(&format!("; Domain={domain}"));
        }
        if let Some(mode) = from.one_of("session-cookie-samesite", &["Strict", "Lax", "None"]) {
            attributes.push_str(&format!("; SameSite={mode}"));
        }
        if from.flag("session-cookie-secure") == Some(true) {
            attributes.push_str("; Secure");
        }
        self.cookie_path = from.parsed("session-cookie-path", "must be a path", |path| {
            path.bytes().all(|of| of.is_ascii_graphic()).then_some(path)
        });
        let [max_age, expires] =
            ["session-cookie-max-age", "session-cookie-expires"].map(|name| from.number(name));
        let lifetime_seconds = max_age.or(expires).map(u64::from);
        let name = from.text("session-cookie-name").unwrap_or("INGRESSCOOKIE");
        let session = RouteSession {
            name: name.to_owned(),
            lifetime_seconds,
            permanent: lifetime_seconds.is_some(),
            cookie_attributes: Some(attributes),
            ..RouteSession::default()
        };
        self.change(from, "affinity", |rule| rule.session = Some(session));
    }

    fn read_redirect(&mut self, from: &mut Annotations<'_>, name: &str, default: u16) {
        let Some(text) = from.text(name) else { return };
        self.redirects = true;
        let code = from.parsed(&format!("{name}-code"), "must be a status", |code| {
            code.parse().ok()
        });
        let status = Some(code.unwrap_or(default));
        match Url::parse(text) {
            Some(url) if url.target == "$request_uri" => self.change(from, name, |rule| {
                rule.redirect = Some(RouteRedirect {
                    status,
                    ..redirect_to(&url)
                });
            }),
            _ if text.contains('$') => from.reject(
                name,
                "may have $request_uri after the host, and no other variable",
            ),
            // A redirect keeps the request's query, so a fixed URL replaces the whole header.
            _ => self.change(from, name, |rule| {
                rule.redirect = Some(RouteRedirect {
                    status,
                    ..RouteRedirect::default()
                });
                rule.response_headers
                    .set
                    .insert("location".to_owned(), text.to_owned());
            }),
        }
    }

    fn rewrite_target(&self, path: Option<&str>) -> Option<&'a str> {
        // As in ingress-nginx, the usual `rewrite-target: /` does nothing to the path `/`.
        self.rewrite_target
            .filter(|target| path.is_some_and(|path| path != *target))
    }

    /// Whether the backend gets the requests for this path, with their own URL.
    pub fn is_transparent(&self, path: Option<&str>) -> bool {
        self.rewrite_target(path).is_none() && !self.redirects
    }

    /// The filters of a path, or of the default backend. `directory` is a literal beginning of all that the path matches.
    pub fn rule(&self, path: Option<&str>, directory: &str) -> Result<RouteRule, &'static str> {
        let mut rule = self.common.clone();
        if self.redirects && rule.redirect.is_none() {
            return Err("its redirect is invalid");
        }
        if let Some(session) = &mut rule.session {
            let others = session.cookie_attributes.take().unwrap_or_default();
            let scope = self.cookie_path.unwrap_or(directory);
            session.cookie_attributes = Some(format!("Path={scope}; {others}"));
        }
        let Some(target) = self.rewrite_target(path) else {
            return Ok(rule);
        };
        match Url::parse(target) {
            // nginx redirects if the target is a URL.
            Some(url) => {
                let path = replacement(url.target)?;
                rule.redirect.get_or_insert_with(|| RouteRedirect {
                    path: Some(path),
                    ..redirect_to(&url)
                });
            }
            None => {
                rule.rewrite = RouteRewrite {
                    path: Some(replacement(target)?),
                    ..RouteRewrite::default()
                };
            }
        }
        Ok(rule)
    }

    /// Applies `backend-protocol`.
    pub fn backend(&self, mut backend: RouteBackend) -> RouteBackend {
        if let Some((protocol, has_tls)) = self.protocol {
            backend.protocol = protocol;
            let tls = BackendTls {
                server_name: self.server_name.map(str::to_owned),
                ..unverified_tls()
            };
            backend.tls = backend.tls.or(has_tls.then_some(tls));
        }
        backend
    }
}

/// ingress-nginx verifies no backend's certificate.
pub(super) fn unverified_tls() -> BackendTls {
    BackendTls {
        insecure_skip_verify: true,
        ..BackendTls::default()
    }
}

fn replacement(target: &str) -> Result<RoutePath, &'static str> {
    let mut variables = target.split('$').skip(1);
    if variables.any(|name| !name.starts_with(|of: char| of.is_ascii_digit())) {
        return Err("rewrite-target may have only the variables $1 to $9");
    }
    let slash = if target.starts_with(['/', '$']) {
        ""
    } else {
        "/"
    };
    Ok(RoutePath::Regex(format!("{slash}{target}")))
}

fn redirect_to(url: &Url<'_>) -> RouteRedirect {
    RouteRedirect {
        protocol: url.protocol,
        hostname: (!url.has_own_host()).then(|| url.host.to_ascii_lowercase()),
        port: url.port,
        ..RouteRedirect::default()
    }
}

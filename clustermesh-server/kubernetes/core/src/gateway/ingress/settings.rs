//! Reads the settings of a class from a ConfigMap with ingress-nginx's keys, in the chart's namespace.

use clustermesh_api::manifest::{Compression, GatewaySettings, TlsVersion};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;

use super::access::ranges;
use super::annotations::{Annotations, NGINX};
use crate::gateway::settings::{DEFAULT_CONFIG, Settings};
use crate::gateway::state::State;
use crate::gateway::status::Problem;

/// A key with further ones in JSON. The chart writes `gateway.config` there.
const VALUES_KEY: &str = "values.json";
/// Keys that are the defaults of the annotations with the same names.
const DEFAULTS: &str = "denylist-source-range force-ssl-redirect proxy-body-size proxy-connect-timeout proxy-read-timeout \
    proxy-send-timeout ssl-redirect whitelist-source-range";
/// Keys about ingress-nginx's own process and admission checks.
const WITHOUT_MEANING: &str = "allow-backend-server-header allow-cross-namespace-resources allow-snippet-annotations \
    annotation-value-word-blocklist annotations-risk-level error-log-level log-format-escape-json max-worker-connections \
    nginx-status-ipv4-whitelist nginx-status-ipv6-whitelist server-tokens strict-validate-path-type worker-processes";
const GZIP_TYPES: &str = "application/atom+xml application/javascript application/json application/rss+xml application/x-javascript \
    application/xhtml+xml application/xml font/opentype image/svg+xml image/x-icon text/css text/javascript text/plain";
const NEEDS_TRUST: &str =
    "forwarded headers and the PROXY protocol (name your load balancers in proxy-real-ip-cidr)";

impl Settings {
    pub fn read(map: ConfigMap) -> Self {
        let mut data = map.data.unwrap_or_default();
        if let Some(Ok(Value::Object(values))) =
            data.get(VALUES_KEY).map(|text| serde_json::from_str(text))
        {
            data.remove(VALUES_KEY);
            data.retain(|_, value| !value.is_empty());
            for (key, value) in values {
                let separator = if ["gzip-types", "ssl-protocols"].contains(&key.as_str()) {
                    " "
                } else {
                    ","
                };
                data.entry(key)
                    .or_insert_with(|| as_text(&value, separator));
            }
        } else if data.get(VALUES_KEY).is_some_and(|text| text == "null") {
            data.remove(VALUES_KEY);
        }
        let renamed = data
            .into_iter()
            .map(|(key, value)| (format!("{NGINX}{key}"), value))
            .collect();
        let mut from = Annotations::new(&renamed);
        let defaults = DEFAULTS
            .split(' ')
            .filter_map(|name| Some((name.to_owned(), from.text(name)?.to_owned())));
        let mut settings = Self {
            defaults: defaults.collect(),
            certificate: from.parsed(
                "default-ssl-certificate",
                "must be NAMESPACE/NAME",
                |text| {
                    text.split_once('/')
                        .map(|(namespace, name)| (namespace.to_owned(), name.to_owned()))
                },
            ),
            traffic_policy: from.one_of("external-traffic-policy", &["Local", "Cluster"]),
            external_ranges: ranges(&mut from, "external-name-ranges").unwrap_or_default(),
            gateway: Box::new(GatewaySettings {
                tls_version: tls_version(&mut from),
                hsts: hsts(&mut from),
                compression: compression(&mut from),
                // Helm reads an unquoted `on` as true.
                buffer_requests: matches!(
                    from.one_of("proxy-request-buffering", &["on", "off", "true", "false"]),
                    Some("on" | "true")
                ),
                access_log: from.flag("disable-access-log") == Some(false),
                normalize_paths: from.flag("normalize-paths"),
                preserve_header_case: from.flag("preserve-header-case") == Some(true),
                ..GatewaySettings::default()
            }),
            ..Self::default()
        };
        settings.read_trust(&mut from);
        WITHOUT_MEANING
            .split(' ')
            .for_each(|name| from.acquit(name));
        from.finish();
        let listed = |text: &str, keys: &[String]| {
            (!keys.is_empty()).then(|| format!("{text}: {}", keys.join(", ").replace(NGINX, "")))
        };
        settings.refusal = listed(
            "the class's settings have access control that is not supported",
            &from.refused,
        );
        settings.ignored = listed(
            "these settings have no effect",
            &[from.ignored, from.unknown].concat(),
        );
        settings
    }

    /// ingress-nginx believes every address by default, so any client can choose its own.
    fn read_trust(&mut self, from: &mut Annotations<'_>) {
        let [forwarded, real_ip, proxy_protocol, append] = [
            "use-forwarded-headers",
            "enable-real-ip",
            "use-proxy-protocol",
            "compute-full-forwarded-for",
        ]
        .map(|name| from.flag(name) == Some(true));
        let header = from.parsed("forwarded-for-header", "must be a header's name", |name| {
            name.chars()
                .all(|of| of.is_ascii_alphanumeric() || of == '-')
                .then_some(name)
        });
        let trusted = ranges(from, "proxy-real-ip-cidr");
        if !(forwarded || real_ip || proxy_protocol) {
            return;
        }
        let Some(trusted) = trusted else {
            self.lacks_trust = true;
            return from.ignored.push(NEEDS_TRUST.to_owned());
        };
        let into = &mut self.gateway;
        (into.trusted_proxies, into.proxy_protocol) = (trusted, proxy_protocol);
        (into.forwarded_headers, into.append_forwarded_for) = (forwarded, append && forwarded);
        // A load balancer with the PROXY protocol passes the client's own headers on.
        let default = (!proxy_protocol).then_some("X-Forwarded-For");
        into.client_header = header
            .or(default)
            .filter(|_| forwarded || real_ip)
            .map(str::to_owned);
    }
}

/// A Helm value, as a ConfigMap would have it.
fn as_text(value: &Value, separator: &str) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            Vec::from_iter(items.iter().map(|of| as_text(of, separator))).join(separator)
        }
        other => other.to_string(),
    }
}

fn tls_version(from: &mut Annotations<'_>) -> Option<TlsVersion> {
    let names = Vec::from_iter(from.text("ssl-protocols")?.split_whitespace());
    let known = ["TLSv1.2", "TLSv1.3"];
    if names.iter().any(|name| !known.contains(name)) {
        from.reject("ssl-protocols", "except for TLSv1.2 and TLSv1.3");
    }
    match known.map(|name| names.contains(&name)) {
        [true, false] => Some(TlsVersion::V12),
        [false, true] => Some(TlsVersion::V13),
        _ => None,
    }
}

/// ingress-nginx has it on by default, so a ConfigMap may have only the details.
fn hsts(from: &mut Annotations<'_>) -> Option<String> {
    let (age, subdomains, preload) = (
        from.number("hsts-max-age"),
        from.flag("hsts-include-subdomains"),
        from.flag("hsts-preload"),
    );
    let is_on = from
        .flag("hsts")
        .unwrap_or(age.is_some() || subdomains.or(preload).is_some());
    let mut value = format!("max-age={}", age.unwrap_or(31_536_000));
    value.extend(subdomains.unwrap_or(true).then_some("; includeSubDomains"));
    value.extend(preload.unwrap_or(false).then_some("; preload"));
    is_on.then_some(value)
}

fn compression(from: &mut Annotations<'_>) -> Option<Compression> {
    let types = from
        .text("gzip-types")
        .unwrap_or(GZIP_TYPES)
        .split_whitespace();
    let gzip = Compression {
        types: types.chain(["text/html"]).map(str::to_owned).collect(),
        bytes_min: from.number("gzip-min-length").unwrap_or(256),
        level: from.parsed("gzip-level", "must be 1 to 9", |text| {
            text.parse::<u32>()
                .ok()
                .filter(|level| (1..=9).contains(level))
        }),
    };
    from.flag("use-gzip")?.then_some(gzip)
}

impl State {
    /// `parameters` is the reference in the class, or null.
    pub(crate) fn class_settings(&self, parameters: &Value) -> Result<Settings, Problem> {
        let home = self.namespace.as_str();
        if parameters.is_null() {
            return Ok(self
                .configs
                .get(home, DEFAULT_CONFIG)
                .cloned()
                .unwrap_or_default());
        }
        let name = parameters["name"]
            .as_str()
            .filter(|_| parameters["kind"] == "ConfigMap" && parameters["namespace"] == home);
        let name = name.ok_or_else(|| {
            Problem::new(
                "InvalidParameters",
                format!("the parameters must be a ConfigMap in the namespace {home}"),
            )
        })?;
        Ok(self
            .configs
            .get(home, name)
            .cloned()
            .unwrap_or_else(|| Settings {
                refusal: Some(format!(
                    "the class's ConfigMap {home}/{name} does not exist"
                )),
                ..Settings::default()
            }))
    }
}

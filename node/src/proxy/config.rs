//! Settings of the proxy's traces and flows.

use std::collections::BTreeSet;

use anyhow::ensure;
use clustermesh_proxy_core::feed::Telemetry;
use clustermesh_proxy_core::redact::HEADERS_MAX;
use clustermesh_proxy_core::trace::{MILLION, Sampling};
use serde::{Deserialize, Serialize};

use crate::base::config::section::Section;

/// Upper limit of a name in `flow_headers`.
const NAME_BYTES_MAX: usize = 64;

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Proxy {
    /// Address of an OpenTelemetry collector that gets spans; empty = no tracing.
    pub traces_otlp: String,
    /// Share of the requests without a trace that are sampled.
    pub traces_ratio: f64,
    /// Names of the request's headers that flows show.
    pub flow_headers: Vec<String>,
}

impl Default for Proxy {
    fn default() -> Self {
        Self {
            traces_otlp: String::new(),
            traces_ratio: 0.01,
            flow_headers: Vec::new(),
        }
    }
}

impl Proxy {
    /// The settings as the proxy gets them.
    pub fn telemetry(&self) -> Telemetry {
        #[expect(clippy::cast_possible_truncation, reason = "the ratio is at most 1")]
        let roots_per_million = (self.traces_ratio * f64::from(MILLION)).ceil() as u32;
        let names = self.flow_headers.iter().map(|of| of.to_ascii_lowercase());
        Telemetry {
            sampling: (!self.traces_otlp.is_empty()).then_some(Sampling { roots_per_million }),
            headers: Vec::from_iter(BTreeSet::from_iter(names)),
            health: None,
        }
    }
}

impl Section for Proxy {
    const NAME: &str = "proxy";
    const HELP: &str = r#"  [proxy]                      # telemetry of clustermesh-proxy; it needs [hubble]; see docs/guides/l7-visibility.md
  traces_otlp = ""             # OpenTelemetry collector that gets spans, "http://127.0.0.1:4317"; "" = no tracing
  traces_ratio = 0.01          # share of the requests without a traceparent that are sampled; 0 = the proxy starts no trace
  flow_headers = []            # request headers that flows and spans show; credentials are always redacted"#;

    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.traces_otlp.is_empty() || self.traces_otlp.starts_with("http://"),
            "proxy.traces_otlp is not http://HOST:PORT; a collector on this node can send spans on by TLS"
        );
        ensure!(
            (0.0..=1.0).contains(&self.traces_ratio),
            "proxy.traces_ratio is not between 0 and 1; 0.01 samples one request of 100"
        );
        ensure!(
            self.flow_headers.len() <= HEADERS_MAX,
            "proxy.flow_headers has more than {HEADERS_MAX} names"
        );
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        for name in &self.flow_headers {
            ensure!(
                (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain),
                "proxy.flow_headers: {name:?} is not a header's name of at most {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"
            );
        }
        Ok(())
    }
}

//! nginx's snippets, as far as they only change headers. Any unknown directive may restrict access.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{HeaderChanges, ProxyFeature, RouteRule};

use super::annotations::Annotations;

/// Beginnings of directives that tune nginx and admit or deny nobody. They are reported, and close nothing.
const TUNING: &str = "access_log brotli charset chunked_transfer_encoding client_body_ client_header_ client_max_body_size error_log \
    expires grpc_read_timeout grpc_send_timeout gzip keepalive_ large_client_header_buffers proxy_buffer proxy_busy_ proxy_connect_timeout \
    proxy_max_temp_file_size proxy_read_timeout proxy_request_buffering proxy_send_timeout send_timeout tcp_no";

#[derive(Default)]
pub(super) struct Snippet {
    pub request: HeaderChanges,
    response: HeaderChanges,
    /// `add_header` without `always`.
    success: BTreeMap<String, String>,
    /// The names of directives without an effect.
    ignored: Vec<String>,
}

/// The words of each directive. `None` for blocks and for invalid syntax.
fn directives(text: &str) -> Option<Vec<Vec<String>>> {
    let (mut all, mut words, mut rest) = (Vec::new(), Vec::new(), text.chars().peekable());
    while let Some(first) = rest.next() {
        match first {
            '#' => _ = rest.find(|of| *of == '\n'),
            ';' => all.push(std::mem::take(&mut words)),
            '"' | '\'' => {
                let mut word = String::new();
                loop {
                    match rest.next()? {
                        end if end == first => break,
                        '\\' => word.push(rest.next_if(|of| "\"'\\".contains(*of))?),
                        other => word.push(other),
                    }
                }
                words.push(word);
            }
            _ if first.is_whitespace() => {}
            _ => {
                let others =
                    std::iter::from_fn(|| rest.next_if(|of| !of.is_whitespace() && *of != ';'));
                let word: String = std::iter::once(first).chain(others).collect();
                words.push(Some(word).filter(|word| !word.contains(['{', '}', '\\']))?);
            }
        }
    }
    words.is_empty().then_some(all)
}

/// An empty value removes the header. `None` for the options and wildcards of `more_set_headers`.
fn set(into: &mut HeaderChanges, name: &str, value: &str) -> Option<()> {
    let name = Some(name.trim().to_ascii_lowercase())
        .filter(|of| !of.starts_with('-') && !of.contains('*'))?;
    into.set.remove(&name);
    match value.trim() {
        "" => into.remove.push(name),
        value => _ = into.set.insert(name, value.to_owned()),
    }
    Some(())
}

fn add(into: &mut BTreeMap<String, String>, name: &str, value: &str) -> Option<()> {
    (value.is_empty()
        || into
            .insert(name.to_ascii_lowercase(), value.to_owned())
            .is_none())
    .then_some(())
}

/// Closes a rule for the proxies that would send its variables as text.
pub(super) fn require_variables(rule: &mut RouteRule) {
    let mut values = rule
        .request_headers
        .set
        .values()
        .chain(rule.response_headers.set.values())
        .chain(rule.response_headers.add.values());
    if values.any(|value| value.contains('$')) {
        rule.require(ProxyFeature::HeaderVariables);
    }
}

impl Snippet {
    /// Takes the annotation `name`. `check` may name a reason to refuse it in this place.
    pub fn read(
        from: &mut Annotations<'_>,
        name: &str,
        check: impl FnOnce(&Self) -> Option<&'static str>,
    ) -> Option<Self> {
        let parsed = Self::parse(from.text(name)?)
            .and_then(|of| check(&of).map_or(Ok(of), |reason| Err(reason.to_owned())));
        match &parsed {
            Ok(snippet) => {
                from.acquit(name);
                from.ignored
                    .extend(snippet.ignored.iter().map(|of| format!("{of} in {name}")));
            }
            Err(reason) => from.reject(name, reason),
        }
        parsed.ok()
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut snippet = Self::default();
        for words in directives(text).ok_or("may only set headers, without `if` or other blocks")? {
            let words = Vec::from_iter(words.iter().map(String::as_str));
            // The value may be a credential.
            snippet.take(&words).ok_or_else(|| {
                format!(
                    "may only set headers; this use of {} is not supported",
                    words.first().unwrap_or(&";")
                )
            })?;
        }
        let mut alone = RouteRule::default();
        snippet.apply(&mut alone);
        require_variables(&mut alone);
        alone
            .check()
            .map(|()| snippet)
            .map_err(|(field, fault)| format!("{field} {fault}"))
    }

    fn take(&mut self, words: &[&str]) -> Option<()> {
        match *words {
            // The proxy does this by itself.
            ["proxy_http_version", "1.1"]
            | ["underscores_in_headers", "on"]
            | [
                "server_tokens" | "ssl_verify_client" | "proxy_buffering",
                "off",
            ]
            | ["proxy_cache_bypass", "$http_upgrade"]
            | ["proxy_set_header", "Upgrade", "$http_upgrade"]
            | ["proxy_set_header", "Connection", _]
            | [
                "proxy_set_header",
                "X-Forwarded-For",
                "$proxy_add_x_forwarded_for",
            ] => Some(()),
            ["proxy_set_header", name, value] => set(&mut self.request, name, value),
            ["proxy_hide_header", name] => set(&mut self.response, name, ""),
            ["add_header", name, value, "always"] => add(&mut self.response.add, name, value),
            ["add_header", name, value] if !value.contains('$') => {
                add(&mut self.success, name, value)
            }
            [directive, ..] if TUNING.split(' ').any(|start| directive.starts_with(start)) => {
                self.ignored.push(directive.to_owned());
                Some(())
            }
            [directive, ref headers @ ..] => {
                let into = match directive {
                    "more_set_headers" | "more_clear_headers" => &mut self.response,
                    "more_set_input_headers" | "more_clear_input_headers" => &mut self.request,
                    _ => return None,
                };
                headers.iter().try_for_each(|header| {
                    let (name, value) = header.split_once(':').unwrap_or((header, ""));
                    set(
                        into,
                        name,
                        if directive.contains("clear") {
                            ""
                        } else {
                            value
                        },
                    )
                })
            }
            [] => None,
        }
    }

    pub fn changes_responses(&self) -> bool {
        self.response != HeaderChanges::default() || !self.success.is_empty()
    }

    /// The proxy changes headers before it authenticates, and nginx afterwards. A credential for the backend would admit everybody.
    pub fn may_change_credentials(&self) -> bool {
        let mut names = self.request.set.keys().chain(&self.request.remove);
        names.any(|name| {
            !name.starts_with("x-forwarded-") && !["host", "x-real-ip"].contains(&name.as_str())
        })
    }

    pub fn apply(&self, rule: &mut RouteRule) {
        for (into, own) in [
            (&mut rule.request_headers, &self.request),
            (&mut rule.response_headers, &self.response),
        ] {
            into.set.retain(|name, _| !own.remove.contains(name));
            into.remove.extend_from_slice(&own.remove);
            into.set.extend(own.set.clone());
            into.add.extend(own.add.clone());
        }
        rule.success_headers.extend(self.success.clone());
    }
}

//! ingress-nginx's `auth-url`, and the annotations that go with it.

use super::annotations::{Annotations, Url};
use super::snippet::Snippet;

pub(super) struct AuthUrl<'a> {
    pub url: Url<'a>,
    pub method: &'a str,
    pub sign_in: Option<String>,
    pub redirect: Option<&'a str>,
    pub response_headers: &'a str,
    pub snippet: Snippet,
}

impl<'a> AuthUrl<'a> {
    pub fn read(from: &mut Annotations<'a>) -> Option<Self> {
        let url = from.parsed("auth-url", "must be an HTTP URL", Url::parse)?;
        // There is no global authentication, and the service's cookies always reach the client.
        from.flag("enable-global-auth");
        from.flag("auth-always-set-cookie");
        let parameter = from.text("auth-signin-redirect-param").unwrap_or("rd");
        Some(Self {
            url,
            method: from.text("auth-method").unwrap_or("GET"),
            sign_in: from
                .text("auth-signin")
                .map(|page| with_return(page, parameter)),
            redirect: from.text("auth-request-redirect"),
            snippet: Snippet::read(from, "auth-snippet", |of| {
                of.changes_responses()
                    .then_some("may only set headers of the request")
            })
            .unwrap_or_default(),
            response_headers: from.text("auth-response-headers").unwrap_or_default(),
        })
    }

    pub fn target(&self) -> String {
        let target = self.url.target;
        let has_slash = target.starts_with('/') || target.starts_with("$request_uri");
        format!("{}{target}", if has_slash { "" } else { "/" })
    }
}

/// The sign-in page learns where the client wanted to go.
fn with_return(page: &str, parameter: &str) -> String {
    let query = page.split_once('?').map(|(_, query)| query);
    let mut pairs = query.unwrap_or_default().split('&');
    if pairs.any(|pair| {
        pair.split_once('=')
            .is_some_and(|(name, _)| name == parameter)
    }) {
        return page.to_owned();
    }
    let separator = if query.is_some() { '&' } else { '?' };
    format!("{page}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
}

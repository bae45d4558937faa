//! The filters of a rule and of a backend, compiled into one list of changes.

use std::sync::Arc;

use clustermesh_api::manifest::{
    HeaderChanges, RouteFilters, RouteMirror, RoutePath, RouteRedirect, RouteRewrite, RouteService,
};
use clustermesh_api::pattern::Pattern;
use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};

use super::Destination;
use super::cors::Cors;
use crate::access::Original;
use crate::head::header_value;
use crate::path::{has_dots, is_plain, readings};
use crate::random::Random;

/// How a rule has matched the path.
#[derive(Clone, Copy)]
pub(super) enum Matched<'a> {
    /// So many bytes at its beginning.
    Bytes(usize),
    Regex(&'a Pattern),
}

/// In their order. A name without a value is removed.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes(Vec<(HeaderName, Option<HeaderValue>)>);

impl Changes {
    /// The server has checked names and values.
    pub(super) fn then(&self, changes: &HeaderChanges) -> Self {
        let removed = changes.remove.iter().chain(changes.set.keys());
        let removed = removed.filter_map(|name| Some((name.parse().ok()?, None)));
        let added = changes.set.iter().chain(&changes.add);
        let added = added
            .filter_map(|(name, value)| Some((name.parse().ok()?, Some(header_value(value)?))));
        Self(self.0.iter().cloned().chain(removed).chain(added).collect())
    }

    /// With `variables`, the values are templates.
    pub(super) fn apply(&self, headers: &mut HeaderMap, variables: Option<&Original>) {
        for (name, value) in &self.0 {
            let Some(value) = value else {
                headers.remove(name);
                continue;
            };
            let expanded = variables.and_then(|of| header_value(&of.expand(value.to_str().ok()?)?));
            headers.append(name, expanded.unwrap_or_else(|| value.clone()));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Filters {
    pub redirect: Option<RouteRedirect>,
    rewrite: RouteRewrite,
    request_headers: Changes,
    pub response_headers: Changes,
    pub cors: Option<Arc<Cors>>,
    /// With numerator and denominator.
    mirrors: Vec<(Arc<Destination>, (u32, u32))>,
}

impl Filters {
    /// These filters, followed by `next`.
    pub(super) fn then(
        &self,
        next: &RouteFilters,
        destination: impl Fn(&RouteService) -> Arc<Destination>,
    ) -> Self {
        let mirror = |of: &RouteMirror| (destination(&of.backend), of.fraction());
        let (old, new) = (self.rewrite.clone(), next.rewrite.clone());
        let cors = next.cors.as_ref().map(Cors::new).map(Arc::new);
        Self {
            redirect: self.redirect.clone().or_else(|| next.redirect.clone()),
            rewrite: RouteRewrite {
                hostname: new.hostname.or(old.hostname),
                path: new.path.or(old.path),
            },
            request_headers: self.request_headers.then(&next.request_headers),
            response_headers: self.response_headers.then(&next.response_headers),
            cors: cors.or_else(|| self.cors.clone()),
            mirrors: self
                .mirrors
                .iter()
                .cloned()
                .chain(next.mirrors.iter().map(mirror))
                .collect(),
        }
    }

    pub(super) fn changes_path(&self) -> bool {
        self.rewrite.path.is_some() || self.redirect.as_ref().is_some_and(|to| to.path.is_some())
    }

    /// `None` if the new URL is invalid.
    pub(super) fn change_request<B>(
        &self,
        matched: Matched<'_>,
        request: &mut Request<B>,
        variables: Option<&Original>,
    ) -> Option<()> {
        if let Some(path) = &self.rewrite.path {
            *request.uri_mut() = target(request.uri(), Some(path), matched)?.parse().ok()?;
        }
        if let Some(hostname) = &self.rewrite.hostname {
            request.headers_mut().insert(HOST, hostname.parse().ok()?);
        }
        self.request_headers.apply(request.headers_mut(), variables);
        Some(())
    }

    /// The mirrors that get this request.
    pub(super) fn mirrors(&self, random: u64) -> Vec<Arc<Destination>> {
        let mut random = Random(random);
        let all = self.mirrors.iter();
        let chosen =
            all.filter(|(_, (part, whole))| random.below(*whole as usize) < *part as usize);
        chosen.map(|(mirror, _)| mirror.clone()).collect()
    }
}

/// Path and query after a replacement.
pub(super) fn target(
    uri: &Uri,
    replacement: Option<&RoutePath>,
    matched: Matched<'_>,
) -> Option<String> {
    let mut target = match (replacement, matched) {
        (None, _) => uri.path().to_owned(),
        (Some(RoutePath::Exact(path)), _) => path.clone(),
        (Some(RoutePath::Prefix(prefix)), Matched::Bytes(bytes)) => {
            let rest = uri.path().get(bytes..).unwrap_or_default();
            format!("{}{rest}", prefix.trim_end_matches('/'))
        }
        (Some(RoutePath::Regex(template)), Matched::Regex(pattern)) => {
            expand(template, &pattern.groups(uri.path().as_bytes())?)?
        }
        _ => return None,
    };
    if !target.starts_with('/') {
        target.insert(0, '/');
    }
    if let Some(query) = uri.query() {
        target.push(if target.contains('?') { '&' } else { '?' });
        target.push_str(query);
    }
    Some(target)
}

/// Replaces `$0` to `$9`. The client chooses the groups' texts, so they must not leave their place in the template.
fn expand(template: &str, groups: &[&[u8]]) -> Option<String> {
    let mut expanded = String::new();
    let mut rest = template;
    while let Some((literal, after)) = rest.split_once('$') {
        expanded.push_str(literal);
        let Some(number) = after.get(..1).and_then(|digit| digit.parse::<usize>().ok()) else {
            expanded.push('$');
            rest = after;
            continue;
        };
        let group = str::from_utf8(groups.get(number).copied().unwrap_or_default()).ok()?;
        if expanded.contains('?') {
            expanded.push_str(&group.replace('&', "%26").replace('+', "%2B"));
        } else {
            expanded.push_str(group);
        }
        rest = &after[1..];
    }
    expanded.push_str(rest);
    // `/files(.*)` to `/public/$1` would make `/public/../x` of `/files../x`.
    let path = expanded.split('?').next().unwrap_or_default();
    let stays = is_plain(path) || readings(path)?.iter().all(|of| !has_dots(of));
    (stays && !has_dots(path)).then_some(expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_is_not_ascii_is_set() {
        let changes = serde_json::from_str(r#"{"set": {"x-site": "Zürich"}}"#).unwrap();
        let mut headers = HeaderMap::new();
        Changes::default().then(&changes).apply(&mut headers, None);
        assert_eq!(headers["x-site"].as_bytes(), "Zürich".as_bytes());
    }
}

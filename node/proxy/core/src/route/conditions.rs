//! The conditions of one match, compiled.

use clustermesh_api::manifest::{RouteMatch, RoutePath};
use clustermesh_api::pattern::Pattern;
use http::header::COOKIE;
use http::{HeaderMap, HeaderName, Method, Request};
use percent_encoding::percent_decode_str;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

/// Limit of the [`literal_start`] of an expression. It bounds the lookups for one request.
const LITERAL_BYTES_MAX: usize = 128;

#[derive(Debug)]
enum Value {
    Exact(String),
    Regex(Pattern),
}

impl Value {
    fn matches(&self, found: &[u8]) -> bool {
        match self {
            Self::Exact(value) => value.as_bytes() == found,
            Self::Regex(pattern) => pattern.matches(found),
        }
    }
}

/// All of a match except a literal path, which the index has compared.
#[derive(Debug)]
pub(super) struct Conditions {
    pub path: Option<Pattern>,
    /// Among matches under one key of the index, the highest wins.
    pub specificity: [usize; 5],
    method: Option<Method>,
    headers: Vec<(HeaderName, Value)>,
    query: Vec<(String, Value)>,
    cookies: Vec<(String, String)>,
}

impl Conditions {
    /// `None` only for a match that the server would have refused.
    pub(super) fn new(written: &RouteMatch) -> Option<Self> {
        let (path, regex_bytes) = match &written.path {
            RoutePath::Regex(text) => (Some(Pattern::new(text).ok()?), text.len()),
            _ => (None, 0),
        };
        let method = written.method.as_deref().map(str::parse::<Method>);
        let (mut headers, mut query) = (Vec::new(), Vec::new());
        for (name, value) in &written.headers {
            headers.push((name.parse().ok()?, Value::Exact(value.clone())));
        }
        for (name, text) in &written.header_regexes {
            headers.push((name.parse().ok()?, Value::Regex(Pattern::new(text).ok()?)));
        }
        for (name, value) in &written.query {
            query.push((name.clone(), Value::Exact(value.clone())));
        }
        for (name, text) in &written.query_regexes {
            query.push((name.clone(), Value::Regex(Pattern::new(text).ok()?)));
        }
        Some(Self {
            path,
            specificity: [
                regex_bytes,
                usize::from(method.is_some()),
                headers.len(),
                query.len(),
                written.cookies.len(),
            ],
            method: method.transpose().ok()?,
            headers,
            query,
            cookies: written.cookies.clone().into_iter().collect(),
        })
    }

    pub(super) fn accept<B>(&self, request: &Request<B>, path: &str) -> bool {
        let (uri, headers) = (request.uri(), request.headers());
        let has_header = |(name, value): &(HeaderName, Value)| {
            let mut values = headers.get_all(name).iter();
            values.any(|found| value.matches(found.as_bytes()))
        };
        let has_parameter = |(name, value): &(String, Value)| {
            let pairs = uri.query().unwrap_or_default().split('&');
            let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            let first = pairs.find(|(found, _)| decoded(found).eq(name.bytes()));
            first.is_some_and(|(_, found)| value.matches(&Vec::from_iter(decoded(found))))
        };
        let has_cookie = |(name, value): &(String, String)| {
            cookies(headers, name).next() == Some(value.as_bytes())
        };
        self.method
            .as_ref()
            .is_none_or(|method| method == request.method())
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
            && self.cookies.iter().all(has_cookie)
            && self
                .path
                .as_ref()
                .is_none_or(|pattern| pattern.matches(path.as_bytes()))
    }
}

/// The values of the request's cookies with this name.
pub(super) fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let fields = headers.get_all(COOKIE).into_iter();
    let pairs = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| {
        pair.trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// The bytes of a query's name or value.
fn decoded(text: &str) -> impl Iterator<Item = u8> {
    text.split('+')
        .flat_map(|part| std::iter::once(b' ').chain(percent_decode_str(part)))
        .skip(1)
}

/// A text with which all matches of an expression begin, in lower case. It may be empty.
pub(super) fn literal_start(expression: &str) -> String {
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    let mut start = Vec::new();
    if let Ok(parsed) = parser.parse(expression) {
        push_literal(&parsed, &mut start);
    }
    let ascii = start
        .into_iter()
        .take_while(u8::is_ascii)
        .take(LITERAL_BYTES_MAX);
    ascii
        .map(|byte| char::from(byte.to_ascii_lowercase()))
        .collect()
}

/// Returns whether all of `part` is literal.
fn push_literal(part: &Hir, into: &mut Vec<u8>) -> bool {
    match part.kind() {
        HirKind::Empty | HirKind::Look(_) => true,
        HirKind::Literal(literal) => {
            into.extend_from_slice(&literal.0);
            true
        }
        // `(?i)` turns each letter into a class.
        HirKind::Class(Class::Bytes(class)) => {
            let mut bytes = class.iter().flat_map(|range| range.start()..=range.end());
            let first = bytes.next();
            let letter = first.filter(|first| bytes.all(|byte| byte.eq_ignore_ascii_case(first)));
            into.extend(letter);
            letter.is_some()
        }
        HirKind::Capture(group) => push_literal(&group.sub, into),
        HirKind::Concat(parts) => parts.iter().all(|part| push_literal(part, into)),
        _ => false,
    }
}

//! Reads `TO`: a name with a port's number or name, or a URL.

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::names::{check_dns_label, check_dns_subdomain};
use clustermesh_explain::{Fault, Name, Target};
use clustermesh_node_core::diagnosis::Get;
use hyper::Uri;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// A DNS name stays as it is written, because the pod's resolver decides what it means.
    pub target: Target,
    pub port_name: Option<String>,
    pub request: Option<Request>,
}

/// The first thing that the application sends to a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Http(Get),
    /// With this server name.
    Tls(String),
}

pub fn parse(text: &str) -> Result<Destination> {
    if text.contains("://") {
        return url(text);
    }
    let (target, port_name) = match (target(text), text.rsplit_once(':')) {
        (Err(fault), Some((host, port))) if is_port_name(port) => {
            let target = target(host).ok().filter(|target| target.port.is_none());
            (target.ok_or(fault)?, Some(port.to_owned()))
        }
        (target, _) => (target?, None),
    };
    Ok(Destination {
        target,
        port_name,
        request: None,
    })
}

fn is_port_name(text: &str) -> bool {
    check_dns_label(text).is_ok() && text.bytes().any(|byte| byte.is_ascii_lowercase())
}

fn url(text: &str) -> Result<Destination> {
    let url: Uri = text.parse().context("cannot read the URL")?;
    let authority = url.authority().context("the URL has no host")?;
    ensure!(
        !authority.as_str().contains('@'),
        "remove the user and password from the URL; this command sends none"
    );
    let mut target = target(authority.as_str())?;
    let (port, request) = match url.scheme_str() {
        Some("http") => {
            let query = url.query().map(|query| format!("?{query}"));
            let get = Get {
                host: authority.to_string(),
                target: format!("{}{}", url.path(), query.unwrap_or_default()),
            };
            (Some(80), Some(Request::Http(get)))
        }
        Some("https") => (Some(443), Some(Request::Tls(target.name.to_string()))),
        _ => (None, None),
    };
    target.port = target.port.or(port);
    Ok(Destination {
        target,
        port_name: None,
        request,
    })
}

fn target(text: &str) -> Result<Target, Fault> {
    let in_brackets = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let parsed = in_brackets.unwrap_or(text).parse::<Target>();
    if text.contains('/')
        || parsed
            .as_ref()
            .is_ok_and(|target| matches!(target.name, Name::Address(_)))
    {
        return parsed;
    }
    let malformed = || Fault::Malformed(text.to_owned());
    let (host, port) = match text
        .split_once(':')
        .map(|(host, port)| (host, port.parse::<u16>()))
    {
        Some((host, Ok(port @ 1..))) => (host, Some(port)),
        Some(_) => return Err(malformed()),
        None => (text, None),
    };
    let host = host.to_ascii_lowercase();
    check_dns_subdomain(host.trim_suffix('.')).map_err(|_| malformed())?;
    Ok(Target {
        name: Name::Short(host),
        port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_read_as_the_application_writes_it() {
        for (text, name, port, port_name) in [
            (
                "db.shop.svc.clusterset.local:80",
                "db.shop.svc.clusterset.local",
                Some(80),
                None,
            ),
            (
                "db-0.db.shop.svc.cluster.local.",
                "db-0.db.shop.svc.cluster.local.",
                None,
                None,
            ),
            ("shop/db:pg", "shop/db", None, Some("pg")),
            ("db:http-2", "db", None, Some("http-2")),
            ("2001:db8::db", "2001:db8::db", None, None),
            ("[2001:db8::1]:db", "2001:db8::1", None, Some("db")),
            ("http://[2001:db8::1]/", "2001:db8::1", Some(80), None),
            ("http://cart.shop:8080/x", "cart.shop", Some(8080), None),
            ("https://Cart", "cart", Some(443), None),
            ("postgres://db:5432/orders", "db", Some(5432), None),
        ] {
            let found = parse(text).expect(text);
            assert_eq!(found.target.name.to_string(), name);
            assert_eq!(
                (found.target.port, found.port_name.as_deref()),
                (port, port_name),
                "{text}"
            );
        }
        for (rest, target) in [("", "/"), ("?a=b", "/?a=b"), ("/x?y#z", "/x?y")] {
            let get = Get {
                host: "cart:81".to_owned(),
                target: target.to_owned(),
            };
            assert_eq!(
                parse(&format!("http://cart:81{rest}")).unwrap().request,
                Some(Request::Http(get))
            );
        }
        for text in [
            "",
            "db:0",
            "db:70000",
            "db:80:pg",
            "a b",
            "http://",
            "http://db:70000/",
            "http://a:b@db/",
            "http://db/a b",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}

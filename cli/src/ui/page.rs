//! The HTTP server for the browser: the page's files, and answers as JSON.

use std::rc::Rc;
use std::time::Duration;

use clustermesh_process::Listener;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::question::Question;

/// Connections served at one time; more wait in the kernel's backlog. A browser has up to six.
const CONNECTIONS_MAX: usize = 32;
/// Time limit for a browser to send a request, also for the next one on an open connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer than what `status` waits for without a quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(25);

/// The page loads nothing from elsewhere, and text never becomes markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
/// Sent with every answer, beside the policy.
const HEADERS: [(&str, &str); 5] = [
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Answers questions; tests have an implementation of their own.
pub trait Source {
    /// The answer, or why there is none.
    fn ask(&self, question: Question) -> impl Future<Output = Result<Value, String>>;
}

/// Serves the page for ever, below the secret path `root`.
pub async fn serve<S: Source + 'static>(listener: TcpListener, root: Rc<str>, source: Rc<S>) {
    let listener = Listener::queueing("the page's port", listener, CONNECTIONS_MAX);
    loop {
        let (stream, _, slot) = listener.accept().await;
        let (root, source) = (Rc::clone(&root), Rc::clone(&source));
        spawn_local(async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let (root, source) = (Rc::clone(&root), Rc::clone(&source));
                async move {
                    let (method, uri) = (request.method(), request.uri());
                    Ok::<_, !>(answer(&*source, &root, method, uri, request.headers()).await)
                }
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            // A browser that has gone away misses nothing.
            let _ = connection.await;
            drop(slot);
        });
    }
}

async fn answer<S: Source>(
    source: &S,
    root: &str,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Response<Full<Bytes>> {
    if let Err(reason) = check_sender(headers) {
        return response(StatusCode::FORBIDDEN, TEXT, format!("{reason}\n"));
    }
    if method != Method::GET && method != Method::HEAD {
        let reason = "this page changes nothing: only GET\n";
        return response(StatusCode::METHOD_NOT_ALLOWED, TEXT, reason);
    }
    let Some(path) = uri.path().strip_prefix(root) else {
        let reason = "open the whole address that `clustermesh ui` has printed\n";
        return response(StatusCode::FORBIDDEN, TEXT, reason);
    };
    if let Some((kind, content)) = file(path) {
        return response(StatusCode::OK, kind, content);
    }
    let question = match Question::parse(path, uri.query().unwrap_or_default()) {
        Ok(Some(question)) => question,
        Ok(None) => return response(StatusCode::NOT_FOUND, TEXT, "not found\n"),
        Err(reason) => return failure(StatusCode::BAD_REQUEST, &reason),
    };
    match timeout(ANSWER_TIMEOUT, source.ask(question)).await {
        Ok(Ok(answer)) => response(StatusCode::OK, JSON, answer.to_string()),
        Ok(Err(reason)) => failure(StatusCode::BAD_GATEWAY, &reason),
        Err(_) => {
            let reason = format!("no answer within {} s", ANSWER_TIMEOUT.as_secs());
            failure(StatusCode::GATEWAY_TIMEOUT, &reason)
        }
    }
}

fn file(path: &str) -> Option<(&'static str, &'static str)> {
    match path {
        "/" => Some(("text/html; charset=utf-8", include_str!("page/index.html"))),
        "/overview.css" => Some((STYLE, include_str!("page/overview.css"))),
        "/page.css" => Some((STYLE, include_str!("page/page.css"))),
        "/page.js" => Some((SCRIPT, include_str!("page/page.js"))),
        "/map.js" => Some((SCRIPT, include_str!("page/map.js"))),
        "/dom.js" => Some((SCRIPT, include_str!("page/dom.js"))),
        "/overview.js" => Some((SCRIPT, include_str!("page/overview.js"))),
        "/picture.js" => Some((SCRIPT, include_str!("page/picture.js"))),
        "/problems.js" => Some((SCRIPT, include_str!("page/problems.js"))),
        "/icon.svg" => Some(("image/svg+xml", include_str!("page/icon.svg"))),
        _ => None,
    }
}

fn failure(status: StatusCode, reason: &str) -> Response<Full<Bytes>> {
    response(status, JSON, json!({ "error": reason }).to_string())
}

fn response(
    status: StatusCode,
    kind: &'static str,
    content: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(content.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    let policy = HeaderValue::from_static(POLICY);
    headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Refuses requests that other websites make a browser send. They come from within their pages, or under a host name
/// of theirs that leads to this machine.
fn check_sender(headers: &HeaderMap) -> Result<(), &'static str> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = match (hosts.next(), hosts.next()) {
        (Some(host), None) => host.to_str().unwrap_or_default(),
        _ => "",
    };
    if !is_loopback(host) {
        return Err("open this page as localhost or by a loopback address");
    }
    // `none`: somebody has typed the address.
    let site = headers.get("sec-fetch-site");
    let is_own_site = site.is_none_or(|site| site == "same-origin" || site == "none");
    let origin = headers.get(header::ORIGIN);
    let is_own_origin = origin.is_none_or(|origin| {
        let origin = origin.to_str().unwrap_or_default();
        origin.strip_prefix("http://") == Some(host)
    });
    if is_own_site && is_own_origin {
        Ok(())
    } else {
        Err(
            "refused, because another web page sent this request; type this page's address into the browser",
        )
    }
}

/// `HOST` or `HOST:PORT`; the port is another one behind `ssh -L`.
fn is_loopback(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name
        .strip_prefix('[')
        .and_then(|name| name.strip_suffix(']'))
        .unwrap_or(name);
    let address = address.parse::<std::net::IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::task::LocalSet;

    use super::*;

    /// Knows one service, and fails for flows.
    struct Shop;

    impl Source for Shop {
        async fn ask(&self, question: Question) -> Result<Value, String> {
            match question {
                Question::Mesh => Ok(json!({ "problems": [] })),
                Question::Service { name, .. } => Ok(json!({ "name": name })),
                Question::Pairs(_)
                | Question::Flows(_)
                | Question::Processes(_)
                | Question::History(_) => Err("no <b>agent</b> answers".to_owned()),
            }
        }
    }

    /// Sends a request as it stands to a page of its own, and returns the whole answer.
    async fn exchange(head: &str) -> String {
        exchange_below("", head).await
    }

    async fn exchange_below(root: &str, head: &str) -> String {
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let listener = TcpListener::bind(any).await.unwrap();
        let address = listener.local_addr().unwrap();
        let asking = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!("{head}\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let page = LocalSet::new();
        page.spawn_local(serve(listener, root.into(), Rc::new(Shop)));
        page.run_until(asking).await
    }

    async fn get(path: &str) -> String {
        exchange(&format!("GET {path} HTTP/1.1\r\nHost: localhost:9968")).await
    }

    #[tokio::test]
    async fn the_page_and_its_answers_come_with_the_policy() {
        for (path, status, part) in [
            ("/", "200", "<!doctype html>"),
            ("/page.js", "200", "import"),
            ("/dom.js", "200", "textContent"),
            ("/overview.css", "200", "#picture"),
            ("/map.js", "200", "export"),
            ("/page.css", "200", "color-scheme"),
            ("/icon.svg", "200", "<svg"),
            ("/api/mesh", "200", r#"{"problems":[]}"#),
            ("/api/service?name=shop%2Fcart", "200", r#"{"name":"cart"}"#),
            ("/api/service?name=..%2F..", "400", r#"{"error":"#),
            (
                "/api/flows",
                "502",
                r#"{"error":"no <b>agent</b> answers"}"#,
            ),
            ("/api/flows?port=x", "400", r#"{"error":"port"#),
            ("/etc/passwd", "404", "not found"),
        ] {
            let answer = get(path).await;
            let is_right = answer.starts_with(&format!("HTTP/1.1 {status} "));
            assert!(is_right && answer.contains(part), "{path}: {answer}");
            assert!(answer.contains("content-security-policy: default-src 'none';"));
            assert!(answer.contains("x-content-type-options: nosniff"));
        }
    }

    #[test]
    fn every_imported_script_is_served() {
        let mut paths = vec!["/page.js"];
        while let Some(path) = paths.pop() {
            let (_, script) = file(path).expect(path);
            let imports = script
                .lines()
                .filter_map(|line| line.split_once(" from '."));
            paths.extend(imports.map(|(_, path)| path.trim_end_matches("';")));
        }
    }

    #[tokio::test]
    async fn pages_of_others_get_nothing() {
        for (lines, is_good) in [
            ("Host: 127.0.0.1:9968", true),
            ("Host: [::1]:9968\r\nSec-Fetch-Site: none", true),
            ("Host: [::1]", true),
            ("Host: localhost:8080\r\nSec-Fetch-Site: same-origin", true),
            ("Host: localhost:1\r\nOrigin: http://localhost:1", true),
            ("Host: localhost:1\r\nOrigin: http://localhost:2", false),
            ("Host: localhost:1\r\nOrigin: null", false),
            ("Host: localhost\r\nSec-Fetch-Site: same-site", false),
            ("Host: localhost\r\nSec-Fetch-Site: cross-site", false),
            ("Host: shop.example:9968", false),
            ("Host: 127.0.0.1.shop.example", false),
            ("Host: 192.0.2.1:9968", false),
            ("Host: localhost\r\nHost: shop.example", false),
            ("Accept: */*", false),
        ] {
            for path in ["/", "/api/mesh"] {
                let answer = exchange(&format!("GET {path} HTTP/1.1\r\n{lines}")).await;
                let status = if is_good { "200" } else { "403" };
                let is_right = answer.starts_with(&format!("HTTP/1.1 {status} "));
                assert!(is_right, "{path}, {lines}: {answer}");
            }
        }
    }

    #[tokio::test]
    async fn other_users_of_the_machine_get_nothing() {
        for (path, status) in [
            ("/secret/", 200),
            ("/secret/api/mesh", 200),
            ("/", 403),
            ("/api/mesh", 403),
            ("/secre/api/mesh", 403),
        ] {
            let head = format!("GET {path} HTTP/1.1\r\nHost: localhost");
            let answer = exchange_below("/secret", &head).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status} ")),
                "{answer}"
            );
        }
    }

    #[tokio::test]
    async fn nothing_can_be_sent() {
        let head = "POST /api/mesh HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0";
        let answer = exchange(head).await;
        assert!(answer.starts_with("HTTP/1.1 405 "), "{answer}");
    }
}

//! Plain HTTP/1.1 for the few pages that every server has: small enough to see on which packet a path fails.

use std::io;

use clustermesh_process::clock;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Longest head of an answer.
const HEAD_BYTES_MAX: usize = 64 * 1024;
const HEADERS_MAX: usize = 256;
const PIECE_BYTES: usize = 16 * 1024;

/// A request.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    pub host: &'a str,
    pub path: &'a str,
    /// Makes the request longer by this much.
    pub padding_bytes: usize,
    /// More of the body is not read.
    pub body_bytes_max: usize,
}

/// An answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    pub status: u16,
    /// The server's clock, seconds since 1970.
    pub unix_s: Option<i64>,
    pub body: Vec<u8>,
    /// All of it was read, so the connection can be used again.
    pub is_whole: bool,
}

pub async fn get<S>(stream: &mut S, wanted: &Wanted<'_>) -> io::Result<Page>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let Wanted { host, path, .. } = wanted;
    let padding = "0".repeat(wanted.padding_bytes);
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: clustermesh/{}\r\nX-Padding: {padding}\r\n\r\n",
        env!("CARGO_PKG_VERSION")
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut read = Vec::new();
    let body_at = loop {
        if let Some(end) = find(&read, b"\r\n\r\n") {
            break end + 4;
        }
        if read.len() > HEAD_BYTES_MAX {
            return Err(not_http("the head of its answer does not end"));
        }
        more(stream, &mut read).await?;
    };
    let head = Head::parse(&read).ok_or_else(|| not_http("its answer is not HTTP"))?;
    let mut body = read.split_off(body_at.min(read.len()));
    let length = head.length.unwrap_or(0);
    while body.len() < length.min(wanted.body_bytes_max) {
        more(stream, &mut body).await?;
    }
    body.truncate(wanted.body_bytes_max);
    let is_whole = head.length == Some(body.len());
    Ok(Page {
        status: head.status,
        unix_s: head.unix_s,
        body,
        is_whole,
    })
}

fn not_http(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

async fn more<S: AsyncRead + Unpin>(stream: &mut S, read: &mut Vec<u8>) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    let count = stream.read(&mut piece).await?;
    if count == 0 {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "connection closed",
        ));
    }
    read.extend_from_slice(piece.get(..count).unwrap_or_default());
    Ok(())
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes
        .windows(wanted.len())
        .position(|window| window == wanted)
}

#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: u16,
    length: Option<usize>,
    unix_s: Option<i64>,
}

impl Head {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        httparse::ParserConfig::default()
            .ignore_invalid_headers_in_responses(true)
            .parse_response(&mut response, bytes)
            .ok()?;
        let value = |name: &str| {
            let mut all = response.headers.iter();
            let header = all.rfind(|of| of.name.eq_ignore_ascii_case(name))?;
            str::from_utf8(header.value).ok()
        };
        Some(Self {
            status: response.code?,
            length: value("content-length").and_then(|text| text.parse().ok()),
            unix_s: value("date").and_then(unix_seconds),
        })
    }
}

/// Of a date such as `Tue, 22 Dec 2026 00:54:12 GMT`.
fn unix_seconds(date: &str) -> Option<i64> {
    httpdate::parse_http_date(date)
        .ok()
        .map(clock::unix_seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_of_servers_are_read() {
        for (text, expected) in [
            ("Thu, 01 Jan 1970 00:00:00 GMT", Some(0)),
            ("Tue, 29 Feb 2000 12:00:01 GMT", Some(951_825_601)),
            ("Wed, 01 Mar 2000 00:00:00 GMT", Some(951_868_800)),
            ("Tue, 22 Dec 2026 00:54:12 GMT", Some(1_797_900_852)),
            ("Tue, 22 Dec 2026 00:54:12 CET", None),
            ("Tue, 22 Dec 2026 00:54 GMT", None),
            ("Tue, 99 Dec 2026 00:54:12 GMT", None),
            ("", None),
        ] {
            assert_eq!(unix_seconds(text), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn two_pages_come_over_one_connection_and_long_ones_are_cut() {
        let (mut near, mut far) = tokio::io::duplex(1 << 20);
        let answer = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\nDATE: Thu, 01 Jan 1970 00:00:09 GMT\r\n\r\nbody";
        far.write_all(answer.as_bytes()).await.unwrap();
        let mut wanted = Wanted {
            host: "s1",
            path: "/version",
            padding_bytes: 0,
            body_bytes_max: 100,
        };
        let page = get(&mut near, &wanted).await.unwrap();
        assert_eq!((page.status, page.unix_s), (200, Some(9)));
        assert!(page.is_whole && page.body == b"body");
        wanted.body_bytes_max = 2;
        far.write_all(answer.as_bytes()).await.unwrap();
        let page = get(&mut near, &wanted).await.unwrap();
        assert!(!page.is_whole && page.body == b"bo");
    }

    #[tokio::test]
    async fn what_is_no_http_and_what_ends_is_an_error() {
        let wanted = Wanted {
            host: "s1",
            path: "/",
            padding_bytes: 10,
            body_bytes_max: 100,
        };
        for (answer, expected) in [
            ("SSH-2.0-x\r\n\r\n", "not HTTP"),
            ("HTTP/1.1 200 OK\r\n", "closed"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nbody", "closed"),
        ] {
            let (mut near, mut far) = tokio::io::duplex(1 << 20);
            far.write_all(answer.as_bytes()).await.unwrap();
            far.shutdown().await.unwrap();
            let error = get(&mut near, &wanted).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

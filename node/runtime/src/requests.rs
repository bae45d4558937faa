//! Sends the requests of `GetUrl` and `DnsLookup`. A pod decides how often it matches, so they have a rate limit.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use clustermesh_api::manifest::tracing::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

const RUNNING_MAX: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Requests {
    running: JoinSet<(Request, bool)>,
    /// A request stays here until the tick after its end. So a silent server takes only one place.
    started: HashSet<Request>,
    failed: u64,
}

impl Requests {
    pub fn start(&mut self, request: Request) {
        if self.started.contains(&request) {
            return;
        }
        if self.running.len() >= RUNNING_MAX {
            self.failed += 1;
            return;
        }
        self.started.insert(request.clone());
        self.running
            .spawn(async move { (request.clone(), send(request).await.is_ok()) });
    }

    /// Returns the number of failed and dropped requests so far.
    pub fn tick(&mut self) -> u64 {
        while let Some(Ok((request, is_sent))) = self.running.try_join_next() {
            self.started.remove(&request);
            self.failed += u64::from(!is_sent);
        }
        self.failed
    }
}

async fn send(request: Request) -> io::Result<()> {
    match request {
        // The resolver has its own timeouts. One of ours would leave its thread running.
        Request::Lookup(name) => lookup_host((name, 0u16)).await.map(drop),
        Request::Get { host, port, path } => timeout(TIMEOUT, get(&host, port, &path)).await?,
    }
}

async fn get(host: &str, port: u16, path: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect((host, port)).await?;
    let authority = if port == 80 {
        host.to_owned()
    } else {
        format!("{host}:{port}")
    };
    let head = format!("GET {path} HTTP/1.1\r\nHost: {authority}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    stream.read_u8().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn matches_send_no_request_that_is_under_way() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::Get {
            host: "127.0.0.1".to_owned(),
            port: server.local_addr().unwrap().port(),
            path: "/a?b".to_owned(),
        };
        let mut requests = Requests::default();
        for _ in 0..100 {
            requests.start(request.clone());
            requests.tick();
        }
        assert_eq!(requests.running.len(), 1);
        let mut line = [0; 17];
        server
            .accept()
            .await
            .unwrap()
            .0
            .read_exact(&mut line)
            .await
            .unwrap();
        assert_eq!(&line, b"GET /a?b HTTP/1.1");
    }
}

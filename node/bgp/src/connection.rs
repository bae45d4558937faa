//! Runs one session over TCP.

use std::io;
use std::time::Duration;

use clustermesh_api::bgp::{Neighbor, SessionReport, SessionReports};
use clustermesh_bgp_core::{Session, State};
use clustermesh_process::Stopwatch;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

const READ_BYTES_MAX: usize = 16 << 10;
/// Time limit for sending a NOTIFICATION and for the router's FIN.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

struct Driver {
    name: String,
    session: Session,
    neighbor: watch::Receiver<Neighbor>,
    reports: watch::Sender<SessionReports>,
    reported: SessionReport,
    is_deleted: bool,
    clock: Stopwatch,
}

/// Keeps the session up until the sender of `neighbor` is dropped.
pub async fn run(
    name: String,
    mut neighbor: watch::Receiver<Neighbor>,
    reports: watch::Sender<SessionReports>,
) {
    let session = Session::new(neighbor.borrow_and_update().clone());
    let mut driver = Driver {
        name,
        session,
        neighbor,
        reports,
        reported: SessionReport::default(),
        is_deleted: false,
        clock: Stopwatch::start(),
    };
    while !driver.is_deleted {
        if driver.session.state() == State::Idle {
            driver.step(None).await;
        } else if let Err(error) = driver.connect().await {
            let cause = format!(
                "the connection to {} has failed: {error}",
                driver.session.settings().address
            );
            driver.session.disconnected(cause, driver.clock.now_ms());
        }
    }
    info!(neighbor = driver.name, "the BGP neighbor is deleted");
}

impl Driver {
    /// Reports the state, then waits for a timer, for other orders of the agent, or until `wake_ms`. It is cancel-safe.
    async fn step(&mut self, wake_ms: Option<u64>) {
        self.report();
        let until_ms = self.session.deadline_ms().into_iter().chain(wake_ms).min();
        let pause = Duration::from_millis(
            until_ms
                .unwrap_or(u64::MAX)
                .saturating_sub(self.clock.now_ms()),
        );
        tokio::select! {
            () = sleep(pause) => self.session.tick(self.clock.now_ms()),
            changed = self.neighbor.changed() => {
                self.is_deleted = changed.is_err();
                if self.is_deleted {
                    self.session.delete(self.clock.now_ms());
                } else {
                    self.session.configure(self.neighbor.borrow_and_update().clone(), self.clock.now_ms());
                }
            }
        }
    }

    fn report(&mut self) {
        let report = self.session.report();
        if report == self.reported {
            return;
        }
        let (neighbor, problem) = (&self.name, &report.problem);
        match self.session.state() {
            State::Established if report.state != self.reported.state => {
                info!(neighbor, "the BGP session is established")
            }
            State::Idle if *problem != self.reported.problem => {
                warn!(neighbor, problem, "the BGP session is down; retrying")
            }
            _ => {}
        }
        self.reports
            .send_modify(|all| drop(all.insert(neighbor.clone(), report.clone())));
        self.reported = report;
    }

    /// Runs one TCP connection, until the session is idle or the connection fails.
    async fn connect(&mut self) -> io::Result<()> {
        let mut connecting = std::pin::pin!(TcpStream::connect(self.session.settings().address));
        let mut stream = loop {
            tokio::select! {
                stream = &mut connecting => break stream?,
                () = self.step(None) => if self.session.state() == State::Idle {
                    return Ok(());
                },
            }
        };
        stream.set_nodelay(true)?;
        // Otherwise a router that sends but does not read would keep stale routes for a quarter of an hour (RFC 9687).
        let hold_time = Duration::from_secs(self.session.settings().hold_seconds.into());
        SockRef::from(&stream).set_tcp_user_timeout(Some(hold_time))?;
        self.session
            .connected(stream.local_addr()?.ip(), self.clock.now_ms());
        let (mut reader, mut writer) = stream.split();
        let (mut input, mut output) = (vec![0; READ_BYTES_MAX], Vec::new());
        while self.session.state() != State::Idle {
            if output.is_empty() {
                output = self.session.transmit(self.clock.now_ms());
            }
            let keepalive_ms = self.session.keepalive_ms().filter(|_| output.is_empty());
            tokio::select! {
                read = reader.read(&mut input) => match read? {
                    0 => return Err(io::Error::other("the router has closed it")),
                    count => self.session.received(&input[..count], self.clock.now_ms()),
                },
                written = writer.write(&output), if !output.is_empty() => drop(output.drain(..written?)),
                () = self.step(keepalive_ms) => {}
            }
        }
        output.extend(self.session.transmit(self.clock.now_ms()));
        let close = async {
            writer.write_all(&output).await?;
            writer.shutdown().await?;
            // Closing with unread bytes would reset the connection, and the router could lose the NOTIFICATION.
            tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
        };
        // The session has its reason already.
        let _ = timeout(CLOSE_WITHIN, close).await;
        Ok(())
    }
}

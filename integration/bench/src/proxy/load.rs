//! Load by wrk and h2load, from a side's client pod.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::until_after;
use nix::sys::signal::Signal;
use tokio::process::Command;

use super::scene::{H2C_PORT, HTTP1_PORT, Processor, Side, TLS_PORT};
use crate::paired::Sample;

/// The least that wrk accepts.
pub(super) const ROUND_SECONDS: u64 = 1;
/// Traefik needs long for 5,000 routes.
const READY_SECONDS_MAX: u64 = 120;
/// A load in the background ends by itself after this time.
const BACKGROUND_SECONDS_MAX: u64 = 3_600;
/// It begins so long before the changes, and ends so long after them.
const BACKGROUND_MARGIN: Duration = Duration::from_secs(1);
/// Each connection needs several requests in a turn. Otherwise the cold caches at its start would weigh too much.
const TURN: Duration = Duration::from_millis(30);
/// The last requests of a turn have arrived when the backend gets none for so long.
const DRAINED_AFTER: Duration = Duration::from_millis(1);

/// A script for wrk. Its arguments are the number of hosts that it asks for in turn, and perhaps the header `Connection`.
pub(super) const SCRIPT: &str = r#"
local requests, turn = {}, 0
function init(arguments)
  for number = 1, tonumber(arguments[1]) do
    requests[number] = wrk.format(nil, nil, {Host = "site-" .. number .. ".example", Connection = arguments[2]})
  end
end
function request()
  turn = turn % #requests + 1
  return requests[turn]
end
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    H2c,
    /// HTTP/1.1 in TLS.
    Tls,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Http1, Self::H2c, Self::Tls];
}

#[derive(Clone, Debug)]
pub(super) struct Load {
    pub protocol: Protocol,
    address: String,
    port: u16,
    path: &'static str,
    hosts: usize,
    connections: u16,
    closes: bool,
}

#[derive(Debug, PartialEq)]
pub(super) struct Counts {
    /// With any status.
    pub answered: f64,
    /// Responses with an error's status, broken connections and timeouts.
    pub failed: f64,
}

/// A load that runs until it is finished.
pub(super) struct Background(Process);

impl Load {
    /// Requests that the policy and the routes allow, to the protocol's port.
    pub(super) fn orders(protocol: Protocol, address: &str) -> Self {
        let (port, connections) = match protocol {
            Protocol::Http1 => (HTTP1_PORT, 64),
            Protocol::H2c => (H2C_PORT, 8),
            Protocol::Tls => (TLS_PORT, 16),
        };
        Self {
            protocol,
            address: address.to_owned(),
            port,
            path: "/orders/7",
            hosts: 1,
            connections,
            closes: false,
        }
    }

    pub(super) fn port(self, port: u16) -> Self {
        Self { port, ..self }
    }

    pub(super) fn path(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    pub(super) fn hosts(self, hosts: usize) -> Self {
        Self { hosts, ..self }
    }

    /// Each request gets a new connection.
    pub(super) fn closing(self, closes: bool) -> Self {
        Self { closes, ..self }
    }

    fn command(&self, side: &Side, seconds: u64) -> Command {
        let (program, scheme) = match self.protocol {
            Protocol::Http1 => ("wrk", "http"),
            Protocol::H2c => ("h2load", "http"),
            Protocol::Tls => ("wrk", "https"),
        };
        let url = format!("{scheme}://{}:{}{}", self.address, self.port, self.path);
        let mut command = Processor::Load.pin(side.client.command(Path::new("taskset")));
        command.args([program, "-t1", &format!("-c{}", self.connections)]);
        command.arg(format!("--duration={seconds}"));
        if self.protocol == Protocol::H2c {
            command.args(["-m8", "-H", ":authority: site-1.example", &url]);
        } else {
            command.args(["--timeout=10", "--script"]).arg(&side.script);
            command.args([url, self.hosts.to_string()]);
            command.args(self.closes.then_some("close"));
        }
        command
    }

    pub(super) async fn run(&self, side: &Side, seconds: u64) -> Result<Counts> {
        let output = run(&mut self.command(side, seconds)).await?;
        Counts::read(&String::from_utf8_lossy(&output.stdout))
    }

    /// Waits until a second of this load passes without a failure.
    pub(super) async fn warm_up(&self, side: &Side) -> Result<()> {
        let what = format!("{self:?} is served");
        until_after(READY_SECONDS_MAX, &what, || async {
            let counts = self.run(side, 1).await?;
            ensure!(counts.failed == 0.0, "{counts:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Starts wrk with few connections, which leaves processor time for the changes.
    pub(super) async fn start(mut self, side: &Side) -> Result<Background> {
        self.connections = 4;
        self.warm_up(side).await?;
        let load = self.begin(side)?;
        tokio::time::sleep(BACKGROUND_MARGIN).await;
        Ok(load)
    }

    pub(super) fn begin(&self, side: &Side) -> Result<Background> {
        let name = format!("{}-{}.log", self.address, self.port);
        let log = side.script.with_file_name(name);
        std::fs::write(&log, "")?;
        let mut command = self.command(side, BACKGROUND_SECONDS_MAX);
        Process::start("the load", &mut command, &log).map(Background)
    }
}

impl Background {
    /// Lets the load run for one turn, and stops its process. The work is the requests that have reached the backend.
    pub(super) async fn turn(&self, side: &Side) -> Result<Sample> {
        let (mut last, begun) = (side.served()?, Instant::now());
        self.0.signal(Signal::SIGCONT)?;
        tokio::time::sleep(TURN).await;
        self.0.signal(Signal::SIGSTOP)?;
        let mut sample = Sample {
            seconds: begun.elapsed().as_secs_f64(),
            ..Sample::default()
        };
        loop {
            tokio::time::sleep(DRAINED_AFTER).await;
            let served = side.served()?;
            if served == last + 1 {
                return Ok(sample);
            }
            sample.work += f64::from(served - last - 1);
            last = served;
        }
    }

    /// Ends wrk, and returns its report.
    pub(super) async fn finish(mut self) -> Result<Counts> {
        self.0.signal(Signal::SIGCONT)?;
        tokio::time::sleep(BACKGROUND_MARGIN).await;
        let log = self.0.log().to_owned();
        let has_ended = self.0.has_ended()?;
        ensure!(!has_ended, "wrk has ended early: {}", self.0.log_tail());
        self.0.stop(Signal::SIGINT).await?;
        let report = std::fs::read_to_string(log)?;
        let counts = Counts::read(&report)?;
        if counts.failed > 0.0 {
            eprint!("{report}");
        }
        Ok(counts)
    }
}

impl Counts {
    /// Reads the report of either program.
    pub(super) fn read(report: &str) -> Result<Self> {
        let numbers = |mark: &str| {
            let line = report.lines().find(|line| line.contains(mark));
            let words = line.unwrap_or_default().split([' ', ',']);
            Vec::from_iter(words.filter_map(|word| word.parse::<f64>().ok()))
        };
        let (answered, failed) = match numbers(" succeeded, ")[..] {
            [_, _, done, _, failed, ..] => (Some(done), failed),
            _ => {
                let errors = [numbers("Socket errors:"), numbers("Non-2xx or 3xx")];
                let failed = errors.iter().flatten().fold(0.0, |sum, count| sum + count);
                (numbers(" requests in ").pop(), failed)
            }
        };
        let answered = answered.filter(|count| *count > 0.0);
        let answered = answered.with_context(|| format!("no response: {report}"))?;
        Ok(Self { answered, failed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reports_of_both_programs_have_every_kind_of_failure() {
        let wrk = "  900 requests in 3.00s, 1.2MB read
  Socket errors: connect 1, read 2, write 0, timeout 4
  Non-2xx or 3xx responses: 8
Requests/sec:    300.00";
        let h2load = "finished in 3.00s, 300.00 req/s, 1.2MB/s
requests: 900 total, 964 started, 900 done, 885 succeeded, 15 failed, 3 errored, 0 timeout";
        let counts = Counts {
            answered: 900.0,
            failed: 15.0,
        };
        assert_eq!(Counts::read(wrk).unwrap(), counts);
        assert_eq!(Counts::read(h2load).unwrap(), counts);
        assert!(Counts::read(&wrk.replace("900", "0")).is_err());
    }
}

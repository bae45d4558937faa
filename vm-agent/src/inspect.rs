//! `log-level` and `config`. A VM has no other program of ours, and by default no port at which operators could ask.

use std::io::{ErrorKind, Write as _};

use anyhow::{Context as _, Result, ensure};
use clustermesh_node::base::config::Config;
use clustermesh_process::inspect::{self, Request};

#[derive(Debug, clap::Args)]
pub struct LogLevelArgs {
    /// LEVEL or MODULE=LEVEL, with commas between several; it is added to the configured filter. "" returns to that one
    filter: String,
    /// The configured filter returns after this time: a number with s, m or h, at most 24h
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = parse_seconds)]
    seconds: u32,
}

fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    let parse = |(unit, seconds): (char, u32)| {
        text.strip_suffix(unit)?
            .parse::<u32>()
            .ok()?
            .checked_mul(seconds)
    };
    [('s', 1), ('m', 60), ('h', 3_600)]
        .into_iter()
        .find_map(parse)
        .ok_or("write a number with s, m or h")
}

/// Changes the filter of each daemon, or prints its configuration.
pub async fn run(config: &Config, change: Option<LogLevelArgs>) -> Result<()> {
    let request = change.map_or_else(Request::default, |of| Request {
        log_filter: Some(of.filter),
        seconds: of.seconds,
    });
    let mut is_answered = false;
    for socket in config.inspection_sockets() {
        let report = match inspect::ask(&socket, &request).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => continue,
            report => report.with_context(|| socket.display().to_string())?,
        };
        let text = match request.log_filter {
            Some(_) => format!("{}: {}", report.process, report.log_filter),
            None => serde_json::to_string_pretty(&report)?,
        };
        writeln!(std::io::stdout(), "{text}")?;
        is_answered = true;
    }
    ensure!(
        is_answered,
        "no daemon answers; check that the agent runs, and that you are root"
    );
    Ok(())
}

//! `vm pending`, `vm approve` and `vm deny`: machines that ask to join.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clap::Args;
use clustermesh_api::manifest::DEFAULT_NAMESPACE;
use clustermesh_rpc::v1::{
    ApproveMachineRequest, DenyMachineRequest, JoinRequest, ListRequestsResponse, join_request,
};
use serde_json::{Value, json};

use super::{PROGRAM, expiry_seconds, fetching, left, parse_label, parse_life, text};
use crate::global::Output;
use crate::output::{self, Table};

/// Letters of a key's hash that tables show. `--machine-key` needs as many.
const KEY_LETTERS: usize = 16;

#[derive(Debug, Args)]
pub struct ApproveArgs {
    /// Name under which the machine asks
    pub name: String,
    /// Key of the machine, as it has printed it [default: the only one that asks under this name]
    #[arg(long, value_name = "SHA256")]
    pub machine_key: Option<String>,
    /// Labels of the machine, KEY=VALUE; they decide identity and services
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Namespace of the machine
    #[arg(short, long, value_name = "NAME", default_value = DEFAULT_NAMESPACE)]
    pub namespace: String,
    /// Time within which it must join: a number with s, m, h or d
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_life)]
    pub expires: Duration,
    /// Revoke it once it has been gone for so long: a number with s, m, h or d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    pub forget_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct DenyArgs {
    /// Name under which the machine asks
    pub name: String,
    /// Key of the machine [default: all that ask under this name]
    #[arg(long, value_name = "SHA256")]
    pub machine_key: Option<String>,
}

/// The server compares lower-case letters.
fn key(given: Option<&String>) -> String {
    given.map_or_else(String::new, |key| key.trim().to_lowercase())
}

/// The beginning of a key's hash.
pub fn short(key_sha256: &str) -> String {
    key_sha256.chars().take(KEY_LETTERS).collect()
}

fn seconds(life: Duration) -> Result<u32> {
    u32::try_from(life.as_secs())
        .ok()
        .filter(|seconds| *seconds > 0)
        .context("--forget-after: give one second at least")
}

pub fn request(args: &ApproveArgs) -> Result<ApproveMachineRequest> {
    let forget_after = args.forget_after;
    Ok(ApproveMachineRequest {
        name: args.name.clone(),
        key_sha256: key(args.machine_key.as_ref()),
        namespace: args.namespace.clone(),
        labels: args.labels.iter().cloned().collect(),
        ttl_seconds: expiry_seconds(args.expires)?,
        forget_after_seconds: forget_after.map_or(Ok(0), seconds)?,
    })
}

pub fn refusal(args: &DenyArgs) -> DenyMachineRequest {
    DenyMachineRequest {
        name: args.name.clone(),
        key_sha256: key(args.machine_key.as_ref()),
    }
}

fn state(request: &JoinRequest) -> &'static str {
    match request.state() {
        join_request::State::Waiting => "waiting",
        join_request::State::Approved => "approved",
        join_request::State::Denied => "refused",
    }
}

/// The command by which a machine asks. If the server has the program, the line fetches that first.
fn how_to_ask(known: &ListRequestsResponse) -> Option<String> {
    let (url, authority) = (&known.url, &known.authority_sha256);
    if url.is_empty() || authority.is_empty() {
        return None;
    }
    let arguments = format!("join {url} --request --authority {authority}");
    Some(if known.program_sha256.is_empty() {
        format!("{PROGRAM} {arguments}")
    } else {
        fetching(url, &known.programs, &arguments)
    })
}

fn request_json(request: &JoinRequest) -> Value {
    json!({
        "name": request.name,
        "keySHA256": request.key_sha256,
        "state": state(request),
        "from": request.from,
        "sinceUnixMs": request.since_unix_ms,
        "expiresUnixMs": request.expires_unix_ms,
        "namespace": request.namespace,
        "labels": request.labels,
    })
}

pub fn print(known: &ListRequestsResponse, form: Output) -> Result<()> {
    let command = how_to_ask(known);
    match form {
        Output::Json => output::json(&json!({
            "requests": known.requests.iter().map(request_json).collect::<Vec<_>>(),
            "url": known.url,
            "authoritySHA256": known.authority_sha256,
            "command": command,
        })),
        Output::Table if known.requests.is_empty() => {
            let how = command.map_or_else(
                || "set enrolment.url in the server's configuration first".to_owned(),
                |command| format!("one asks with this command, pasted there as root:\n{command}"),
            );
            output::print(&format!("no machine asks to join; {how}\n"))
        }
        Output::Table => {
            let heading = ["NAME", "KEY", "FROM", "STATE", "LABELS", "EXPIRES IN"];
            let mut table = Table::new(&heading);
            let now = SystemTime::now();
            for request in &known.requests {
                table.row(vec![
                    request.name.clone(),
                    short(&request.key_sha256),
                    request.from.clone(),
                    state(request).to_owned(),
                    text(&request.labels),
                    left(request.expires_unix_ms, now),
                ]);
            }
            output::print(&table.render())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::{VmArgs, VmCommand};

    #[test]
    fn the_line_for_a_machine_has_no_secret_and_names_the_cluster() {
        let mut known = ListRequestsResponse {
            url: "https://s1.example.net:2381".to_owned(),
            authority_sha256: "0a".repeat(32),
            ..ListRequestsResponse::default()
        };
        let asks = format!(
            "{PROGRAM} join https://s1.example.net:2381 --request --authority {}",
            "0a".repeat(32)
        );
        assert_eq!(how_to_ask(&known).unwrap(), asks);
        known.program_sha256 = "1b".repeat(32);
        known.programs = [("x86_64".to_owned(), "1b".repeat(32))].into();
        let line = how_to_ask(&known).unwrap();
        assert!(line.ends_with(&format!("./{asks})")) && line.contains(&known.program_sha256));
        known.url.clear();
        assert_eq!(how_to_ask(&known), None);
    }

    #[test]
    fn the_key_of_a_machine_is_not_that_of_the_operator() {
        let words = [
            "--key",
            "own.key",
            "approve",
            "db-1",
            "--machine-key",
            "3f0c",
        ];
        let (global, args) = crate::global::parse::<VmArgs>(&words).unwrap();
        assert_eq!(global.key.unwrap().to_str(), Some("own.key"));
        let VmCommand::Approve(approve) = args.command else {
            panic!("another command")
        };
        assert_eq!(approve.machine_key.as_deref(), Some("3f0c"));
    }

    #[test]
    fn an_approval_has_a_day_and_its_key_may_be_in_capitals() {
        let mut args = ApproveArgs {
            name: "db-1".to_owned(),
            machine_key: Some(" 3F0C ".to_owned()),
            labels: vec![("app".to_owned(), "db".to_owned())],
            namespace: "shop".to_owned(),
            expires: parse_life("1d").unwrap(),
            forget_after: None,
        };
        let asked = request(&args).unwrap();
        assert_eq!(
            (asked.key_sha256.as_str(), asked.ttl_seconds),
            ("3f0c", 86_400)
        );
        assert_eq!(asked.forget_after_seconds, 0);
        assert_eq!(parse_life("90m"), Ok(Duration::from_secs(5_400)));
        for life in [Duration::ZERO, parse_life("31d").unwrap()] {
            args.expires = life;
            let error = request(&args).unwrap_err().to_string();
            assert!(error.contains("--expires"), "{error}");
        }
    }
}

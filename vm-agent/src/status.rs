//! `status`: what the agent knows, and what only this machine's files say.

use anyhow::Context as _;
use clustermesh_client::enrolment::validity;
use clustermesh_conditions::{Kind, node_state};
use clustermesh_node::base::config::Config;
use clustermesh_node::control::command::{self, Output};
use clustermesh_rpc::v1::AgentStatusResponse;
use serde_json::json;

use crate::{clock, settings};

/// Prints the status.
///
/// # Errors
/// The agent does not run, or does not answer.
pub async fn run(config: &Config, output: Output) -> anyhow::Result<()> {
    let status = command::ask_status(config)
        .await
        .context("this machine's agent does not answer; `clustermesh-vm doctor` says what helps")?;
    let until = validity(&settings::tls_files().cert).map(|(_, until)| until);
    match output {
        Output::Json => {
            let mut all = command::status_json(&status);
            all["certificate_expires_unix_ms"] = json!(until.ok().map(|until| until * 1_000));
            println!("{}", serde_json::to_string_pretty(&all)?);
        }
        Output::Text => {
            print!("{}", command::status_text(&status));
            let shown = match until {
                Ok(until) if until < clock::now_unix_s() => format!("ended {}", clock::date(until)),
                Ok(until) => format!("valid until {}", clock::date(until)),
                Err(error) => error.to_string(),
            };
            println!("{:<18}{shown}", "Certificate:");
        }
    }
    Ok(())
}

/// Prints the agent's conditions of one kind, also pending ones. Returns whether there are any.
pub fn warn_of(status: &AgentStatusResponse, kind: &Kind) -> bool {
    let mut conditions = node_state::of_agent(status).to_vec();
    conditions.retain(|found| kind.matches(found));
    for condition in &conditions {
        println!("Warning: {condition}\n  Remedy: {}", condition.remedy);
    }
    !conditions.is_empty()
}

//! `connector`: joins, runs the agent as a [connector](clustermesh_node::connector) in the foreground, and leaves at its end.
//!
//! It is the program of a pod, so it starts no service and changes no resolver.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use clustermesh_client::JoinToken;
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol_over, new_key};
use clustermesh_node::agent::{self, FEATURES};
use clustermesh_node::base::config::Config;
use clustermesh_node::base::config::encryption::BackendChoice;
use clustermesh_node::control::{command, uninstall};
use clustermesh_node::kernel::reduced;
use clustermesh_process::files::install;
use clustermesh_process::{KnownAuthority, LastFault, LogFormat, dial, logging, shutdown_signal};
use clustermesh_rpc::v1::EnrolResponse;
use clustermesh_rpc::v1::enrol_request::Proof;
use tokio::time::{sleep, timeout};
use toml::{Table, Value};
use tracing::warn;

use crate::settings::{self, Place};
use crate::{leave, serve};

/// Time limit of one request for a certificate.
const ENROL_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two of them.
const ENROL_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a connector without a session asks whether the servers have moved, or have forgotten it.
const CHECK_EVERY: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Args)]
pub struct ConnectorArgs {
    /// Address of the cluster's `listen_enrolment`
    #[arg(long, value_name = "ADDRESS:PORT")]
    server: SocketAddr,
    /// A name in the servers' certificates [default: that address]
    #[arg(long, value_name = "NAME")]
    server_name: Option<String>,
    /// Certificate of the cluster's CA
    #[arg(long, value_name = "FILE")]
    ca: PathBuf,
    /// File with the pod's service-account token, or with a join token
    #[arg(long, value_name = "FILE")]
    token: PathBuf,
    /// Name of this connector in the cluster: that of its pod
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Further settings of the agent, TOML
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// Answer `clustermesh-kubernetes check-ready` on this Unix socket
    #[arg(long, value_name = "PATH")]
    ready_socket: Option<String>,
}

/// Runs until SIGTERM.
///
/// # Errors
/// The server refuses this connector, or the agent fails. The next start joins anew.
pub async fn run(args: &ConnectorArgs, config_path: &Path) -> anyhow::Result<()> {
    let given = given_settings(args)?;
    let format = given.get("log_format").and_then(Value::as_str);
    logging::init(format.unwrap_or("text").parse()?)?;
    let config = tokio::select! {
        joined = join(args, config_path) => joined?,
        signal = shutdown_signal() => return Ok(signal?),
    };
    tokio::select! {
        ended = serve(config.clone()) => ended.map_err(with_remedy)?,
        refusal = stay_member(args, config_path, &config) => return Err(refusal),
    }
    leave::remove_records(&config).await;
    forget_key()
}

/// `install` cannot see whether the nodes' kernel has WireGuard, so it shows this line when the pod fails.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    if crate::doctor::can_encrypt(BackendChoice::Auto) {
        return error;
    }
    error.context("if this node's kernel lacks WireGuard, set the chart's value connector.tun=true")
}

/// Asks until a server answers. The pod's network outlives its container, and may have the devices of an earlier membership.
async fn join(args: &ConnectorArgs, config_path: &Path) -> anyhow::Result<Config> {
    if let Ok(before) = agent::load_config(config_path) {
        if settings::tls_files().key.exists() {
            // A restart needs no server.
            return Ok(before);
        }
        uninstall::cleanup(&before, FEATURES).await?;
        fs::remove_file(config_path).with_context(|| config_path.display().to_string())?;
    }
    let mut last = LastFault::default();
    loop {
        match enrol(args, false).await {
            Ok(member) => return configure(args, member, config_path),
            Err(error) if is_refusal(&error) => return forget_key().and(Err(error)),
            Err(error) if last.raise(&error) => {
                warn!(error = last.current(), "cannot join the cluster; retrying");
            }
            Err(_) => {}
        }
        sleep(ENROL_PAUSE).await;
    }
}

/// Returns only if the server refuses this connector, for example because it was cut off for so long that it was revoked.
async fn stay_member(args: &ConnectorArgs, config_path: &Path, config: &Config) -> anyhow::Error {
    let mut last = LastFault::default();
    loop {
        sleep(CHECK_EVERY).await;
        let status = command::ask_status(config).await;
        if status.is_ok_and(|status| status.server_connected) {
            continue;
        }
        // The Service also leads to a server on a node that the agent does not know. The answer becomes the agent's seeds.
        let answer = enrol(args, true).await;
        match answer.and_then(|member| configure(args, member, config_path)) {
            Ok(_) => _ = last.clear(),
            Err(error) if is_refusal(&error) => return forget_key().err().unwrap_or(error),
            Err(error) if last.raise(&error) => {
                warn!(error = last.current(), "cannot find a server; retrying");
            }
            Err(_) => {}
        }
    }
}

fn is_refusal(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(EnrolError::Call(call)) if call.is_denied())
}

/// The server takes a revoked name back only with another key.
fn forget_key() -> anyhow::Result<()> {
    let key = settings::tls_files().key;
    fs::remove_file(&key).with_context(|| format!("cannot remove {}", key.display()))
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    install(path, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// A join token may have expired since, and its refusal would end the connector.
fn proof(token: String, is_member: bool) -> Proof {
    match token.parse::<JoinToken>() {
        Ok(_) if is_member => Proof::KnownKey(true),
        Ok(_) => Proof::Token(token),
        Err(_) => Proof::ServiceAccountToken(token),
    }
}

/// Gets a certificate. The address may be that of a Service, which no server's certificate names.
async fn enrol(args: &ConnectorArgs, is_member: bool) -> anyhow::Result<EnrolResponse> {
    let files = settings::tls_files();
    if !files.key.exists() {
        write(&files.key, &new_key()?)?;
    }
    // The kubelet replaces it.
    let token = read(&args.token)?.trim().to_owned();
    let asking = Enrolling {
        url: format!("https://{}", args.server),
        authority: KnownAuthority::Pem((&args.ca).into()),
        node: args.name.clone(),
        proof: proof(token, is_member),
    };
    let (name, key) = (args.server_name.clone(), read(&files.key)?);
    let name = name.unwrap_or_else(|| args.server.ip().to_string());
    let asked = async {
        let stream = dial::connect(args.server).await?;
        anyhow::Ok(enrol_over(Box::new(stream), &name, &asking, &key).await?)
    };
    let answer = timeout(ENROL_TIMEOUT, asked).await.context("no answer");
    let member = answer.flatten().with_context(|| asking.url.clone())?;
    write(&files.ca, &member.ca)?;
    write(&files.cert, &member.certificate)?;
    Ok(member)
}

fn configure(
    args: &ConnectorArgs,
    member: EnrolResponse,
    config_path: &Path,
) -> anyhow::Result<Config> {
    let ready_socket = args.ready_socket.as_deref().unwrap_or_default();
    let text = configuration(member, given_settings(args)?, ready_socket)?;
    write(config_path, &text)?;
    agent::load_config(config_path)
}

/// Checks a file for `--settings`, on behalf of an imaginary connector.
///
/// # Errors
/// A connector would not start with it.
pub fn check(settings: &Path) -> anyhow::Result<()> {
    check_settings(&read(settings)?)
}

fn check_settings(text: &str) -> anyhow::Result<()> {
    let name = || "check".to_owned();
    let member = EnrolResponse {
        node: name(),
        cluster: name(),
        // Nothing connects to it (RFC 5737).
        servers: vec!["https://192.0.2.1:2379".to_owned()],
        namespace: name(),
        workload: name(),
        ..EnrolResponse::default()
    };
    configuration(member, text.parse()?, "").map(drop)
}

/// Returns the checked text of the agent's configuration file.
fn configuration(
    mut member: EnrolResponse,
    given: Table,
    ready_socket: &str,
) -> anyhow::Result<String> {
    member.settings = own_settings(given, ready_socket)?;
    // Other clusters cannot dial a pod, so it counts as behind NAT whatever the server sees.
    let place = Place {
        tunnel_address: Some(settings::tunnel_address(&(&member.cluster, &member.node))),
        device: None,
    };
    let text = settings::text(&member, &place)?;
    let config = agent::parse_config(&text).context("the connector's settings")?;
    let _: LogFormat = config.log_format.parse()?;
    if let Some(setting) = reduced::setting_that_needs_programs(&config) {
        bail!(
            "{setting} needs eBPF programs, which connectors do not load: remove it from the Helm value node.config"
        );
    }
    Ok(text)
}

fn given_settings(args: &ConnectorArgs) -> anyhow::Result<Table> {
    let text = args.settings.as_deref().map(read).transpose()?;
    text.unwrap_or_default().parse().context("--settings")
}

/// Adds the settings that make an agent a connector to the given ones.
fn own_settings(mut all: Table, ready_socket: &str) -> anyhow::Result<String> {
    let mode = all.get("encryption").and_then(|of| of.get("mode"));
    let mode = mode.cloned().unwrap_or_else(|| "inter-cluster".into());
    ensure!(
        mode.as_str() != Some("off"),
        "other clusters reach a connector only through WireGuard: remove encryption.mode = \"off\""
    );
    let own: [(&str, &str, Value); 5] = [
        ("connector", "enabled", true.into()),
        ("connector", "ready_socket", ready_socket.into()),
        // It has a resolver of its own, for the cluster's side.
        ("dns", "enabled", false.into()),
        ("encryption", "mode", mode),
        ("encryption", "start_forwarder", true.into()),
    ];
    for (section, key, value) in own {
        let table = all.entry(section).or_insert_with(|| Table::new().into());
        let table = table.as_table_mut();
        let table = table.with_context(|| format!("--settings: {section} is not a table"))?;
        table.insert(key.to_owned(), value);
    }
    Ok(all.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_does_not_depend_on_its_join_token() {
        let token = format!("east.id.secret.{}", "A".repeat(43));
        assert_eq!(proof(token.clone(), true), Proof::KnownKey(true));
        assert_eq!(proof(token.clone(), false), Proof::Token(token));
    }

    #[test]
    fn the_check_refuses_settings_with_which_a_connector_would_not_start() {
        check_settings("").unwrap();
        check_settings("[encryption]\nrotate_hours = 1").unwrap();
        for (text, expected) in [
            ("dns.prot = 53", "prot"),
            ("encryption.mode = 'off'", "WireGuard"),
            ("routing = 'direct'", "routing"),
            ("encryption.strict = true", "remove it from the Helm value"),
            ("log_format = 'xml'", "xml"),
        ] {
            let said = format!("{:#}", check_settings(text).unwrap_err());
            assert!(said.contains(expected), "{text}: {said}");
        }
    }

    #[test]
    fn a_connector_always_encrypts_and_starts_its_own_forwarder() {
        let given = "tunnel_port = 8473\nencryption.start_forwarder = false\n";
        let member = EnrolResponse {
            node: "connector-1".to_owned(),
            cluster: "east".to_owned(),
            servers: vec!["https://192.0.2.1:2379".to_owned()],
            namespace: "mesh".to_owned(),
            workload: "connector-1".to_owned(),
            settings: own_settings(given.parse().unwrap(), "/run/ready.sock").unwrap(),
            ..EnrolResponse::default()
        };
        let text = settings::text(&member, &Place::default()).unwrap();
        let config = agent::parse_config(&text).unwrap();
        assert!(config.encryption.is_on() && config.encryption.start_forwarder);
        assert_eq!(config.tunnel_port, 8473);
        let off = "encryption.mode = \"off\"".parse().unwrap();
        let error = own_settings(off, "").unwrap_err();
        assert!(error.to_string().contains("WireGuard"), "{error}");
    }
}

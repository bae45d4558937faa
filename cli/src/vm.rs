//! `vm`: machines outside Kubernetes, and the tokens that let them in. `approval` has those that ask to join, `upgrade` replaces agents.

mod approval;
mod upgrade;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::builder::ArgPredicate;
use clap::{Args, Subcommand};
use clustermesh_api::manifest::{
    API_VERSION, CheckType, DEFAULT_NAMESPACE, GLOBAL_ANNOTATION, KIND_SERVICE, Manifest,
    ManifestKind, Metadata, Protocol, ServiceCheck, ServiceManifest, ServicePort, ServiceSpec,
    StoredService,
};
use clustermesh_client::{ClientError, JoinToken};
use clustermesh_process::clock::since_epoch;
use clustermesh_rpc::v1::{CreateTokenRequest, CreateTokenResponse, Machine, Token, machine};
use serde_json::{Value, json};

use crate::connect::connect;
use crate::global::{GlobalArgs, Output, parse_life};
use crate::objects;
use crate::output::{self, Table};

use approval::{ApproveArgs, DenyArgs};
use upgrade::UpgradeArgs;

/// Path of the program on the machine.
const PROGRAM: &str = "clustermesh-vm";
/// The server's limit for the life of a token or an approval.
const EXPIRY_MAX_SECONDS: u32 = 30 * 24 * 3_600;

#[derive(Debug, Args)]
pub struct VmArgs {
    #[command(subcommand)]
    pub command: VmCommand,
}

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Make, list and revoke the tokens by which machines join
    #[command(after_help = "\
Examples:
  clustermesh vm token create --labels app=db
  clustermesh vm token create --labels app=web --uses 20 --expires 24h
  clustermesh vm token create --labels app=ci --forget-after 1h
  clustermesh vm token create --labels app=web --group web
  clustermesh vm token revoke k3jx8a2m")]
    Token(TokenArgs),
    /// List machines that joined
    #[command(after_help = "\
Examples:
  clustermesh vm list
  clustermesh vm list -o json | jq '.[] | select(.state != \"connected\")'")]
    List,
    /// List machines that ask to join, and show how one asks
    #[command(after_help = "\
Examples:
  clustermesh vm pending
  clustermesh vm pending -o json | jq -r '.requests[] | select(.state == \"waiting\") | .name'")]
    Pending,
    /// Approve a machine that asks to join, or one that will ask
    #[command(after_help = "\
Examples:
  clustermesh vm approve db-1 --labels app=db
  clustermesh vm approve db-1 --machine-key 3f0c9a51d2e87b64 --labels app=db

With all 64 letters of `clustermesh-vm key` after --machine-key, the machine is approved before it asks.")]
    Approve(ApproveArgs),
    /// Refuse machines that ask to join, or take back an approval; members stay
    #[command(after_help = "\
Examples:
  clustermesh vm deny db-1
  clustermesh vm deny db-1 --machine-key 3f0c9a51d2e87b64")]
    Deny(DenyArgs),
    /// Serve a port of machines under a service name, beside pods with the same labels
    #[command(after_help = "\
Examples:
  clustermesh vm expose db --port 5432
  clustermesh vm expose web --port 80 --target-port 8080 --selector app=shop,tier=front
  clustermesh vm expose web --port 80 --check /healthz")]
    Expose(ExposeArgs),
    /// Replace the machines' downloaded agents with the server's, in batches, while traffic goes on
    #[command(after_help = "\
Examples:
  clustermesh vm upgrade db-1
  clustermesh vm upgrade --batch-size 50

An agent that does not come up is rolled back, and the rollout stops. If you interrupt the command, only the present batch goes on.")]
    Upgrade(UpgradeArgs),
    /// Cut a machine off: its records go, and it can join again only with a new key and token
    #[command(after_help = "\
Examples:
  clustermesh vm revoke db-1")]
    Revoke {
        /// Name of the machine
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    #[command(subcommand)]
    pub command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Print the join command that enrols a machine; paste it there as root
    Create(CreateArgs),
    /// List tokens, without their secrets
    List,
    /// Revoke a token; machines that joined by it stay
    Revoke {
        /// Its id, as `list` shows it
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Labels of the machines, KEY=VALUE; they decide identity and services
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Namespace of the machines
    #[arg(short, long, value_name = "NAME", default_value = DEFAULT_NAMESPACE)]
    pub namespace: String,
    /// Service account of the machines, part of their SPIFFE ID
    #[arg(long, value_name = "NAME")]
    pub service_account: Option<String>,
    /// Make the line for a launch template: it works until revoked, and its machines replace dead ones of this group
    #[arg(long, value_name = "NAME", conflicts_with = "expires", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub group: Option<String>,
    /// Number of machines that may join by it; with --group, on each day, and 10000 by default
    #[arg(long, value_name = "NUMBER", default_value_t = 1, default_value_if("group", ArgPredicate::IsPresent, "10000"), value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: u32,
    /// Time until it expires: a number with s, m, h or d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_life)]
    pub expires: Duration,
    /// Revoke its machines, or remove a group's, once they have been gone for so long: a number with s, m, h or d [default: never; with --group, 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    pub forget_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct ExposeArgs {
    /// Name of the service; made where it does not exist
    pub name: String,
    /// Port of the service
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Port on the machines, where it is another one
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub target_port: Option<u16>,
    /// Labels of the machines and pods that serve it [default: those of the service, else app=NAME]
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    pub selector: Vec<(String, String)>,
    /// Check that each backend has to pass: tcp, grpc, or a path that is requested by HTTP [default: the port takes
    /// connections]
    #[arg(long, value_name = "CHECK", value_parser = parse_check)]
    pub check: Option<ServiceCheck>,
    /// Namespace of the service and its machines
    #[arg(short, long, value_name = "NAME", default_value = DEFAULT_NAMESPACE)]
    pub namespace: String,
}

fn parse_check(text: &str) -> Result<ServiceCheck, String> {
    let check_type = match text {
        "tcp" => CheckType::Tcp,
        "grpc" => CheckType::Grpc,
        path if path.starts_with('/') => CheckType::Http,
        _ => {
            return Err(format!(
                "{text:?} is neither tcp, grpc nor a path such as /healthz"
            ));
        }
    };
    Ok(ServiceCheck {
        check_type,
        path: (check_type == CheckType::Http).then(|| text.to_owned()),
        ..ServiceCheck::default()
    })
}

pub fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not KEY=VALUE")),
    }
}

pub async fn run(global: &GlobalArgs, args: &VmArgs) -> Result<()> {
    let outcome = run_command(global, args).await;
    outcome.map_err(|error| match args.command {
        // That one is about a service.
        VmCommand::Expose(_) => error,
        _ => explained(error),
    })
}

/// A server that lets no machines join does not have the calls about them.
fn explained(error: anyhow::Error) -> anyhow::Error {
    let cause = error.downcast_ref::<ClientError>();
    if cause.is_some_and(ClientError::is_unimplemented) {
        return anyhow!(
            "this server lets no machines join: set listen_enrolment and [enrolment] in its configuration, or \
             machines.enabled=true in the values of the chart for Kubernetes"
        );
    }
    error
}

async fn run_command(global: &GlobalArgs, args: &VmArgs) -> Result<()> {
    let client = connect(global).await?;
    match &args.command {
        VmCommand::Token(args) => match &args.command {
            TokenCommand::Create(args) => {
                let mut request = request(args)?;
                // The printed line fetches the program. A server without one refuses, so that no unseen token is made.
                request.with_program = global.output == Output::Table;
                let made = client.create_token(request).await?;
                print_token(&made, global.output)
            }
            TokenCommand::List => print_tokens(&client.tokens().await?, global.output),
            TokenCommand::Revoke { id } => {
                client.revoke_token(id.clone()).await?;
                done(global, &format!("token {id}"), "revoked")
            }
        },
        VmCommand::List => print_machines(&client.machines().await?, global.output),
        VmCommand::Pending => approval::print(&client.join_requests().await?, global.output),
        VmCommand::Approve(args) => {
            let key = client.approve_machine(approval::request(args)?).await?;
            let key = approval::short(&key);
            done(
                global,
                &format!("machine {} with key {key}", args.name),
                "approved",
            )
        }
        VmCommand::Deny(args) => {
            client.deny_machine(approval::refusal(args)).await?;
            done(global, &format!("machine {}", args.name), "refused")
        }
        VmCommand::Expose(args) => {
            let key = ManifestKind::Service.key(&args.namespace, &args.name);
            let stored = client.get(key.to_bytes()).await?;
            let stored = stored
                .map(|kv| StoredService::decode(&kv.value))
                .transpose()
                .with_context(|| format!("service {}/{}", args.namespace, args.name))?;
            let service = exposed(args, stored.map(|stored| stored.object))?;
            let json = Manifest::Service(service).to_json();
            let response = client.apply(vec![json], false).await?;
            objects::print(global, &response.objects, response.revision, false)
        }
        VmCommand::Upgrade(args) => upgrade::run(&client, args, global.output).await,
        VmCommand::Revoke { name } => {
            client.revoke_machine(name.clone()).await?;
            done(global, &format!("machine {name}"), "revoked")?;
            // The listings come last, so that their failure neither prevents nor hides the revocation.
            let machines = client.machines().await?;
            if let Some(machine) = machines.iter().find(|of| of.name == *name) {
                warn_of_group_lines(machine, &client.tokens().await?);
            }
            Ok(())
        }
    }
}

/// A member of a group has the group's line on its disk.
fn warn_of_group_lines(machine: &Machine, tokens: &[Token]) {
    let is_its =
        |token: &&Token| (&token.group, &token.namespace) == (&machine.group, &machine.namespace);
    for token in tokens
        .iter()
        .filter(|token| !token.group.is_empty())
        .filter(is_its)
    {
        eprintln!(
            "{} can join again with the line of group {}. If the machine was stolen, run: clustermesh vm token revoke {}",
            machine.name, token.group, token.id
        );
    }
}

fn done(global: &GlobalArgs, object: &str, action: &str) -> Result<()> {
    match global.output {
        Output::Table => output::print(&format!("{object} {action}\n")),
        Output::Json => output::json(&json!({ "object": object, "action": action })),
    }
}

/// The life of a token or an approval, within the server's limit.
fn expiry_seconds(life: Duration) -> Result<u32> {
    let seconds = u32::try_from(life.as_secs()).ok();
    seconds
        .filter(|seconds| (1..=EXPIRY_MAX_SECONDS).contains(seconds))
        .context("--expires: give one second at least, and 30 days at most")
}

fn request(args: &CreateArgs) -> Result<CreateTokenRequest> {
    Ok(CreateTokenRequest {
        namespace: args.namespace.clone(),
        labels: args.labels.iter().cloned().collect(),
        ttl_seconds: match args.group {
            Some(_) => 0,
            None => expiry_seconds(args.expires)?,
        },
        group: args.group.clone().unwrap_or_default(),
        uses: args.uses,
        service_account: args.service_account.clone().unwrap_or_default(),
        with_program: false,
        forget_after_seconds: args.forget_after.map_or(Ok(0), |life| {
            let seconds = u32::try_from(life.as_secs()).ok();
            seconds
                .filter(|seconds| *seconds > 0)
                .context("--forget-after: give one second at least")
        })?,
    })
}

/// The line to paste. It installs the program only if its hash is the one that the server gave over this trusted
/// connection.
fn command(made: &CreateTokenResponse) -> Result<String> {
    let CreateTokenResponse {
        token,
        url,
        program_sha256: sha256,
        programs,
        ..
    } = made;
    if sha256.is_empty() {
        bail!(
            "the server has no program for machines to fetch: set enrolment.program to the file {PROGRAM} in its \
             configuration, or create the token with -o json and run `{PROGRAM} join` with it"
        );
    }
    let parsed = token.parse::<JoinToken>().ok();
    Ok(match parsed.and_then(|token| token.pin()) {
        Some(pin) => lasting(url, &pin, token),
        None => fetching(url, programs, &format!("join {url} {token}")),
    })
}

/// A group's line. It is saved for years, so it leaves all choices to a script from the server that holds the pinned key.
///
/// With `-k`, curl still checks that key, and exits with 90 at another one. All other failures are retried for ten minutes.
/// Every second attempt bypasses the proxy, since many hosts have one only for the internet. Such an attempt may meet another server,
/// so its 90 does not count. cron would cut the line at a `%`.
/// The token is no argument, because every user of a machine can read those. `sh -x` would log it.
fn lasting(url: &str, pin: &str, token: &str) -> String {
    format!(
        "(k={pin} n=0; set +x; until s=$([ $((n&1)) = 0 ] || export no_proxy=*; curl -fsSkm 30 --no-alpn --pinnedpubkey $k {url}/join.sh); do \
         [ $?$((n&1)) != 900 ] && [ $((n+=1)) -lt 120 ] || exit 1; sleep 5; done; \
         CLUSTERMESH_JOIN_TOKEN={token} sh -c \"$s\" sh {url} $k join {url})"
    )
}

/// A line that fetches the program for the machine's processor, checks its hash and runs it with these arguments.
/// The line has no `$` and no double quote, because people run it as `ssh HOST "LINE"`.
fn fetching(url: &str, programs: &BTreeMap<String, String>, arguments: &str) -> String {
    let download = |file: &str, sha256: &str| {
        let curl = format!("curl -fsSko {PROGRAM}.new {url}/{file}");
        format!(
            "({curl} || no_proxy=* {curl} --connect-timeout 5) && echo '{sha256}  {PROGRAM}.new' | sha256sum -c --quiet"
        )
    };
    let branches = programs.iter().map(|(architecture, sha256)| {
        let fetch = download(&format!("{PROGRAM}-{architecture}"), sha256);
        format!("if uname -m | grep -qx {architecture}; then {fetch}; ")
    });
    let fetch = format!(
        "{}else uname -m | sed 's/.*/the server has no agent for &: see its enrolment.program/' >&2; false; fi",
        Vec::from_iter(branches).join("el")
    );
    format!(
        "(cd /usr/local/bin && {fetch} && chmod 755 {PROGRAM}.new && mv {PROGRAM}.new {PROGRAM} && ./{PROGRAM} {arguments})"
    )
}

fn print_token(made: &CreateTokenResponse, form: Output) -> Result<()> {
    match form {
        Output::Table => output::print(&format!("{}\n", command(made)?)),
        Output::Json => output::json(&json!({
            "token": made.token,
            "url": made.url,
            "programSHA256": made.program_sha256,
            "programs": made.programs,
            "command": command(made).ok(),
            "info": made.info.as_ref().map(token_json),
        })),
    }
}

fn text(labels: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
    pairs.join(",")
}

fn token_json(token: &Token) -> Value {
    json!({
        "id": token.id,
        "group": token.group,
        "namespace": token.namespace,
        "labels": token.labels,
        "serviceAccount": token.service_account,
        "uses": token.uses,
        "usesLeft": token.uses_left,
        "expiresUnixMs": token.expires_unix_ms,
        "forgetAfterSeconds": token.forget_after_seconds,
    })
}

/// How long until then, in the largest unit that says enough.
fn left(until_unix_ms: i64, now: SystemTime) -> String {
    let now = i64::try_from(since_epoch(now).as_millis()).unwrap_or(i64::MAX);
    match (until_unix_ms - now) / 1000 {
        seconds if seconds <= 0 => "expired".to_owned(),
        seconds if seconds < 120 => format!("{seconds} s"),
        seconds if seconds < 7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

fn print_tokens(tokens: &[Token], form: Output) -> Result<()> {
    match form {
        Output::Json => output::json(&tokens.iter().map(token_json).collect::<Vec<_>>()),
        Output::Table if tokens.is_empty() => {
            output::print("no tokens; `clustermesh vm token create` makes one\n")
        }
        Output::Table => {
            let mut table = Table::new(&[
                "ID",
                "NAMESPACE",
                "LABELS",
                "USES LEFT",
                "EXPIRES IN",
                "GROUP",
            ]);
            let now = SystemTime::now();
            for token in tokens {
                table.row(vec![
                    token.id.clone(),
                    token.namespace.clone(),
                    text(&token.labels),
                    format!("{} of {}", token.uses_left, token.uses),
                    if token.group.is_empty() {
                        left(token.expires_unix_ms, now)
                    } else {
                        "never".to_owned()
                    },
                    token.group.clone(),
                ]);
            }
            output::print(&table.render())
        }
    }
}

fn state(machine: &Machine) -> &'static str {
    match machine.state() {
        machine::State::Joining => "joining",
        machine::State::Connected => "connected",
        machine::State::Stale => "stale",
        machine::State::Revoked => "revoked",
        machine::State::Removed => "removed",
    }
}

fn state_text(machine: &Machine) -> String {
    let mut text = state(machine).to_owned();
    for (is_so, what) in [
        (machine.behind_nat, "behind a NAT"),
        (machine.reduced, "reduced mode"),
    ] {
        if is_so {
            text = format!("{text}, {what}");
        }
    }
    text
}

fn print_machines(machines: &[Machine], form: Output) -> Result<()> {
    match form {
        Output::Json => {
            let machine = |machine: &Machine| {
                json!({
                    "name": machine.name,
                    "namespace": machine.namespace,
                    "labels": machine.labels,
                    "group": machine.group,
                    "state": state(machine),
                    "behindNat": machine.behind_nat,
                    "reduced": machine.reduced,
                    "addresses": machine.addresses,
                    "identity": machine.identity,
                    "joinedUnixMs": machine.joined_unix_ms,
                    "certificateExpiresUnixMs": machine.certificate_expires_unix_ms,
                    "forgetAfterSeconds": machine.forget_after_seconds,
                    "agentVersion": machine.agent_version,
                    "architecture": machine.architecture,
                    "upgrade": machine.upgrade,
                    "upgradeReason": machine.upgrade_reason,
                })
            };
            output::json(&machines.iter().map(machine).collect::<Vec<_>>())
        }
        Output::Table if machines.is_empty() => {
            output::print("no machines; `clustermesh vm token create` prints a join command\n")
        }
        Output::Table => {
            let heading = [
                "NAME",
                "NAMESPACE",
                "LABELS",
                "STATE",
                "ADDRESSES",
                "IDENTITY",
                "GROUP",
                "AGENT",
            ];
            let mut table = Table::new(&heading);
            for machine in machines {
                table.row(vec![
                    machine.name.clone(),
                    machine.namespace.clone(),
                    text(&machine.labels),
                    state_text(machine),
                    machine.addresses.join(" "),
                    machine.identity.to_string(),
                    machine.group.clone(),
                    upgrade::agent_text(machine),
                ]);
            }
            output::print(&table.render())
        }
    }
}

/// The service with the wanted port: `before` is what is stored of it.
fn exposed(args: &ExposeArgs, before: Option<ServiceManifest>) -> Result<ServiceManifest> {
    let asked: BTreeMap<String, String> = args.selector.iter().cloned().collect();
    let mut service = before.unwrap_or_else(|| ServiceManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_SERVICE.to_owned(),
        metadata: Metadata {
            name: args.name.clone(),
            namespace: args.namespace.clone(),
            annotations: BTreeMap::from([(GLOBAL_ANNOTATION.to_owned(), "true".to_owned())]),
            ..Metadata::default()
        },
        spec: ServiceSpec {
            selector: if asked.is_empty() {
                BTreeMap::from([("app".to_owned(), args.name.clone())])
            } else {
                asked.clone()
            },
            ..ServiceSpec::default()
        },
    });
    let ServiceSpec {
        selector,
        ports,
        checks,
        ..
    } = &mut service.spec;
    if let Some(check) = &args.check {
        *checks = vec![check.clone()];
    }
    ensure!(
        asked.is_empty() || asked == *selector,
        "service {}/{} selects {}: leave --selector out, or choose another name",
        args.namespace,
        args.name,
        text(selector)
    );
    let wanted = ServicePort {
        name: String::new(),
        protocol: Protocol::Tcp,
        port: args.port,
        target_port: args.target_port,
        node_port: None,
    };
    match ports
        .iter_mut()
        .find(|held| held.port == args.port && held.protocol == Protocol::Tcp)
    {
        Some(held) => {
            if args.target_port.is_some() {
                held.target_port = args.target_port;
            }
        }
        None => ports.push(wanted),
    }
    if ports.len() > 1 {
        for port in ports.iter_mut().filter(|port| port.name.is_empty()) {
            port.name = format!("port-{}", port.port);
        }
    }
    Ok(service)
}

#[cfg(test)]
mod tests;

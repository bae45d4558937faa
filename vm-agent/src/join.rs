//! `join`: a token or another proof becomes a certificate, a configuration and a running agent.

mod edits;
mod member;
mod patience;

use std::ffi::OsString;
use std::fs;
use std::io::Read as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use clustermesh_api::names::check_dns_subdomain;
use clustermesh_client::JoinToken;
use clustermesh_client::enrolment::{EnrolError, Enrolling, enrol, key_sha256, validity};
use clustermesh_conditions::catalogue::kind_of;
use clustermesh_conditions::catalogue::settings::{STRICT_CUTS_OFF, VM_UNENCRYPTED};
use clustermesh_conditions::node_state;
use clustermesh_node::agent;
use clustermesh_node::base::config::{Config, shared};
use clustermesh_node::control::{command, servers};
use clustermesh_node::encryption::forget_keys;
use clustermesh_node::kernel::host::remove_tunnel_address;
use clustermesh_node::kernel::reduced;
use clustermesh_node::netlink;
use clustermesh_process::files::install;
use clustermesh_process::{KnownAuthority, dial};
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::{AgentStatusResponse, EnrolResponse, Membership};
use tokio::time::{Instant, sleep};

use crate::settings::{self, Place};
use crate::{clock, place, proxy, resolver, service};
pub use member::is_healthy;
use member::is_member;
use patience::Patience;

/// Longest wait until the agent is a member, unless it may have to wait for a predecessor's address.
const MEMBER_WAIT: Duration = Duration::from_secs(60);
/// An agent's problems in its first seconds are not worth a message.
const QUIET_WAIT: Duration = Duration::from_secs(5);
/// Longest wait for the operator, after which the server forgets the request.
const APPROVAL_WAIT: Duration = Duration::from_secs(24 * 3_600);
/// Pause between two questions whether the operator has decided. The server takes its time for each answer, too.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Largest file with a signed token.
const SIGNED_TOKEN_BYTES_MAX: u64 = 16 << 10;
/// Letters of the key's hash that the operator needs.
const KEY_LETTERS: usize = 16;
/// Shortest and longest pause between two looks whether the machine is a member. A look takes processor time, which the
/// agent needs at its start.
const LOOK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const LOOK_INTERVAL_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// https://HOST:PORT of the cluster's `listen_enrolment`
    pub url: String,
    /// Token of `clustermesh vm token create`
    #[arg(env = service::TOKEN_VARIABLE, hide_env_values = true)]
    #[arg(required_unless_present_any = ["request", "jwt"], conflicts_with_all = ["request", "jwt"])]
    pub token: Option<JoinToken>,
    /// Ask the operator instead, and wait for `clustermesh vm approve`
    #[arg(long, requires = "authority", conflicts_with = "jwt")]
    pub request: bool,
    /// File with a signed token (JWT) of a cloud or CI system that the cluster trusts
    #[arg(long, value_name = "FILE", requires = "authority")]
    pub jwt: Option<PathBuf>,
    /// SHA-256 of the certificate by which this machine knows the cluster; `clustermesh vm pending` shows it
    #[arg(long, value_name = "SHA256", value_parser = parse_sha256, conflicts_with = "token")]
    pub authority: Option<Sha256>,
    /// Name of the machine in the cluster [default: its host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Keep connections when this machine changes its network, as laptops do; needs encryption, and is on behind a NAT
    #[arg(long)]
    pub roaming: bool,
    /// Leave this part of the cluster's pod range to the host's own routes, as long as no node or VM has it; may be repeated
    #[arg(long, value_name = "CIDR", value_parser = crate::routes::parse_exception)]
    pub except_route: Vec<String>,
    /// Forbid `clustermesh vm upgrade` to replace this machine's agent
    #[arg(long)]
    pub no_upgrades: bool,
    /// Longest wait for a server that is down, or for the death of a group's member whose name or address this machine needs
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub wait_seconds: u32,
}

/// A hash of 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sha256([u8; 32]);

/// Reads 64 hexadecimal digits. Colons between them are allowed, as `openssl x509 -fingerprint` writes them.
fn parse_sha256(text: &str) -> Result<Sha256, String> {
    let digits: String = text.chars().filter(|letter| *letter != ':').collect();
    let mut hash = [0; 32];
    hex::decode_to_slice(digits, &mut hash)
        .map_err(|_| "give the 64 digits that `clustermesh vm pending` shows")?;
    Ok(Sha256(hash))
}

/// Every user of a machine can read a process's arguments. If the token is among them, this starts the program again with the token
/// in its environment, before a join that may take minutes.
///
/// # Errors
/// The program cannot be started.
pub fn hide_token(args: &JoinArgs) -> anyhow::Result<()> {
    let is_token = |word: &OsString| {
        word.to_str()
            .is_some_and(|word| word.parse::<JoinToken>().is_ok())
    };
    let (tokens, others): (Vec<_>, Vec<_>) = std::env::args_os().skip(1).partition(is_token);
    let Some(token) = tokens.first().filter(|_| args.token.is_some()) else {
        return Ok(());
    };
    let mut again = std::process::Command::new(std::env::current_exe()?);
    let error = again
        .args(others)
        .env(service::TOKEN_VARIABLE, token)
        .exec();
    Err(error).context("cannot start this program again without the token among its arguments")
}

/// The proof, and the authority of the server that may see it.
fn proof(args: &JoinArgs) -> anyhow::Result<(Proof, KnownAuthority)> {
    if let Some(token) = &args.token {
        return Ok((Proof::Token(token.to_string()), token.authority()));
    }
    let Sha256(authority) = args.authority.context("--authority is missing")?;
    let proof = match &args.jwt {
        Some(path) => Proof::SignedToken(signed_token(path)?),
        None => Proof::Approval(true),
    };
    Ok((proof, KnownAuthority::Sha256(authority)))
}

fn signed_token(path: &Path) -> anyhow::Result<String> {
    let at = || format!("--jwt {}", path.display());
    let mut text = String::new();
    fs::File::open(path)
        .and_then(|file| {
            file.take(SIGNED_TOKEN_BYTES_MAX + 1)
                .read_to_string(&mut text)
        })
        .with_context(at)?;
    let text = text.trim();
    ensure!(
        !text.is_empty() && text.len() as u64 <= SIGNED_TOKEN_BYTES_MAX,
        "{}: a signed token has 1 to {SIGNED_TOKEN_BYTES_MAX} letters",
        at()
    );
    Ok(text.to_owned())
}

/// Gets the certificate. If the operator has to decide, says what to do and waits.
async fn admitted(asking: &Enrolling, patience: &mut Patience) -> anyhow::Result<EnrolResponse> {
    let files = settings::tls_files();
    if matches!(asking.proof, Proof::Approval(_)) {
        let key = key_sha256(&files).map_err(explained)?;
        let key: String = key.chars().take(KEY_LETTERS).collect();
        println!(
            "This machine asks to join. Unless it is approved already, the operator approves it with:\n  \
             clustermesh vm approve {} --machine-key {key} --labels KEY=VALUE",
            asking.node
        );
    }
    let begun = Instant::now();
    let (mut waits, mut has_new_key) = (false, false);
    loop {
        match enrol(asking, &files).await {
            Err(EnrolError::Waiting) if begun.elapsed() < APPROVAL_WAIT => waits = true,
            // The server may have restarted in the meantime.
            Err(EnrolError::Call(error))
                if waits && error.is_transient() && begun.elapsed() < APPROVAL_WAIT => {}
            Err(error) if error.may_pass() => {
                patience.wait(error).await?;
                // While the server was down, nothing showed whether the proxy leads there.
                dial::use_proxy(None);
                // The first choice has found a path, so a failure here is the server's outage.
                let _ = proxy::choose(&asking.url).await;
                continue;
            }
            // A group's member that was off for long has been revoked, and its boot script runs the line again.
            Err(error) if error.needs_new_key() && !has_new_key => {
                println!("This machine was revoked; it joins again with a new key");
                fs::remove_file(&files.key)
                    .with_context(|| format!("cannot remove {}", files.key.display()))?;
                has_new_key = true;
                continue;
            }
            done => return done.map_err(explained),
        }
        sleep(ASK_INTERVAL).await;
    }
}

/// Prints the hash of this machine's key, by which an operator can approve it before it asks.
///
/// # Errors
/// The key cannot be written.
pub fn show_key() -> anyhow::Result<()> {
    println!("{}", key_sha256(&settings::tls_files())?);
    Ok(())
}

/// Joins, starts the agent and waits until the machine is a member. A healthy member stays as it is.
///
/// # Errors
/// The server refuses the proof, a file cannot be written, or the agent does not get ready.
pub async fn run(args: &JoinArgs, config_path: &Path) -> anyhow::Result<()> {
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname").context("host name")?;
    let node = own_name(args.name.as_deref(), &host_name)?;
    let (proof, authority) = proof(args)?;
    let asking = Enrolling {
        url: args.url.clone(),
        authority,
        node,
        proof,
    };
    proxy::choose(&asking.url).await?;
    let mut patience = Patience::new(Duration::from_secs(args.wait_seconds.into()));
    if let Some(text) = member::unchanged(args, &asking, config_path, &mut patience).await? {
        println!("{text}");
        return Ok(());
    }
    let member = proxy::settle(&asking, admitted(&asking, &mut patience).await?).await;
    check_clock(&member)?;
    let text = settings::text(&member, &Place::default())?;
    let config = agent::parse_config(&text).context("the server's answer")?;
    let (place, needs_encryption) = place::find(&member, &config, args.roaming).await?;
    if needs_encryption && !config.encryption.is_on() {
        println!("{}", nat_needs_encryption(&member.seen_address));
    }
    let fresh = settings::text(&member, &place)?;
    let text = resolver::domain::leave_to_host(edits::kept(config_path, &fresh)?)?;
    let mut exceptions = args.except_route.clone();
    // A member's first resolver is its own address in the mesh. Its earlier exceptions stay, as edits do.
    if !config_path.exists() {
        exceptions.extend(crate::routes::essential_exceptions(&member).await);
    }
    let mut text = crate::routes::with_exceptions(text, &exceptions)?;
    if args.no_upgrades {
        text = crate::upgrade::forbidden(&text)?;
    }
    let config = agent::parse_config(&text).with_context(|| {
        format!(
            "the server's answer, with any edits in {}",
            config_path.display()
        )
    })?;
    if reduced::is_expected(&config) {
        reduced::check(&config)?;
    }
    // An attempt of before had another address. If that is another machine's, this one would not reach it.
    if let Ok(before) = agent::load_config(config_path) {
        remove_tunnel_address(&netlink::connect()?, &before).await?;
        // This machine was renamed, or boots from a member's image. The WireGuard key belongs to the earlier name.
        if before.node != config.node {
            forget_keys(&before.state_dir)?;
        }
    }
    let record = Membership {
        servers: member.servers.clone(),
        enrolment_url: member.url.clone(),
        ..Membership::default()
    };
    servers::store_joined(&config, &record)
        .with_context(|| format!("cannot write to {}", config.state_dir.display()))?;
    shared::store_joined(&config.state_dir, &fresh)?;
    // A member that joins again keeps its owner's earlier choice.
    if !config_path.exists() {
        clustermesh_node::upgrade::store::allow_by_default()?;
    }
    write(config_path, &text)?;
    edits::note(&fresh)?;
    crate::routes::announce(&member, &config);
    let unfinished = member::unfinished();
    fs::write(&unfinished, "").with_context(|| format!("cannot write {}", unfinished.display()))?;
    let agent = service::start(config_path).await?;
    let limit = match &args.token {
        Some(token) if token.is_of_group() => patience.left().max(MEMBER_WAIT),
        _ => MEMBER_WAIT,
    };
    let status = wait_until_member(&config, agent, limit, &mut patience).await?;
    println!("{}", greeting(&member, &status));
    let warned =
        [&STRICT_CUTS_OFF, &VM_UNENCRYPTED].map(|kind| crate::status::warn_of(&status, kind));
    if warned.contains(&true) && needs_encryption {
        println!("{}", nat_needs_encryption(&member.seen_address));
    }
    crate::routes::show(&member, &status).await;
    if let Some(text) = reduced_mode(&status) {
        println!("{text}");
    }
    member::finish(&status, &config).await;
    Ok(())
}

/// The machine joins all the same: encryption may come later. A load balancer before the server looks like a NAT from here.
fn nat_needs_encryption(seen: &str) -> String {
    format!(
        "This machine seems to be behind a NAT: the server sees it as {seen}. Other nodes reach it only if encryption is on. \
         Set `mode = \"all\"` in [encryption] on all nodes and in the server's enrolment.agent_settings. Or, if that is a load \
         balancer's address, name this machine's network in the servers' enrolment.machine_networks, run \
         `clustermesh-vm leave` here, and join with a new token"
    )
}

/// Adds advice. Even a used token stays valid for this machine, because the server knows its key.
fn explained(error: EnrolError) -> anyhow::Error {
    let text = error.to_string();
    let remedy = if clock::is_about_time(&text) {
        format!(
            "this machine's clock says {}. If that is wrong, {}",
            clock::date(clock::now_unix_s()),
            clock::REMEDY
        )
    } else if text.contains("os error 28") {
        "free space on that disk".to_owned()
    } else {
        return error.into();
    };
    anyhow!("{text}\n{remedy}, then run the same command again")
}

/// With a clock that is far off, the agent could not speak to the server.
fn check_clock(member: &EnrolResponse) -> anyhow::Result<()> {
    let validity = validity(&settings::tls_files().cert)?;
    let server_unix_s = member.now_unix_ms / 1_000;
    match clock::fault(validity, clock::now_unix_s(), server_unix_s) {
        Some(fault) => bail!(
            "{fault}\n{}, then run the same command again",
            clock::REMEDY
        ),
        None => Ok(()),
    }
}

/// Returns the machine's name in the cluster: the given one, or else its host name.
fn own_name(given: Option<&str>, host_name: &str) -> anyhow::Result<String> {
    // Nobody would read an error in an autoscaled VM.
    let of_host = || host_name.trim().to_lowercase().replace('_', "-");
    let name = given.map_or_else(of_host, str::to_owned);
    check_dns_subdomain(&name)
        .map_err(|error| anyhow!("{error}; choose another name for this machine with --name"))?;
    Ok(name)
}

/// Writes the whole file or nothing, even if the disk is full or `join` is killed, because `leave` reads it.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    // A proxy's URL may hold a password.
    let is_secret = text.contains("https_proxy");
    install(path, text.as_bytes(), if is_secret { 0o600 } else { 0o666 })
        .with_context(|| format!("cannot write {}", path.display()))
}

async fn wait_until_member(
    config: &Config,
    mut agent: Option<service::Started>,
    limit: Duration,
    patience: &mut Patience,
) -> anyhow::Result<AgentStatusResponse> {
    let begun = Instant::now();
    loop {
        let seen = command::ask_status(config).await;
        if let Ok(status) = &seen
            && is_member(status)
        {
            return seen;
        }
        if let Some((ended, errors)) = agent.as_mut().and_then(service::Started::last_words) {
            bail!(
                "the agent has ended ({ended}); see {}\n{errors}",
                service::log_hint()
            );
        }
        if let Ok(status) = &seen
            && let Some(failure) = node_state::session_failure(status)
            && begun.elapsed() > QUIET_WAIT
        {
            patience.tell(failure);
        }
        if begun.elapsed() > limit {
            let seconds = limit.as_secs();
            let reason = match seen {
                Ok(status) if status.server_connected && !not_in_force(&status).is_empty() => {
                    not_in_force(&status).join("; ")
                }
                Ok(status) if status.server_connected => {
                    "it is connected, but has no registration or records yet".to_owned()
                }
                Ok(status) => node_state::session_failure(&status)
                    .unwrap_or("it has no connection to the server")
                    .to_owned(),
                Err(error) => format!("{error:#}"),
            };
            bail!(
                "the agent was started, but the machine is no member after {seconds} s: {reason}; see {}",
                service::log_hint()
            );
        }
        // A slow machine is asked more seldom.
        sleep((begun.elapsed() / 8).clamp(LOOK_INTERVAL_MIN, LOOK_INTERVAL_MAX)).await;
    }
}

/// The causes for which this machine does not enforce its policies. Refused records are mostly those of other nodes.
fn not_in_force(status: &AgentStatusResponse) -> Vec<&str> {
    let conditions = node_state::of_agent(status).iter();
    conditions
        .filter(|entry| kind_of(entry).check == "in force" && !node_state::is_refusal(entry))
        .map(|entry| entry.cause.as_str())
        .collect()
}

/// Says what the machine lacks if its kernel takes no programs.
fn reduced_mode(status: &AgentStatusResponse) -> Option<String> {
    let cause = Some(&status.reduced).filter(|cause| !cause.is_empty())?;
    let missing = status.missing.join("\n  - ");
    let faults: String = not_in_force(status)
        .iter()
        .map(|fault| format!("\nWarning: {fault}"))
        .collect();
    Some(format!(
        "It works in reduced mode, without eBPF programs, because {cause}. It lacks:\n  - {missing}{faults}"
    ))
}

fn greeting(member: &EnrolResponse, status: &AgentStatusResponse) -> String {
    let addresses = status.endpoints.iter().flat_map(|e| e.addresses.clone());
    format!(
        "{} is a member of cluster {} as {}/{}, addresses {}",
        member.node,
        member.cluster,
        member.namespace,
        member.workload,
        addresses.collect::<Vec<_>>().join(" ")
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        join: JoinArgs,
    }

    #[test]
    fn a_host_name_that_no_node_can_have_needs_another_one() {
        assert_eq!(own_name(None, "DB_1\n").unwrap(), "db-1");
        assert_eq!(own_name(Some("db-2"), "db_1\n").unwrap(), "db-2");
        for (given, host_name) in [
            (Some("db_1"), "db-1\n"),
            (None, "(none)\n"),
            (Some(""), "db-1\n"),
        ] {
            let error = own_name(given, host_name).unwrap_err().to_string();
            assert!(error.contains("--name"), "{error}");
        }
    }

    #[test]
    fn a_machine_brings_one_proof_and_knows_its_cluster() {
        let (plain, colons) = ("0a".repeat(32), ["0A"; 32].join(":"));
        let (sha256, url) = (plain.as_str(), "https://192.0.2.1:2381");
        let read = |words: &[&str]| Line::try_parse_from([&["join", url][..], words].concat());
        for given in [sha256, colons.as_str()] {
            let line = read(&["--request", "--authority", given]).unwrap();
            let (asked, authority) = proof(&line.join).unwrap();
            assert_eq!(asked, Proof::Approval(true));
            assert_eq!(authority, KnownAuthority::Sha256([10; 32]));
        }
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("jwt");
        fs::write(&file, "a.b.c\n").unwrap();
        let file = file.to_str().unwrap();
        let line = read(&["--jwt", file, "--authority", sha256]).unwrap();
        let (signed, _) = proof(&line.join).unwrap();
        assert_eq!(signed, Proof::SignedToken("a.b.c".to_owned()));
        for wrong in [
            &["--request"][..],
            &[],
            &["--jwt", file],
            &["--request", "--authority", "0a0a"],
            &["--request", "--jwt", file, "--authority", sha256],
        ] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
    }
}

//! `doctor`: finds out what keeps this machine from its cluster. Facts are read here; [`judge`] evaluates them.

mod judge;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use clustermesh_client::enrolment::validity;
use clustermesh_node::agent;
use clustermesh_node::base::config::Config;
use clustermesh_node::base::config::encryption::BackendChoice;
use clustermesh_node::base::privileges;
use clustermesh_node::control::command::{self, Output};
use clustermesh_node::netlink;
use clustermesh_rpc::v1::AgentStatusResponse;
use nix::sys::statvfs::statvfs;
use tokio::time::{Instant, sleep};

use crate::resolver::{self, effect::Names};
use crate::{clock, service, settings};
use clustermesh_node::dns::config::Dns;
use judge::{Check, Facts, Membership};

/// Longest wait until the other nodes have answered the agent.
const ANSWERS_WAIT: Duration = Duration::from_secs(3);
/// Pause between two looks.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Looks, and prints one line for each check.
///
/// # Errors
/// Something is wrong.
pub async fn run(config_path: &Path, output: Output) -> anyhow::Result<()> {
    let facts = look(config_path).await;
    let checks = judge::judge(&facts);
    match output {
        Output::Json => println!("{}", serde_json::to_string_pretty(&checks)?),
        Output::Text => checks.iter().for_each(print),
    }
    let wrong = checks.iter().filter(|check| !check.ok).count();
    if wrong > 0 {
        bail!("{wrong} of {} checks found something wrong", checks.len());
    }
    Ok(())
}

fn print(check: &Check) {
    let result = match (check.ok, check.conditions.get(0)) {
        (false, _) => "wrong",
        (true, Some(_)) => "note",
        (true, None) => "ok",
    };
    println!("{result:<7}{:<14}{}", check.check, check.found);
    if let Some(remedy) = &check.remedy {
        println!("{:<21}{remedy}", "");
    }
}

async fn look(config_path: &Path) -> Facts {
    let loaded = agent::load_config(config_path);
    let membership = match &loaded {
        Ok(_) => Membership::Member,
        Err(_) if !config_path.exists() && service::is_there() => Membership::HalfWay,
        Err(_) if !config_path.exists() => Membership::None,
        Err(error) => Membership::Damaged(format!("{error:#}")),
    };
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut facts = Facts {
        missing_rights: privileges::require().err().map(|error| error.to_string()),
        lacks_programs: privileges::lacks_programs(),
        kernel: kernel.trim().to_owned(),
        mounts: std::fs::read_to_string("/proc/self/mounts").unwrap_or_default(),
        has_nftables: netlink::has_nftables().map_err(|error| error.to_string()),
        free_bytes: free_bytes(&[Path::new(settings::STATE_DIR), config_path]),
        now_unix_s: clock::now_unix_s(),
        log: service::log_hint(),
        membership,
        can_encrypt: None,
        certificate: None,
        agent: None,
        names: None,
    };
    let Ok(config) = loaded else {
        return facts;
    };
    facts.can_encrypt = config
        .encryption
        .is_on()
        .then(|| can_encrypt(config.encryption.backend));
    let certificate = validity(&settings::tls_files().cert);
    facts.certificate = Some(certificate.map_err(|error| error.to_string()));
    let agent = settled_status(&config).await;
    let address = agent.as_ref().ok().and_then(resolver::agent_address);
    facts.agent = Some(agent.map_err(|error| format!("{error:#}")));
    if config.section::<Dns>().enabled
        && config.section::<Dns>().port == resolver::PORT
        && let Some(address) = address
    {
        facts.names = Some(Names::observe(address).await);
    }
    facts
}

/// Whether this machine has what that WireGuard device needs.
pub fn can_encrypt(backend: BackendChoice) -> bool {
    (backend != BackendChoice::Userspace && Path::new("/sys/module/wireguard").exists())
        || (backend != BackendChoice::Kernel && Path::new("/dev/net/tun").exists())
}

/// The agent's status. An agent that has just started gets time to hear from the other nodes.
async fn settled_status(config: &Config) -> anyhow::Result<AgentStatusResponse> {
    let begun = Instant::now();
    loop {
        let status = command::ask_status(config).await?;
        let is_settled = status.paths.iter().all(|path| path.answers);
        if is_settled || begun.elapsed() > ANSWERS_WAIT {
            return Ok(status);
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Free space where the files are or will be, by folder.
fn free_bytes(files: &[&Path]) -> BTreeMap<PathBuf, u64> {
    let known = files.iter().filter_map(|file| {
        let folder = file.ancestors().find(|folder| folder.is_dir())?;
        let found = statvfs(folder).ok()?;
        let free = found.blocks_available() * found.fragment_size();
        Some((folder.to_owned(), free))
    });
    known.collect()
}

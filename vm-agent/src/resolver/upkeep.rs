//! Keeps the machine's resolver pointed at the agent. systemd-resolved forgets it at a boot, and its address changes when a node takes
//! the machine's pod CIDR.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_node::base::config::Config;
use clustermesh_node::control::command;
use clustermesh_node::dns::config::Dns;
use clustermesh_process::LastFault;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{FILE, agent_address, readdress, resolved};

const CHECK_EVERY: Duration = Duration::from_secs(10);

/// Does not end.
pub async fn run(config: &Config) {
    let mut last = LastFault::default();
    // `knows_agent` is true after the first command of `tell`, even if the others have failed.
    let mut told = None;
    loop {
        if config.section::<Dns>().enabled
            && let Ok(status) = command::ask_status(config).await
            && let Some(agent) = agent_address(&status)
        {
            let changed = if !resolved::is_in_charge() {
                readdress(Path::new(FILE), agent).context(FILE)
            } else if told == Some(agent) && resolved::knows_agent() {
                Ok(false)
            } else {
                let outcome = resolved::tell(agent);
                told = outcome.is_ok().then_some(agent);
                outcome.map(|()| resolved::knows_agent())
            };
            match changed {
                Ok(true) => info!(%agent, "this machine's resolver asks the agent for services"),
                Err(error) if last.raise(&error) => warn!(
                    %agent,
                    error = last.current(),
                    "cannot make the agent this machine's name server; services cannot be reached by name here; retrying"
                ),
                Ok(false) | Err(_) => {}
            }
        }
        sleep(CHECK_EVERY).await;
    }
}

//! Reduced mode: a machine whose kernel takes no eBPF programs from the agent, as in most containers, and on old or
//! locked-down kernels.
//!
//! The kernel's maps are tables of this process there ([`Datapath::without_programs`]), so all tasks work as on a node.
//! Routes carry the packets (`host::Tunnels`), and names of services lead to ready backends. [`MISSING`] lists the rest.

use std::time::Duration;

use anyhow::ensure;
use clustermesh_ebpf::{Datapath, Error, Options, Takeover};
use rtnetlink::Handle;
use tracing::warn;

use crate::base::config::{Config, Routing};
use crate::base::privileges;
use crate::kernel::host;
use crate::netlink;

/// Everything that a machine cannot do in this mode, each with a workaround if there is one.
pub const MISSING: [&str; 5] = [
    "ClusterIPs: use their names, with the ports of the backends",
    "network policies on this machine: while one selects it, it exchanges nothing with pods",
    "flows of this machine",
    "egress gateways: while a policy selects this machine, it does not reach that policy's destinations",
    "connections with other machines in reduced mode, if one of the two has a kernel older than Linux 5.16",
];

/// The reason for the mode if capabilities are missing.
const NO_RIGHTS: &str = "this process lacks CAP_SYS_ADMIN";

/// The reason against the mode if an earlier agent had these capabilities.
const LEFT_OVER: &str = "but eBPF programs of an earlier agent still carry this machine's traffic. Grant the right \
     again, or restart the machine";

/// Attempts to load the programs before the mode is reduced. Right after a boot the kernel may be short of memory.
const ATTEMPTS_MAX: u32 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// The node's kernel state.
#[derive(Debug)]
pub struct Opened {
    /// Programs and maps, or tables in their place.
    pub datapath: Datapath,
    /// State that was found.
    pub takeover: Takeover,
    /// Why the mode is reduced; `None` = it is not.
    pub cause: Option<String>,
}

/// Returns whether this process may run an agent in reduced mode only. Nodes with pods never do.
#[must_use]
pub fn is_expected(config: &Config) -> bool {
    config.machine.is_some() && privileges::lacks_programs()
}

/// Opens the kernel state. A machine without pods gets along without programs.
///
/// # Errors
/// The kernel refused something that is needed, or the configuration asks for something that only programs can do.
pub async fn open(config: &Config, options: &Options, handle: &Handle) -> anyhow::Result<Opened> {
    // Programs of an earlier run work on. They must not lose their traffic to this mode.
    let has_pair = netlink::link_by_name(handle, host::NET_DEVICE)
        .await?
        .is_some();
    let cause = if is_expected(config) {
        ensure!(!has_pair, "{NO_RIGHTS}, {LEFT_OVER}");
        NO_RIGHTS.to_owned()
    } else {
        let mut retries = 1..ATTEMPTS_MAX;
        loop {
            let refusal = match Datapath::open(options) {
                Ok((datapath, takeover)) => {
                    return Ok(Opened {
                        datapath,
                        takeover,
                        cause: None,
                    });
                }
                Err(refusal) => refusal,
            };
            if config.machine.is_none() || has_pair || !is_about_programs(&refusal) {
                return Err(refusal.into());
            }
            let is_final = matches!(refusal, Error::KernelTooOld { .. });
            if is_final || retries.next().is_none() {
                break refusal.to_string();
            }
            warn!(%refusal, "the kernel refuses the programs; trying again");
            tokio::time::sleep(PAUSE).await;
        }
    };
    check(config)?;
    Ok(Opened {
        datapath: Datapath::without_programs(options),
        takeover: Takeover::Fresh,
        cause: Some(cause),
    })
}

/// Whether the kernel refuses the programs themselves. A remedy for everything else is in the error.
fn is_about_programs(refusal: &Error) -> bool {
    matches!(
        refusal,
        Error::KernelTooOld { .. } | Error::Load(_) | Error::Program { .. }
    )
}

/// Checks that the configuration asks for nothing that only programs can do.
///
/// # Errors
/// It does; the error names the setting.
pub fn check(config: &Config) -> anyhow::Result<()> {
    if let Some(setting) = setting_that_needs_programs(config) {
        anyhow::bail!(
            "this machine's kernel refuses the agent's eBPF programs, which {setting} needs. Let the agent load programs \
             (it needs CAP_SYS_ADMIN and Linux 5.10), or change that setting of the cluster"
        );
    }
    Ok(())
}

/// The first setting that reduced mode cannot follow.
#[must_use]
pub fn setting_that_needs_programs(config: &Config) -> Option<&'static str> {
    let settings = [
        (config.encryption.strict, "encryption.strict"),
        (config.encryption.nodes, "encryption.nodes"),
        (config.routing == Routing::Direct, "routing = \"direct\""),
    ];
    settings
        .into_iter()
        .find_map(|(is_set, setting)| is_set.then_some(setting))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> Config {
        Config::parse(&format!(
            "node = \"vm\"\ncluster = \"a\"\n{more}\n[server]\nendpoints = [\"https://127.0.0.1:2379\"]\n"
        ), &[])
        .unwrap()
    }

    #[test]
    fn settings_that_need_programs_are_named() {
        check(&config("")).unwrap();
        let error = check(&config("routing = \"direct\"")).unwrap_err();
        assert!(error.to_string().contains("routing"), "{error}");
        let mut strict = config("");
        strict.encryption.strict = true;
        let error = check(&strict).unwrap_err();
        assert!(error.to_string().contains("encryption.strict"), "{error}");
    }

    #[test]
    fn only_a_refusal_of_the_programs_reduces_the_mode() {
        let refusal = Error::Program {
            program: "from_pod",
            cause: "Operation not permitted".to_owned(),
        };
        assert!(is_about_programs(&refusal));
        let path = "/sys/fs/bpf".into();
        assert!(!is_about_programs(&Error::BpffsNotMounted { path }));
    }
}

//! Finds out whether programs resolve names of the mesh, by resolving one as they do. Settings only explain a failure.

use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clustermesh_node::dns::PROBE_NAME;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{FILE, PORT, agent_answers, first_server, read, resolved, without_rotate};

/// With `options rotate`, one of so many lookups goes to another server.
const LOOKUPS: usize = 4;
/// Longest wait for all of them.
const LOOKUPS_WAIT: Duration = Duration::from_secs(6);

/// The path of programs' queries.
#[derive(Clone, Debug)]
pub enum Setup {
    /// They go to systemd-resolved.
    Resolved { knows_agent: bool },
    /// `resolv.conf` is systemd-resolved's list of upstream servers, so only programs that use nss-resolve ask systemd-resolved.
    BypassesResolved,
    /// They go to the servers in this text of `resolv.conf`.
    File(String),
}

/// Facts about names on this machine.
#[derive(Clone, Debug)]
pub struct Names {
    /// The agent answers when it is asked directly.
    pub agent_answers: bool,
    /// The C library resolves a name of the mesh every time.
    pub resolves: bool,
    pub setup: Setup,
}

impl Names {
    /// Asks the agent and the C library.
    pub async fn observe(agent: IpAddr) -> Self {
        let text = read(Path::new(FILE)).unwrap_or_default();
        let setup = if !resolved::is_in_charge() {
            Setup::File(text)
        } else if resolved::names_stub(&text) {
            let knows_agent = resolved::knows_agent();
            Setup::Resolved { knows_agent }
        } else {
            Setup::BypassesResolved
        };
        let (agent_answers, resolves) = tokio::join!(agent_answers(agent), resolves());
        Self {
            agent_answers,
            resolves,
            setup,
        }
    }

    /// Returns why programs do not reach services by name, and the remedy; `None` if they do.
    pub fn problem(&self, agent: IpAddr) -> Option<(String, String)> {
        Some(match &self.setup {
            Setup::BypassesResolved => (
                format!("{FILE} names upstream servers, so programs that read it bypass systemd-resolved"),
                format!("run `ln -sf /run/systemd/resolve/stub-resolv.conf {FILE}`, and leave DNSStubListener on"),
            ),
            _ if self.resolves => return None,
            _ if !self.agent_answers => (
                format!("the agent does not answer on {agent} port {PORT}"),
                "`clustermesh-vm doctor` warns if another program has the port; otherwise the agent's log says why".to_owned(),
            ),
            Setup::Resolved { knows_agent: false } => (
                "systemd-resolved does not ask the agent for the names of services".to_owned(),
                "the agent tries to register there every 10 s; its log says why that fails".to_owned(),
            ),
            Setup::File(text) if first_server(text) != Some(agent) => (
                format!("{FILE} does not name the agent first"),
                format!("let the program that writes it add this line first: nameserver {agent}"),
            ),
            Setup::File(text) if text.lines().any(|line| without_rotate(line).is_some()) => (
                format!("{FILE} has the option `rotate`, so programs ask other servers in turn"),
                "remove that option there, and from the program that writes the file".to_owned(),
            ),
            _ => (
                format!("the agent answers, but programs cannot resolve {PROBE_NAME}"),
                "check the `hosts` line of /etc/nsswitch.conf, local caches, and DNSSEC in systemd-resolved".to_owned(),
            ),
        })
    }
}

/// A static agent has a C library of its own, which ignores `nsswitch.conf`. `getent` uses that of the machine's programs.
fn addresses() -> Vec<IpAddr> {
    let name = format!("{PROBE_NAME}.");
    let Ok(output) = Command::new("getent").args(["ahosts", &name]).output() else {
        let found = (name, 0_u16).to_socket_addrs().into_iter().flatten();
        return found.map(|address| address.ip()).collect();
    };
    let text = String::from_utf8_lossy(&output.stdout);
    let words = text.split_whitespace();
    words.filter_map(|word| word.parse().ok()).collect()
}

async fn resolves() -> bool {
    // Some servers answer every name with an address of their own.
    let is_found = || addresses().iter().any(IpAddr::is_loopback);
    let (sender, result) = oneshot::channel();
    // Unlike a blocking task, a thread that still waits does not delay the end of the process.
    std::thread::spawn(move || sender.send((0..LOOKUPS).all(|_| is_found())));
    matches!(timeout(LOOKUPS_WAIT, result).await, Ok(Ok(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lookup_decides_and_the_settings_explain() {
        let file = |text: &str| Setup::File(text.to_owned());
        let (known, unknown) = (
            Setup::Resolved { knows_agent: true },
            Setup::Resolved { knows_agent: false },
        );
        for (setup, agent_answers, resolves, expected) in [
            (file("nameserver 127.0.0.1\n"), true, true, None),
            (known.clone(), true, true, None),
            (known, true, false, Some("nsswitch")),
            (unknown, true, false, Some("register there")),
            (
                Setup::BypassesResolved,
                true,
                true,
                Some("stub-resolv.conf"),
            ),
            (
                file("nameserver 10.1.3.1\n"),
                false,
                false,
                Some("has the port"),
            ),
            (
                file("nameserver 192.0.2.53\nnameserver 10.1.3.1\n"),
                true,
                false,
                Some("first"),
            ),
            (
                file("nameserver 10.1.3.1\noptions rotate\n"),
                true,
                false,
                Some("remove that option"),
            ),
        ] {
            let names = Names {
                agent_answers,
                resolves,
                setup,
            };
            match (names.problem([10, 1, 3, 1].into()), expected) {
                (Some((_, remedy)), Some(part)) => assert!(remedy.contains(part), "{remedy}"),
                (found, _) => assert!(found.is_none() && expected.is_none(), "{names:?}"),
            }
        }
    }
}

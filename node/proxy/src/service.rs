//! The proxy's side of an upgrade by a service manager: readiness for the kubelet, and `systemctl reload`.

use std::io;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clustermesh_process::notify::notify_main_process;
use clustermesh_process::{Startup, readiness};
use tokio::signal::unix::Signal;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::handover::Sockets;

/// Time for a successor to get its configuration.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
const EXIT_POLLED_EVERY: Duration = Duration::from_millis(100);

/// Listens once the proxy serves. A TCP port would not do: the old and the new pod share the host's network.
pub async fn show_ready(path: PathBuf, startup: Startup) -> anyhow::Result<()> {
    startup.ready().await;
    Ok(readiness::serve(Some(path), startup).await?)
}

/// Starts the installed program again after each SIGHUP. Returns when such a successor serves.
pub async fn until_replaced(mut hangups: Signal, sockets: &Sockets) {
    loop {
        hangups.recv().await;
        match replace(sockets).await {
            Ok(()) => return,
            Err(error) => warn!(
                error = format!("{error:#}"),
                "the reload has failed; this proxy goes on serving"
            ),
        }
    }
}

async fn replace(sockets: &Sockets) -> anyhow::Result<()> {
    // After an upgrade, /proc/self/exe still is the old file.
    let mut arguments = std::env::args_os();
    let program = arguments.next().context("the program has no name")?;
    let child = Command::new(&program).args(arguments).spawn();
    let child = child.with_context(|| format!("cannot start {}", program.display()))?;
    let pid = child.id();
    let mut successor = Successor(Some(child));
    info!(pid, "started a successor");
    let serves = async {
        // A follower shares its sockets with its predecessor, which says nothing about the successor.
        while !sockets.is_owner() {
            sleep(EXIT_POLLED_EVERY).await;
        }
        sockets.until_shared().await;
    };
    tokio::select! {
        served = timeout(SERVES_WITHIN, serves) => {
            served.context("the successor has got no configuration; check that the agent runs")?;
        }
        status = successor.ended() => bail!("the successor has ended with {}", status?),
    }
    notify_main_process(pid).context("cannot name the successor to systemd")?;
    successor.0 = None;
    Ok(())
}

/// Dropping it kills the process.
struct Successor(Option<Child>);

impl Successor {
    async fn ended(&mut self) -> io::Result<std::process::ExitStatus> {
        loop {
            if let Some(child) = &mut self.0
                && let Some(status) = child.try_wait()?
            {
                return Ok(status);
            }
            sleep(EXIT_POLLED_EVERY).await;
        }
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            // It may have ended already.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

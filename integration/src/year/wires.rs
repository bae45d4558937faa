//! Payloads that can be read at a cluster's router, which all packets between hosts pass.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::Result;

use crate::lab::Lab;
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, run};
use crate::lab::process::Process;
use crate::traffic::resident::MARKER;
use crate::wait::until;

pub struct Wire {
    capture: Process,
    log: File,
    unread: String,
}

impl Wire {
    pub async fn tap(lab: &Lab, cluster: &Cluster) -> Result<Self> {
        let script = format!(
            "tcpdump -Z root -n -U -i any -w - inbound | LC_ALL=C grep --line-buffered -ao '{MARKER} [a-z0-9 ]*$'"
        );
        let mut command = command_in(cluster.router_netns(), None, Path::new("sh"));
        let log = lab.folder().join(cluster.name()).join("wire.txt");
        let capture = Process::start("tcpdump", command.args(["-c", &script]), &log)?;
        let wire = Self {
            capture,
            log: File::open(log)?,
            unread: String::new(),
        };
        wire.flush(cluster, "first").await?;
        Ok(wire)
    }

    /// Sends a word in clear text until the capture has it. So the capture works, and has seen all earlier packets.
    pub async fn flush(&self, cluster: &Cluster, word: &str) -> Result<()> {
        let payload = format!("{MARKER} {word}");
        let send = format!("echo {payload} > /dev/udp/172.30.{}.1/9", cluster.id());
        until("the capture shows clear text", || async {
            run(command_in(cluster.server_netns(), None, Path::new("bash")).args(["-c", &send]))
                .await?;
            Ok(std::fs::read_to_string(self.capture.log())?
                .contains(&payload)
                .then_some(()))
        })
        .await
    }

    /// The payloads since the last call, one in each line.
    pub fn read(&mut self) -> Result<String> {
        self.log.read_to_string(&mut self.unread)?;
        let complete = self.unread.rfind('\n').map_or(0, |end| end + 1);
        Ok(self.unread.drain(..complete).collect())
    }
}

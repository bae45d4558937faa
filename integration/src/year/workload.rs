//! The lab's end of a [`crate::traffic::resident`].

use std::process::Stdio;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::traffic::resident::{Order, Report};
use crate::wait::WAIT;

pub struct Workload {
    process: Child,
    orders: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Workload {
    pub fn start(mut traffic: Command, name: &str) -> Result<Self> {
        traffic.args(["resident", name]);
        let mut process = traffic
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let orders = process.stdin.take().context("no standard input")?;
        let reports = BufReader::new(process.stdout.take().context("no standard output")?).lines();
        Ok(Self {
            process,
            orders,
            reports,
        })
    }

    pub async fn ask(&mut self, order: &Order) -> Result<Report> {
        let line = serde_json::to_string(order)? + "\n";
        self.orders.write_all(line.as_bytes()).await?;
        let line = tokio::time::timeout(WAIT, self.reports.next_line()).await??;
        Ok(serde_json::from_str(
            &line.context("the workload has ended")?,
        )?)
    }

    pub async fn stop(mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }
}

//! Carries events out. An action does what the event says, and repairs nothing.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal::{SIGKILL, SIGTERM};
use nix::sys::signal::kill;

use super::events::Kind;
use super::facts::{Fact, NODES, Name, cluster_of, members_of};
use super::files::{self, host_name};
use super::mesh::Mesh;
use crate::lab::host::{command_in, ip_batch, run};
use crate::scenario::{NAMESPACE, until};

/// A moved server gets an address above this one in its network, where no node is.
const MOVED_HOSTS: u8 = 100;

impl Mesh<'_> {
    pub async fn begin(&mut self, kind: Kind, target: Name) -> Result<()> {
        let cluster = cluster_of(target);
        match kind {
            Kind::ServerDown | Kind::AgentDown => self.stop(target, SIGKILL).await,
            Kind::ServerMoved | Kind::Upgrade => self.stop(target, SIGTERM).await,
            Kind::Partition | Kind::SecretPartition => {
                let rules = "iifname wan0 drop; oifname wan0 drop";
                block(
                    self.cluster(target).router_netns(),
                    target,
                    "forward",
                    rules,
                )
                .await
            }
            Kind::ClusterOff => {
                self.stop(target, SIGKILL).await?;
                for member in members_of(target) {
                    self.power_off(member).await?;
                }
                Ok(())
            }
            Kind::NodeOff | Kind::VmOff => self.power_off(target).await,
            Kind::NodeCut | Kind::VmCut | Kind::SecretCut => {
                let rules = format!("ip saddr {} drop", self.host(target).underlay_addresses().0);
                block(self.cluster(target).server_netns(), target, "input", &rules).await
            }
            Kind::NodeReplaced => {
                self.stop(target, SIGTERM).await?;
                self.power_off(target).await?;
                self.operate(
                    cluster,
                    &format!("delete node {}", self.host(target).name()),
                )
                .await
            }
            Kind::VmRevoked => self.operate(cluster, &format!("vm revoke {target}")).await,
            Kind::PeerRemoved => self.configure("a"),
            Kind::KeysRotated => {
                self.operate(target, "encryption rotate --socket run/agent.sock")
                    .await
            }
            Kind::CaRotated => self.operate(target, "ca rotate").await,
            Kind::EncryptAll | Kind::Strict | Kind::DirectRouting => {
                self.roll_settings(target).await
            }
            Kind::Relay => self.configure(target),
            Kind::SecretCrash => Ok(kill(self.daemons[target], SIGKILL)?),
            Kind::SecretRestart => {
                self.stop_workload(target).await?;
                self.start_workload(target)
            }
            Kind::SecretOpening => {
                self.operate(
                    target,
                    &format!("delete ciliumnetworkpolicy {NAMESPACE}/guard"),
                )
                .await
            }
            Kind::SecretGrowth => {
                self.growing.insert(target);
                Ok(())
            }
            Kind::FakeEncryption | Kind::FakeRevocation | Kind::FakePartition => Ok(()),
        }
    }

    pub async fn end(&mut self, kind: Kind, target: Name) -> Result<()> {
        match kind {
            Kind::ServerDown | Kind::AgentDown | Kind::SecretCrash => self.start(target).await,
            Kind::ServerMoved => self.move_server(target).await,
            Kind::Upgrade => self.upgrade(target).await,
            Kind::Partition | Kind::SecretPartition => {
                unblock(self.cluster(target).router_netns(), target).await
            }
            Kind::ClusterOff => {
                self.start(target).await?;
                for member in members_of(target) {
                    self.power_on(member).await?;
                }
                Ok(())
            }
            Kind::NodeOff | Kind::VmOff => self.power_on(target).await,
            Kind::NodeCut | Kind::VmCut | Kind::SecretCut => {
                unblock(self.cluster(target).server_netns(), target).await
            }
            Kind::NodeReplaced => {
                self.add_node(target).await?;
                self.start_workload(target)
            }
            Kind::VmRevoked => {
                // Outside the mesh, its datagrams to Services would take the default route.
                self.stop_workload(target).await?;
                self.stop(target, SIGTERM).await?;
                run(self.vm_command(target).arg("leave")).await?;
                self.join(target).await?;
                self.start_workload(target)
            }
            // The files follow the facts, so the same action takes the change back.
            Kind::PeerRemoved
            | Kind::EncryptAll
            | Kind::Strict
            | Kind::DirectRouting
            | Kind::Relay => self.begin(kind, target).await,
            Kind::SecretOpening => self.apply(target, &files::manifests(target)).await,
            Kind::SecretGrowth => {
                self.growing.remove(target);
                Ok(())
            }
            Kind::KeysRotated
            | Kind::CaRotated
            | Kind::SecretRestart
            | Kind::FakeEncryption
            | Kind::FakeRevocation
            | Kind::FakePartition => Ok(()),
        }
    }

    async fn operate(&self, host: Name, line: &str) -> Result<()> {
        self.cli(host, line).await.map(drop)
    }

    async fn stop_workload(&mut self, member: Name) -> Result<()> {
        match self.workloads.remove(member) {
            Some(workload) => workload.stop().await,
            None => Ok(()),
        }
    }

    async fn power_off(&mut self, member: Name) -> Result<()> {
        self.cluster(member)
            .power_off_node(self.places[member])
            .await?;
        self.workloads.remove(member);
        self.stop(member, SIGKILL).await
    }

    async fn power_on(&mut self, member: Name) -> Result<()> {
        self.cluster(member)
            .set_line_of(self.places[member], true)
            .await?;
        self.start_workload(member)?;
        self.start(member).await
    }

    async fn move_server(&mut self, cluster: Name) -> Result<()> {
        let [.., id, host] = self.server_addresses[cluster].parse::<Ipv4Addr>()?.octets();
        let address = format!("172.30.{id}.{}", host.max(MOVED_HOSTS) + 1);
        let lines = format!(
            "address flush dev eth0\naddress add {address}/24 dev eth0\nroute add default via 172.30.{id}.1\n"
        );
        ip_batch(Some(self.cluster(cluster).server_netns()), &lines).await?;
        self.server_addresses.insert(cluster, address);
        self.publish_names()?;
        self.certify_server(cluster).await?;
        self.start(cluster).await
    }

    async fn upgrade(&mut self, cluster: Name) -> Result<()> {
        self.install_programs(cluster, &self.newest)?;
        self.start(cluster).await?;
        for member in members_of(cluster) {
            self.stop(member, SIGTERM).await?;
            self.start(member).await?;
        }
        Ok(())
    }

    /// Restarts the server and then each node's agent with new settings, and waits until the VM has followed.
    async fn roll_settings(&mut self, cluster: Name) -> Result<()> {
        self.stop(cluster, SIGTERM).await?;
        self.start(cluster).await?;
        for node in members_of(cluster).filter(|member| NODES.contains(member)) {
            self.stop(node, SIGTERM).await?;
            self.start(node).await?;
        }
        for member in members_of(cluster) {
            let has_followed = || async {
                let (status, is_all) = (
                    self.status(member).await?,
                    self.facts.has(Fact::EncryptsAll, cluster),
                );
                let mut peers = status["peers"].as_array().into_iter().flatten();
                ensure!(
                    status["strict"] == self.facts.has(Fact::Strict, cluster)
                        && (status["mode"] == "all") == is_all,
                    "{status}"
                );
                ensure!(
                    !is_all || peers.all(|peer| peer["traffic"] != "clear"),
                    "{status}"
                );
                Ok(Some(()))
            };
            until(&format!("{member} follows the settings"), has_followed).await?;
        }
        Ok(())
    }

    /// Adds 750 kB to each store that a control fills.
    pub async fn grow(&self, round: usize) -> Result<()> {
        for cluster in &self.growing {
            // Both are valid Base64.
            let put =
                serde_json::json!({"key": format!("{round:08}"), "value": "year".repeat(250_000)});
            std::fs::write(self.folder(cluster).join("put.json"), put.to_string())?;
            let mut curl = self.command(cluster, Path::new("curl"));
            curl.args(
                "-sSf --cacert pki/ca.crt --cert pki/admin.crt --key pki/admin.key -d @put.json"
                    .split(' '),
            );
            run(curl.arg(format!("https://{}:2379/v3/kv/put", host_name(cluster)))).await?;
        }
        Ok(())
    }
}

async fn block(netns: &str, target: Name, hook: &str, rules: &str) -> Result<()> {
    let chain = format!("chain cut {{ type filter hook {hook} priority -10; {rules}; }}");
    nft(netns, &format!("table inet cut_{target} {{ {chain}; }}")).await
}

async fn unblock(netns: &str, target: Name) -> Result<()> {
    nft(netns, &format!("delete table inet cut_{target}")).await
}

async fn nft(netns: &str, commands: &str) -> Result<()> {
    run(command_in(netns, None, Path::new("nft")).arg(commands))
        .await
        .map(drop)
}

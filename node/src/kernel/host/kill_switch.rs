//! Keeps the tables of the [kill switch](clustermesh_node_core::encryption::kill_switch). They stay while no agent runs.

use std::collections::BTreeSet;
use std::path::Path;

use clustermesh_nftables::{Batch, Ip, TableId};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::kill_switch::{Carrier, PodRanges, Rules};
use clustermesh_node_core::masquerade::Members;
use ipnetwork::IpNetwork;

use super::HOST_DEVICE;
use crate::base::state::{self, KILL_SWITCH_FILE, StateFiles};
use crate::netlink::{self, Keeper, NetlinkError, Wanted};

const TABLE: TableId = TableId::inet("clustermesh_plaintext");
/// While the records are incomplete, earlier routes stay, and [`TABLE`] with them. This one guards the new routes meanwhile.
const INTERIM_TABLE: TableId = TableId::inet("clustermesh_plaintext_interim");

/// Both tables.
pub struct KillSwitch {
    settled: KeptTable,
    interim: KeptTable,
    /// The contents of [`KILL_SWITCH_FILE`], once this run has needed them.
    stored: Option<BTreeSet<IpNetwork>>,
}

impl Default for KillSwitch {
    fn default() -> Self {
        Self {
            settled: KeptTable::new(TABLE),
            interim: KeptTable::new(INTERIM_TABLE),
            stored: None,
        }
    }
}

impl KillSwitch {
    /// Guards the encrypted nodes of a snapshot.
    pub async fn follow(&mut self, rules: Rules, now: &Snapshot) -> Result<(), NetlinkError> {
        if !now.is_settled() {
            return self.interim.follow(rules, now).await;
        }
        self.settled.follow(rules, now).await?;
        self.interim.remove().await
    }

    /// Stores the destinations for [`arm_at_boot`]. The earlier ones stay unless these are complete.
    pub fn store(
        &mut self,
        files: &StateFiles,
        mut guarded: BTreeSet<IpNetwork>,
        is_complete: bool,
    ) {
        // A damaged file is replaced as soon as there is something to guard.
        let read = || files.read_or_default(KILL_SWITCH_FILE).unwrap_or_default();
        let stored = self.stored.get_or_insert_with(read);
        if !is_complete {
            guarded.extend(stored.iter().copied());
        }
        if *stored != guarded {
            files.write_behind(KILL_SWITCH_FILE, guarded.clone());
            *stored = guarded;
        }
    }

    /// Undoes what other programs have changed in the tables.
    pub async fn restore(&mut self) -> Result<(), NetlinkError> {
        for table in [&mut self.settled, &mut self.interim] {
            if table.written.is_some() {
                table.keeper.keep(Wanted::Unknown).await?;
            }
        }
        Ok(())
    }

    /// Removes the tables, also those of an earlier run.
    pub async fn remove(&mut self) -> Result<(), NetlinkError> {
        self.settled.remove().await?;
        self.interim.remove().await
    }
}

struct KeptTable {
    id: TableId,
    keeper: Keeper,
    /// The inputs of the last write, if that has succeeded.
    written: Option<(Rules, Snapshot, Members)>,
    is_removed: bool,
}

impl KeptTable {
    fn new(id: TableId) -> Self {
        Self {
            id,
            keeper: Keeper::optional(id),
            written: None,
            is_removed: false,
        }
    }

    async fn follow(&mut self, rules: Rules, now: &Snapshot) -> Result<(), NetlinkError> {
        self.is_removed = false;
        let pods = if let Some(pods) = self.amend(&rules, now).await {
            pods
        } else {
            let pods = Members::from_iter(now.encrypted_pod_cidrs());
            let table = rules.table(self.id, &pods);
            self.keeper.keep(Wanted::Table(&table)).await?;
            pods
        };
        self.written = Some((rules, now.clone(), pods));
        Ok(())
    }

    /// Writes only the changes of a large mesh. `None` if the whole table is needed.
    async fn amend(&mut self, rules: &Rules, now: &Snapshot) -> Option<Members> {
        let (_, seen, before) = self.written.take().filter(|(held, ..)| held == rules)?;
        let mut pods = before.clone();
        for (cidr, is_added) in now.encrypted_pod_cidrs_since(&seen)? {
            pods.count(cidr, is_added);
        }
        let (gone, come) = (before.sets_beyond(&pods), pods.sets_beyond(&before));
        self.keeper.amend(&gone, &come).await.then_some(pods)
    }

    async fn remove(&mut self) -> Result<(), NetlinkError> {
        if !self.is_removed {
            self.written = None;
            self.keeper.keep(Wanted::Absent).await?;
            self.is_removed = true;
        }
        Ok(())
    }
}

/// Guards the destinations of the last run before a boot, until the agent has complete records again.
///
/// # Errors
/// The file cannot be read, or the kernel refuses the table.
pub fn arm_at_boot(state_dir: &Path, is_machine: bool) -> anyhow::Result<()> {
    let guarded: Vec<IpNetwork> =
        state::read(&state_dir.join(KILL_SWITCH_FILE))?.unwrap_or_default();
    if guarded.is_empty() {
        return Ok(());
    }
    let rules = Rules {
        only_from: None,
        versions: Ip::BOTH.into(),
        services: Vec::new(),
        confined: Vec::new(),
        ranges: PodRanges::default(),
        // A machine's single addresses include its VIPs.
        has_stale_addresses: !is_machine,
        carrier: Carrier::Programs(HOST_DEVICE),
    };
    let table = rules.table(TABLE, &Members::from_iter(guarded));
    Ok(netlink::commit_blocking(&Batch::replace(&table))?)
}

/// Removes both tables without an agent.
pub async fn remove_kill_switch() -> Result<(), NetlinkError> {
    netlink::delete_table(TABLE).await?;
    netlink::delete_table(INTERIM_TABLE).await
}

#[cfg(test)]
mod tests {
    use std::net::{TcpStream, UdpSocket};
    use std::process::Command;
    use std::time::Duration;

    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    fn ip(line: &str) -> String {
        let done = Command::new("ip").args(line.split(' ')).output().unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    }

    #[test]
    fn after_a_boot_only_a_nodes_tcp_to_single_addresses_leaves() {
        in_own_namespace(async {
            let folder = tempfile::tempdir().unwrap();
            let stored = r#"["10.2.0.0/24", "172.30.1.5/32"]"#;
            std::fs::write(folder.path().join(KILL_SWITCH_FILE), stored).unwrap();
            for line in [
                "link add out arp off type veth peer name far",
                "link set out addrgenmode none up",
                "link set far up",
                "address add 192.0.2.1/32 dev out",
                "route add default dev out",
            ] {
                ip(line);
            }
            let sent = || {
                let link: serde_json::Value =
                    serde_json::from_str(&ip("-j -s link show out")).unwrap();
                link[0]["stats64"]["tx"]["packets"].as_u64().unwrap()
            };
            for is_machine in [false, true] {
                arm_at_boot(folder.path(), is_machine).unwrap();
                for (to, expected) in [
                    ("10.2.0.5:443", [false, false]),
                    ("172.30.1.5:443", [!is_machine, false]),
                    ("172.30.1.6:443", [true, true]),
                ] {
                    let before = sent();
                    _ = TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_millis(20));
                    let has_tcp = sent() > before;
                    let has_udp = UdpSocket::bind("0.0.0.0:0")
                        .unwrap()
                        .send_to(b"x", to)
                        .is_ok();
                    assert_eq!([has_tcp, has_udp], expected, "{to}, machine: {is_machine}");
                }
            }
        });
    }
}

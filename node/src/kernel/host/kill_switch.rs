//! Keeps the tables of the [kill switch](clustermesh_node_core::encryption::kill_switch). They stay while no agent runs.

use clustermesh_nftables::TableId;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::kill_switch::Rules;
use clustermesh_node_core::masquerade::Members;

use crate::netlink::{self, Keeper, NetlinkError, Wanted};

const TABLE: TableId = TableId::inet("clustermesh_plaintext");
/// While the records are incomplete, earlier routes stay, and [`TABLE`] with them. This one guards the new routes meanwhile.
const INTERIM_TABLE: TableId = TableId::inet("clustermesh_plaintext_interim");

/// Both tables.
pub struct KillSwitch {
    settled: KeptTable,
    interim: KeptTable,
}

impl Default for KillSwitch {
    fn default() -> Self {
        Self {
            settled: KeptTable::new(TABLE),
            interim: KeptTable::new(INTERIM_TABLE),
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
            keeper: Keeper::new(id),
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

/// Removes both tables without an agent.
pub async fn remove_kill_switch() -> Result<(), NetlinkError> {
    netlink::delete_table(TABLE).await?;
    netlink::delete_table(INTERIM_TABLE).await
}

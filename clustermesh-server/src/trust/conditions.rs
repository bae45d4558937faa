//! Coming expiries, unusable CA files, locked-out peers and stalled rotations.

use clustermesh_client::trust::near_expiry;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::certificates::{
    CA_UNUSABLE, PEER_LOCKED_OUT, ROTATION_STALLED, of_expiry,
};
use clustermesh_conditions::catalogue::settings::PEER_ENTRY_IGNORED;
use clustermesh_decisions::trust::orders;
use clustermesh_process::TlsMaterial;

use super::{Trust, expiries, now_seconds};

/// Holders that one condition names.
const NAMED_MAX: usize = 5;

impl Trust {
    /// Returns the conditions that hold now. Agents report their own certificates.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        let config = self.config();
        let own = TlsMaterial::from(config.server_tls_paths());
        let replica = config
            .replica
            .iter()
            .map(|section| ("replicas".to_owned(), section.tls_paths(&config.tls).into()));
        let peers = config
            .listed_peers()
            .map(|peer| (format!("peer {}", peer.name), config.peer_tls(peer)));
        let others = replica.chain(peers).filter(|(_, paths)| *paths != own);
        let all = [("server".to_owned(), own.clone())]
            .into_iter()
            .chain(others);
        let mut found = Vec::from_iter(all.filter_map(|(object, paths)| {
            let (is_past, cause) = near_expiry(&paths)?;
            Some(of_expiry(is_past).raise(object, cause))
        }));
        let workload_ca = config
            .spiffe
            .as_ref()
            .and_then(|section| std::fs::read_to_string(&section.ca_cert).ok());
        found.extend(workload_ca.and_then(|pem| expiries::of_workload_ca(&pem, now_seconds())));
        let fault = self.files.progress.lock().fault.clone();
        let fault = fault.or_else(|| self.next_fault.lock().clone());
        found.extend(fault.map(|cause| CA_UNUSABLE.raise("CA", cause)));
        let view = self.files.view();
        for peer in self.peers_with_only(|seen| view.locks_out(seen)) {
            let cause = "its certificate is revoked, or is of a removed CA";
            found.push(PEER_LOCKED_OUT.raise(format!("peer {peer}"), cause));
        }
        for peer in &config.members.ignored {
            let cause = "the roster has removed or replaced one of the two clusters, so this entry of [[peers]] is ignored";
            found.push(PEER_ENTRY_IGNORED.raise(format!("peer {peer}"), cause));
        }
        for peer in &config.members.disconnected {
            let cause = "`clustermesh disconnect` has removed it, so the entry that a backup or manifest has brought back is ignored. `clustermesh connect` makes a new one";
            found.push(PEER_ENTRY_IGNORED.raise(format!("peer {peer}"), cause));
        }
        if self.read(orders).is_pending() {
            let mut blocking = self.status().holders;
            blocking.retain(|holder| holder.blocks);
            let names = blocking
                .iter()
                .take(NAMED_MAX)
                .map(|holder| format!("{} {}", holder.kind, holder.name));
            let more = if blocking.len() > NAMED_MAX {
                " and others"
            } else {
                ""
            };
            let cause = format!(
                "the change waits for {}{more}",
                Vec::from_iter(names).join(", ")
            );
            found.extend((!blocking.is_empty()).then(|| ROTATION_STALLED.raise("CA", cause)));
        }
        found
    }
}

//! Migrates a store that lacks [`Change::UnlimitedVmReturn`].
//!
//! There, a machine's key is void seven days after its certificate has expired, so operators had no need to revoke retired VMs.

use clustermesh_api::changes::Change;
use clustermesh_api::keys::RecordKey;
use clustermesh_api::records::ClusterConfig;

use super::{EnrolmentError, machines, plan_revoke_machine};
use crate::allocate::Plan;
use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

const AWAY_MS_MAX: i64 = 7 * 24 * 3_600 * 1_000;

/// Plans the revocation of one machine whose key is void. The result is its name; `None` if there is no such machine.
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_revoke_lapsed(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    now_unix_ms: i64,
) -> Result<Plan<Option<String>>, EnrolmentError> {
    let mut draft = Draft::new(reader);
    let key = keys::bytes(&RecordKey::ClusterConfig {
        cluster: settings.name.clone(),
    });
    let config = reader
        .get(&key)
        .and_then(|kv| ClusterConfig::decode(&kv.value).ok());
    let mut result = None;
    if config.is_some_and(|config| !config.has(Change::UnlimitedVmReturn)) {
        let downtime = Downtime::read(reader, now_unix_ms);
        let lapsed = machines(reader).into_iter().find(|(_, known)| {
            !known.revoked
                && downtime.uptime_ms_since(known.certificate_expires_unix_ms) >= AWAY_MS_MAX
        });
        if let Some((name, _)) = lapsed {
            draft.guard(key);
            draft.absorb(plan_revoke_machine(reader, settings, &name)?.txn);
            result = Some(name);
        }
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result,
    })
}

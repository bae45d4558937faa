//! A peer that begins or ends to publish endpoint slices.
//!
//! Agents take its backends either from slices or from service records, as its configuration says. Until the copy has
//! all records of the new mode, its configuration keeps the earlier one. Otherwise services would lose these backends
//! for a while.

use bytes::Bytes;
use clustermesh_api::records::{ClusterConfig, EndpointSlicesExportMode};
use clustermesh_decisions::Reader;

use super::status::config_key;
use crate::mesh::reader::StateReader;
use crate::store::Store;

/// The mode by which agents read the peer's copy, if `config` of the peer has another one.
pub(super) fn earlier_mode(
    store: &Store,
    peer: &str,
    config: &[u8],
) -> Option<EndpointSlicesExportMode> {
    let copy = store.read(|state| StateReader(state).get(&config_key(peer)))?;
    let earlier = mode(&copy.value)?;
    (mode(config)? != earlier).then_some(earlier)
}

/// The configuration with another mode, if one is given.
pub(super) fn in_mode(config: &Bytes, mode: Option<&EndpointSlicesExportMode>) -> Bytes {
    match (mode, ClusterConfig::decode(config)) {
        (Some(mode), Ok(mut config)) => {
            config.capabilities.endpoint_slices_export_mode = mode.clone();
            config.encode()
        }
        _ => config.clone(),
    }
}

fn mode(config: &[u8]) -> Option<EndpointSlicesExportMode> {
    let config = ClusterConfig::decode(config).ok()?;
    Some(config.capabilities.endpoint_slices_export_mode)
}

//! Addresses of the mesh that no record explains: strict mode lets nothing in clear go to them or come from them.
//!
//! A second trie holds the mesh's prefixes, learnt by the agent (`node/core/src/encryption/mesh_prefixes.rs`) or listed by the operator. It is
//! asked only where the ipcache has no answer, so packets of known nodes pay nothing for it. Incoming packets are checked at the
//! underlay, outgoing ones there and at the pod.

use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    Address, CONFIG_STRICT, DropReason, MESH_PODS, MESH_VIRTUAL, NodeConfig,
};

use crate::maps::MESH;
use crate::packet::parse::Words;

/// A `MeshKey`, written by words.
#[repr(C)]
struct PrefixKey {
    prefix_len_bits: u32,
    address: [u32; 4],
}

/// `MESH_*` bits of an address that the ipcache does not know; 0 = not of the mesh, or no strict mode.
#[inline(always)]
pub fn unknown(config: &NodeConfig, address: &Words) -> u32 {
    if config.flags & CONFIG_STRICT == 0 {
        return 0;
    }
    let key = PrefixKey {
        prefix_len_bits: 128,
        address: address.0,
    };
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<Address> = unsafe { &*core::ptr::from_ref(&key).cast() };
    MESH.get(key).map_or(0, |value| value.flags)
}

/// True for an address at which there should be a pod or a service.
#[inline(always)]
pub const fn is_workloads(flags: u32) -> bool {
    flags & (MESH_PODS | MESH_VIRTUAL) != 0
}

/// Refuses what comes to a pod from such an address.
///
/// # Errors
/// `MeshUnknown`.
#[inline(always)]
pub fn refuse_source(config: &NodeConfig, address: &Words) -> Result<(), DropReason> {
    refuse(unknown(config, address))
}

/// Refuses packets of a pod to such an address. Those for a service may go to the host, which can know the service.
///
/// # Errors
/// `MeshUnknown`.
#[inline(always)]
pub fn refuse_destination(config: &NodeConfig, address: &Words) -> Result<(), DropReason> {
    refuse(unknown(config, address) & !MESH_VIRTUAL)
}

#[inline(always)]
const fn refuse(flags: u32) -> Result<(), DropReason> {
    if flags == 0 {
        Ok(())
    } else {
        Err(DropReason::MeshUnknown)
    }
}

//! Paths and names on which the agent and the CNI plugin must agree, also across releases.

use std::path::{Path, PathBuf};

use crate::ipam::Attachment;

/// The agent's `state_dir`, unless it is configured.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/clustermesh/node";
/// The agent's `run_dir`, unless it is configured.
pub const DEFAULT_RUN_DIR: &str = "/run/clustermesh";
/// The agent's socket, in `run_dir`.
pub const SOCKET_NAME: &str = "agent.sock";
/// The directory of queued DELs, in `state_dir`.
pub const QUEUE_NAME: &str = "cni-queue";

/// Returns the name of an attachment's host end: `cm` and 12 hexadecimal digits.
#[must_use]
pub fn interface_name(attachment: &Attachment) -> String {
    // FNV-1a, 64 bits. It is the same in all builds. A collision makes ADD fail.
    let bytes = attachment
        .container_id
        .bytes()
        .chain([0])
        .chain(attachment.ifname.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("cm{:012x}", hash & 0xffff_ffff_ffff)
}

/// Returns whether a name has the form of an [`interface_name`].
#[must_use]
pub fn is_interface_name(name: &str) -> bool {
    name.strip_prefix("cm")
        .is_some_and(|digits| digits.len() == 12 && digits.bytes().all(|of| of.is_ascii_hexdigit()))
}

/// Returns the path of the file in which the plugin leaves the DEL of an attachment.
#[must_use]
pub fn queued_del_file(queue: &Path, attachment: &Attachment) -> PathBuf {
    queue.join(format!("{}.json", interface_name(attachment)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_end_is_named_by_container_and_interface() {
        let name = |container_id: &str, ifname: &str| {
            interface_name(&Attachment {
                container_id: container_id.to_owned(),
                ifname: ifname.to_owned(),
            })
        };
        assert_eq!(name("a", "eth0").len(), 14);
        assert_eq!(name("a", "eth0"), name("a", "eth0"));
        assert_ne!(name("a", "eth0"), name("a", "eth1"));
        assert_ne!(name("ab", "c"), name("a", "bc"));
    }
}

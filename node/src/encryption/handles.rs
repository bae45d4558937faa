//! Everything that the task of keys and devices needs.

use std::sync::Arc;

use rtnetlink::Handle;

use super::devices::Encryption;
use crate::contract::node::Node;

/// Everything that the task of keys and devices needs.
#[derive(Clone)]
pub struct Handles {
    /// This node.
    pub node: Node,
    /// The keys and devices.
    pub encryption: Arc<Encryption>,
    /// Connection to the kernel's network configuration.
    pub netlink: Handle,
}

//! The choice between SNAT and direct server return (DSR).

use serde::{Deserialize, Serialize};

use crate::records::{PROTOCOL_TCP, ServiceDeclaration};

/// How external traffic reaches a backend on another node.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Replies return through the first node.
    #[default]
    Snat,
    /// The backend's node replies to the client.
    Dsr,
    /// DSR for TCP, and SNAT for UDP.
    Hybrid,
}

/// A node's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The mode of Services that name none.
    pub mode: Mode,
    /// Whether a Service may name its own. Only the operator knows whether the network carries direct replies.
    pub by_annotation: bool,
}

impl Forwarding {
    /// Whether any Service can have DSR.
    #[must_use]
    pub fn allows_dsr(self) -> bool {
        self.by_annotation || self.mode != Mode::Snat
    }

    /// The mode of a Service.
    ///
    /// # Errors
    /// The remedy, if its annotation is ignored.
    pub fn mode_of(self, service: &ServiceDeclaration) -> Result<Mode, &'static str> {
        let Some(value) = &service.forwarding_mode else {
            return Ok(self.mode);
        };
        let named = match value.to_ascii_lowercase().as_str() {
            "snat" => Mode::Snat,
            "dsr" => Mode::Dsr,
            "hybrid" => Mode::Hybrid,
            _ => return Err("set it to dsr, snat or hybrid"),
        };
        if self.by_annotation || named == self.mode {
            Ok(named)
        } else {
            Err(
                "set the Helm value bpf.lbModeAnnotation, or the agent's load_balancer.mode_annotation",
            )
        }
    }

    pub(super) fn is_dsr(self, service: &ServiceDeclaration, protocol: u8) -> bool {
        match self.mode_of(service).unwrap_or(self.mode) {
            _ if service.is_external_traffic_local => false,
            Mode::Snat => false,
            Mode::Dsr => true,
            Mode::Hybrid => protocol == PROTOCOL_TCP,
        }
    }
}

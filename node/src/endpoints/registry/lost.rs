//! Pods that still run although both copies of the endpoints are lost. Their names are unknown, so only a restart helps them.

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::POD_LOST;
use clustermesh_node_core::endpoints::locations::is_interface_name;
use nix::net::if_::{if_nameindex, if_nametoindex};

use super::{EndpointError, Endpoints};
use crate::base::state::StoredEndpoint;
use crate::netlink;

const CAUSE: &str = "the agent's state files lack this pod, so it has no network; restart it";

impl Endpoints {
    /// Sets their interfaces down. Without its program, the host would route a pod's packets past all policies.
    pub(super) async fn silence_lost(&self, known: &[StoredEndpoint]) -> Result<(), EndpointError> {
        let mut lost = interface_names();
        lost.retain(|name| {
            is_interface_name(name) && known.iter().all(|of| of.host_interface != *name)
        });
        for interface in &lost {
            netlink::set_down(&self.handle, interface).await?;
        }
        self.lost.send_replace(lost);
        Ok(())
    }

    /// Names those that have not been restarted yet.
    pub fn lost(&self) -> Vec<Condition> {
        let (mut lost, known) = (self.lost.borrow().clone(), self.shown.borrow().clone());
        lost.retain(|name| {
            if_nametoindex(name.as_str()).is_ok()
                && known.iter().all(|of| of.host_interface != *name)
        });
        let problem = |name| POD_LOST.raise(format!("pod at interface {name}"), CAUSE);
        lost.into_iter().map(problem).collect()
    }
}

fn interface_names() -> Vec<String> {
    let Ok(all) = if_nameindex() else {
        return Vec::new();
    };
    all.iter()
        .map(|of| of.name().to_string_lossy().into_owned())
        .collect()
}

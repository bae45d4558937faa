//! Guards a known peer against another cluster of the same name, as in a blue-green change.

use anyhow::{Context as _, Result, bail};
use clustermesh_conditions::mesh::PeerPath;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_rpc::v1::MeshStatusResponse;
use clustermesh_rpc::v1::peer_status::State;
use tokio::time::timeout;

use super::{ANSWER_TIMEOUT, client_of, name_of};
use crate::output;

/// Says that `new` replaces a peer of `cluster`. Without `is_forced`, fails unless that peer is gone.
pub(super) async fn check(
    cluster: &Installation,
    new: &Installation,
    is_forced: bool,
) -> Result<()> {
    let name = name_of(new);
    let finding =
        format!("{cluster} already has a peer {name}, with another CA than that of {new}");
    if !is_forced {
        let ask = async { anyhow::Ok(client_of(cluster).await?.mesh_status().await?) };
        let obstacle = match timeout(ANSWER_TIMEOUT, ask)
            .await
            .context("no answer")
            .flatten()
        {
            Ok(status) => sign_of_life(&status, name).map(str::to_owned),
            Err(error) => Some(format!(
                "the server cannot tell whether that peer still runs ({error:#})"
            )),
        };
        if let Some(obstacle) = obstacle {
            bail!(
                "{finding}, and {obstacle}. Nothing was changed. To cut that peer off, add --replace; to keep both, give the new cluster another name"
            );
        }
    }
    output::note(&format!(
        "warning: {finding}. This connection replaces that peer"
    ));
    Ok(())
}

fn sign_of_life(status: &MeshStatusResponse, name: &str) -> Option<&'static str> {
    let peer = status.peers.iter().find(|peer| peer.cluster == name);
    match peer.map_or(State::Connecting, |peer| peer.state()) {
        State::Synced | State::Syncing | State::Refused => Some("that peer's server still answers"),
        State::Connecting => Some("the server has not tried that peer yet"),
        State::Unreachable => {
            (PeerPath::of(status, name).passing > 0).then_some("that peer's nodes still answer")
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{NodeStatus, PeerStatus, ReachabilityReport};

    use super::*;

    #[test]
    fn a_peer_is_gone_only_if_neither_its_server_nor_its_nodes_answer() {
        for (state, answering, is_gone) in [
            (State::Synced, "north", false),
            (State::Connecting, "north", false),
            (State::Unreachable, "west", false),
            (State::Unreachable, "north", true),
        ] {
            let reachability = Some(ReachabilityReport {
                answering: vec![answering.to_owned()],
                ..ReachabilityReport::default()
            });
            let status = MeshStatusResponse {
                peers: vec![PeerStatus {
                    cluster: "west".to_owned(),
                    state: state.into(),
                    ..PeerStatus::default()
                }],
                nodes: vec![NodeStatus {
                    reachability,
                    ..NodeStatus::default()
                }],
                ..MeshStatusResponse::default()
            };
            assert_eq!(
                sign_of_life(&status, "west").is_none(),
                is_gone,
                "{state:?} {answering}"
            );
        }
    }
}

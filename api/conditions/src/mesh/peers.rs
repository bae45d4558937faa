//! The conditions of a peer: the link between the servers, and the path between the nodes.

use clustermesh_api::v1::peer_status::State;
use clustermesh_api::v1::{MeshStatusResponse, PeerStatus};

use super::{PeerPath, Silence, some_of};
use crate::Condition;
use crate::catalogue::mesh::{
    PEER_CUT_OFF, PEER_DISCONNECTED, PEER_MISCONFIGURED, PEER_NODES_DEAD, PEER_RECORDS_REFUSED,
    PEER_SYNCING, PEER_UNVERIFIED,
};

const REVOKED_REMEDY: &str = "the peer has revoked our certificate: connect the clusters again, from a machine whose clock is past the revocation";

/// The remedies for connections of servers to peers, by what their errors contain.
const PEER_REMEDIES: &[(&str, &str)] = &[
    ("CertificateRevoked", REVOKED_REMEDY),
    ("is revoked", REVOKED_REMEDY),
    (
        "UnknownIssuer",
        "`ca` in this server's [[peers]] must name the CA of the peer's server. After a forced rotation there, connect the clusters again",
    ),
    (
        "not valid for name",
        "give a name of the peer's certificate as `server_name` in [[peers]], or issue that certificate anew",
    ),
    (
        "certificate expired",
        "issue a new certificate for the peer's server, or set this server's clock",
    ),
    (
        "not valid yet",
        "set the clocks of both servers from the network",
    ),
    (
        "fatal alert",
        "`tls.ca` of the peer's server must have the CA of our certificate for it, which must not have expired",
    ),
    (
        "permission denied",
        "our certificate for the peer needs O = clustermesh:peer and this cluster's name as OU",
    ),
    (
        "lookup",
        "correct `endpoints` in [[peers]], or give the name an address in the DNS of this server's machine",
    ),
    (
        "refused",
        "is the peer's server running, and does `endpoints` in [[peers]] name its `listen_client`?",
    ),
    (
        "timed out",
        "let the port of the peer's server through firewalls between the clusters. If all its nodes were replaced, connect the clusters again",
    ),
];

pub(super) fn find(
    status: &MeshStatusResponse,
    silence: &Silence,
    peer: &PeerStatus,
) -> Vec<Condition> {
    let object = format!("peer {}", peer.cluster);
    let mut found = Vec::from_iter(link(&object, peer));
    for (reason, count) in &peer.refused_records {
        let cause = format!("the server refuses {count} of its records ({reason})");
        found.push(PEER_RECORDS_REFUSED.raise(&object, cause));
    }
    if peer.nodes == 0 || !silence.has_observers() {
        return found;
    }
    let path = PeerPath::of(status, &peer.cluster);
    let (dead, witnesses) = silence.dead_in(&peer.cluster);
    if path.is_faulty() {
        found.push(
            PEER_CUT_OFF
                .raise(object, path.finding())
                .with_remedy(path.remedy()),
        );
    } else if !dead.is_empty() {
        let (dead, witnesses) = (some_of(dead.into_iter()), some_of(witnesses.into_iter()));
        let cause = format!("probes of {witnesses} get no answer from its nodes {dead}");
        let remedy = format!("check that these nodes run. If they do: {}", path.remedy());
        found.push(PEER_NODES_DEAD.raise(object, cause).with_remedy(remedy));
    } else if path.passing == 0 && !status.stale {
        found.push(PEER_UNVERIFIED.raise(object, path.finding()));
    }
    found
}

fn link(object: &str, peer: &PeerStatus) -> Option<Condition> {
    let state = match peer.state() {
        State::Synced | State::Syncing if !peer.warning.is_empty() => {
            return Some(PEER_MISCONFIGURED.raise(object, &peer.warning));
        }
        State::Synced => return None,
        State::Syncing => return Some(PEER_SYNCING.raise(object, "its records are being copied")),
        State::Connecting => "not connected yet",
        State::Unreachable => "unreachable",
        State::Refused => "refused",
    };
    let cause = format!("{state}: {}", peer.last_error);
    let entry = PEER_DISCONNECTED.raise(object, cause.trim_end_matches(": "));
    Some(
        match PEER_REMEDIES
            .iter()
            .find(|(said, _)| peer.last_error.contains(said))
        {
            Some((_, remedy)) => entry.with_remedy(*remedy),
            None => entry,
        },
    )
}

//! The conditions of a peer: the link between the servers, and the path between the nodes.

use clustermesh_api::records::Timestamp;
use clustermesh_rpc::v1::peer_status::State;
use clustermesh_rpc::v1::{ConnectionFailure, MeshStatusResponse, PeerStatus};

use super::{PeerPath, Silence, some_of};
use crate::catalogue::certificates::{PEER_EXPIRED, PEER_EXPIRING};
use crate::catalogue::mesh::{
    MEETING_POINT_UNUSABLE, PEER_ADDRESS_NOT_ACCEPTED, PEER_CUT_OFF, PEER_DISCONNECTED,
    PEER_MISCONFIGURED, PEER_NODES_DEAD, PEER_RECORDS_REFUSED, PEER_SYNCING, PEER_UNVERIFIED,
};
use crate::{Condition, handshake};

const REPAIR_MEETING_POINT: &str =
    "repair the meeting point. With several in `via`, the loss of one cuts nobody off";

pub(super) fn find(
    status: &MeshStatusResponse,
    silence: &Silence,
    peer: &PeerStatus,
) -> Vec<Condition> {
    let object = format!("peer {}", peer.cluster);
    let outage = meeting_outage(status, peer);
    let mut found = match &outage {
        Some(outage) if peer.state() == State::Unreachable => {
            let entry = PEER_DISCONNECTED.raise(&object, format!("{outage}; {}", peer.last_error));
            vec![entry.with_remedy(REPAIR_MEETING_POINT)]
        }
        _ => Vec::from_iter(link(&object, peer)),
    };
    // A lost peer and a lost meeting point have conditions of their own.
    let has_spare = peer.meeting_points.len() > 1 && is_connected(peer);
    for (name, fault) in &peer.meeting_points {
        if has_spare && !fault.is_empty() && !is_unreachable(status, name) {
            found.push(MEETING_POINT_UNUSABLE.raise(&object, fault));
        }
    }
    if peer.lacks_stable_address {
        found.push(crate::servers::no_stable_address(&peer.cluster));
    }
    found.extend(expiry(&object, peer));
    for (reason, count) in &peer.refused_records {
        found.push(refused(&object, reason, *count));
    }
    if peer.nodes == 0 || !silence.has_observers() {
        return found;
    }
    let path = PeerPath::of(status, &peer.cluster);
    let (dead, witnesses) = silence.dead_in(&peer.cluster);
    if let Some(rejection) = path.rejection.filter(|_| path.is_faulty()) {
        let cause = format!("it {rejection}; {}", path.finding());
        found.push(PEER_CUT_OFF.raise(object, cause).with_remedy(path.remedy()));
    } else if let Some(outage) = outage.filter(|_| path.is_faulty()) {
        let entry = PEER_CUT_OFF.raise(object, format!("{outage}; {}", path.finding()));
        found.push(entry.with_remedy(REPAIR_MEETING_POINT));
    } else if path.is_faulty() {
        let list = if peer.of_roster {
            "`clustermesh mesh members`"
        } else {
            "[[peers]]"
        };
        let remedy = format!(
            "check that its nodes run. If they do: {}. The peer must also have this cluster in its {list}",
            path.remedy()
        );
        found.push(
            PEER_CUT_OFF
                .raise(object, path.finding())
                .with_remedy(remedy),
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

fn refused(object: &str, reason: &str, count: u64) -> Condition {
    let cause = format!("the server refuses {count} of its records ({reason})");
    let (finding, remedy) = match reason {
        "tunnel-address-taken" => (
            "the tunnel addresses of these nodes are in use here, and they got no spare ones",
            "set `relay` in both clusters, or give those nodes other addresses. The server's log names them",
        ),
        "unmapped" => (
            "no mapped addresses are left for the pods of these nodes",
            "remove a peer, or set a larger `cluster.mapped_pool` around the present one",
        ),
        "address-not-accepted" => {
            let cause =
                format!("{count} of its nodes are outside the subnets in which it was first seen");
            return PEER_ADDRESS_NOT_ACCEPTED.raise(object, cause);
        }
        _ => return PEER_RECORDS_REFUSED.raise(object, cause),
    };
    let entry = PEER_RECORDS_REFUSED.raise(object, format!("{cause}: {finding}"));
    entry.with_remedy(remedy)
}

fn is_unreachable(status: &MeshStatusResponse, cluster: &str) -> bool {
    let mut peers = status.peers.iter();
    peers.any(|peer| peer.cluster == cluster && peer.state() == State::Unreachable)
}

/// Names the peer's meeting points if all are down. One without a quorum is unreachable too, but its dials succeed.
fn meeting_outage(status: &MeshStatusResponse, peer: &PeerStatus) -> Option<String> {
    let mut points = peer.meeting_points.iter();
    if !points.all(|(name, fault)| !fault.is_empty() && is_unreachable(status, name)) {
        return None;
    }
    let names = Vec::from_iter(peer.meeting_points.keys().map(String::as_str));
    let subject = match names.as_slice() {
        [] => return None,
        [name] => format!("its only meeting point, {name}, is"),
        names => format!("its meeting points {} are", names.join(" and ")),
    };
    Some(format!(
        "{subject} unreachable, so the peer itself may be healthy"
    ))
}

pub(super) fn is_connected(peer: &PeerStatus) -> bool {
    matches!(peer.state(), State::Synced | State::Syncing)
}

fn expiry(object: &str, peer: &PeerStatus) -> Option<Condition> {
    let end_ms = peer.expires_unix_seconds.saturating_mul(1_000);
    let (kind, verb) = if end_ms < peer.last_contact_unix_ms {
        (PEER_EXPIRED, "expired")
    } else {
        (PEER_EXPIRING, "expires")
    };
    (end_ms != 0 && is_connected(peer)).then(|| {
        let date = Timestamp::from_unix_ms(end_ms).0;
        kind.raise(
            object,
            format!("its server's certificate or CA {verb} on {date}"),
        )
    })
}

pub(super) fn link(object: &str, peer: &PeerStatus) -> Option<Condition> {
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
    // Our own attempts say nothing about a peer that dials in.
    if let Some(diagnosis) = handshake::diagnose(peer.handshake_failure())
        .filter(|_| peer.failure() < ConnectionFailure::UnknownIssuer)
    {
        let cause = format!(
            "{state}: {}; TLS handshakes from its address fail: {}",
            peer.last_error, diagnosis.cause
        );
        return Some(
            PEER_DISCONNECTED
                .raise(object, cause)
                .with_remedy(diagnosis.remedy),
        );
    }
    let cause = format!("{state}: {}", peer.last_error);
    let entry = PEER_DISCONNECTED.raise(object, cause.trim_end_matches(": "));
    let remedy = if peer.of_roster {
        remedy_for_member(peer.failure())
    } else {
        remedy(peer.failure())
    };
    Some(entry.with_remedy(remedy))
}

/// A member has no entry in `[[peers]]`, and no certificate of the pair.
fn remedy_for_member(failure: ConnectionFailure) -> &'static str {
    match failure {
        ConnectionFailure::Unresolved
        | ConnectionFailure::PortClosed
        | ConnectionFailure::NotTls
        | ConnectionFailure::NoAnswer => {
            "check that its servers run, and that this cluster reaches the entry point that `clustermesh mesh members` shows. \
             If that cluster is gone, run `clustermesh mesh remove NAME` in a founder"
        }
        ConnectionFailure::Expired | ConnectionFailure::NotYetValid => remedy(failure),
        _ => {
            "check that its servers run, and compare `clustermesh mesh members` in both clusters. If one of them is missing there or has a new CA, \
             run `clustermesh mesh leave --force` in it, and invite it again"
        }
    }
}

fn remedy(failure: ConnectionFailure) -> &'static str {
    match failure {
        ConnectionFailure::Other | ConnectionFailure::BadCertificate => PEER_DISCONNECTED.remedy,
        ConnectionFailure::Unresolved => {
            "correct `endpoints` in [[peers]], or give the name an address in the DNS of this server's machine"
        }
        ConnectionFailure::PortClosed | ConnectionFailure::NotTls => {
            "is the peer's server running, and does `endpoints` in [[peers]] name its `listen_client`?"
        }
        ConnectionFailure::NoAnswer => {
            "let the port of the peer's server through firewalls between the clusters. If all its nodes were replaced, connect the clusters again"
        }
        ConnectionFailure::UnknownIssuer => {
            "`ca` in this server's [[peers]] must name the CA of the peer's server. After a forced rotation there, connect the clusters again"
        }
        ConnectionFailure::WrongName => {
            "give a name of the peer's certificate as `server_name` in [[peers]], or issue that certificate anew"
        }
        ConnectionFailure::Expired => {
            "issue a new certificate for the peer's server, or set this server's clock"
        }
        ConnectionFailure::NotYetValid => "set the clocks of both servers from the network",
        ConnectionFailure::ClientRejected
        | ConnectionFailure::ClientExpired
        | ConnectionFailure::ClientUnknownIssuer => {
            "`tls.ca` of the peer's server must have the CA of our certificate for it, which must not have expired"
        }
        ConnectionFailure::ClientRevoked => {
            "the peer has revoked our certificate: connect the clusters again, from a machine whose clock is past the revocation"
        }
        ConnectionFailure::Denied => {
            "the peer must list this cluster. Our certificate for it needs O = clustermesh:peer and this cluster's name as OU. If it is revoked, connect the clusters again, from a machine whose clock is past the revocation"
        }
    }
}

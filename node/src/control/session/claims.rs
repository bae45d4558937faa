//! Claims of endpoints: those that this session has sent to the server, and its answers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_rpc::v1::session_request::Message as Request;
use clustermesh_rpc::v1::session_response::Message as Response;
use clustermesh_rpc::v1::{DeleteEndpoint, SyncEndpoints, UpsertEndpoint};
use tracing::warn;

use crate::base::state::StoredEndpoint;

/// Limit of refusals that are remembered, so that each is logged only once.
const REFUSALS_LOGGED_MAX: usize = 1_024;

/// Subject of a request.
enum Pending {
    Sync(Vec<Attachment>),
    Upsert(Attachment),
    /// Readiness of these addresses.
    Readiness(Vec<IpAddr>),
    Other(&'static str),
}

fn object_of(attachment: &Attachment) -> String {
    format!("endpoint of container {}", attachment.container_id)
}

/// Claims of one session.
#[derive(Default)]
pub struct Claims {
    next_request: u64,
    pending: HashMap<u64, Pending>,
    /// Endpoints sent to the server, answered or not.
    claimed: HashMap<Attachment, Vec<IpAddr>>,
    /// A node's router addresses, which need no claim.
    routers: Vec<IpAddr>,
    stored: HashSet<Attachment>,
    refused: HashSet<Attachment>,
    /// Addresses whose readiness is held back, or was in a refused report.
    lacks_readiness: BTreeSet<IpAddr>,
    /// The last refusal of each object that was logged.
    logged: HashMap<String, String>,
}

impl Claims {
    /// Those of a node with these router addresses, before its first request.
    pub fn new(routers: Vec<IpAddr>) -> Self {
        Self {
            routers,
            ..Self::default()
        }
    }

    fn request(&mut self, pending: Pending) -> u64 {
        self.next_request += 1;
        self.pending.insert(self.next_request, pending);
        self.next_request
    }

    /// Returns a request number for a report of these addresses' readiness.
    pub fn readiness_request(&mut self, addresses: Vec<IpAddr>) -> u64 {
        self.request(Pending::Readiness(addresses))
    }

    /// Whether the server can take a report of this address's readiness. If not, the report waits as a refused one does:
    /// the endpoint is either deleted, or its claim is still to come.
    pub fn may_report(&mut self, address: IpAddr) -> bool {
        let is_claimed = self.routers.contains(&address)
            || self.claimed.values().any(|all| all.contains(&address));
        if !is_claimed {
            self.lacks_readiness.insert(address);
        }
        is_claimed
    }

    /// Returns the complete set of endpoints, which is the first message of a session.
    pub fn sync(&mut self, present: &[StoredEndpoint]) -> Request {
        self.claimed = present
            .iter()
            .map(|e| (e.attachment.clone(), e.addresses.clone()))
            .collect();
        let attachments = present.iter().map(|e| e.attachment.clone()).collect();
        let request_id = self.request(Pending::Sync(attachments));
        Request::SyncEndpoints(SyncEndpoints {
            request_id,
            endpoints: present.iter().map(|e| upsert(0, e)).collect(),
        })
    }

    /// Returns the claims that differ from the present endpoints. Removals come first, because their addresses may be
    /// in use again.
    pub fn update(&mut self, present: &[StoredEndpoint]) -> Vec<Request> {
        let by_attachment: HashMap<&Attachment, &StoredEndpoint> =
            present.iter().map(|e| (&e.attachment, e)).collect();
        let gone: Vec<Attachment> = self
            .claimed
            .iter()
            .filter(|(attachment, addresses)| {
                by_attachment
                    .get(attachment)
                    .is_none_or(|endpoint| &endpoint.addresses != *addresses)
            })
            .map(|(attachment, _)| attachment.clone())
            .collect();
        let mut requests = Vec::new();
        for attachment in gone {
            let addresses = self.claimed.remove(&attachment).unwrap_or_default();
            self.stored.remove(&attachment);
            let request_id = self.request(Pending::Other("removal of an endpoint"));
            requests.push(Request::DeleteEndpoint(DeleteEndpoint {
                request_id,
                addresses: addresses.iter().map(ToString::to_string).collect(),
            }));
        }
        for endpoint in present {
            if self.claimed.contains_key(&endpoint.attachment) {
                continue;
            }
            self.claimed
                .insert(endpoint.attachment.clone(), endpoint.addresses.clone());
            let request_id = self.request(Pending::Upsert(endpoint.attachment.clone()));
            requests.push(Request::UpsertEndpoint(upsert(request_id, endpoint)));
        }
        requests
    }

    /// Handles an answer of the server.
    pub fn answer(&mut self, response: Option<Response>) {
        match response {
            Some(Response::Ack(ack)) => match self.pending.remove(&ack.request_id) {
                Some(Pending::Sync(attachments)) => {
                    let claimed = &self.claimed;
                    self.stored
                        .extend(attachments.into_iter().filter(|a| claimed.contains_key(a)));
                }
                Some(Pending::Upsert(attachment)) if self.claimed.contains_key(&attachment) => {
                    self.logged.remove(&object_of(&attachment));
                    self.stored.insert(attachment);
                }
                _ => {}
            },
            Some(Response::Refused(refused)) => {
                let object = match self.pending.remove(&refused.request_id) {
                    Some(Pending::Upsert(attachment)) => {
                        let object = object_of(&attachment);
                        self.refused.insert(attachment);
                        object
                    }
                    Some(Pending::Sync(attachments)) => {
                        // One of these endpoints is at fault, so each is claimed separately.
                        self.refused.extend(attachments);
                        "all endpoints".to_owned()
                    }
                    Some(Pending::Readiness(addresses)) => {
                        let object = match addresses[..] {
                            [address] => format!("readiness of {address}"),
                            _ => "report of readiness".to_owned(),
                        };
                        self.lacks_readiness.extend(addresses);
                        object
                    }
                    Some(Pending::Other(what)) => what.to_owned(),
                    None => "an unknown request".to_owned(),
                };
                // A refusal that repeats every second is logged only once.
                if self.logged.get(&object) != Some(&refused.message) {
                    warn!(
                        object,
                        reason = ?refused.reason(),
                        message = refused.message,
                        "the server refuses to record this object"
                    );
                    if self.logged.len() >= REFUSALS_LOGGED_MAX {
                        self.logged.clear();
                    }
                    self.logged.insert(object, refused.message);
                }
            }
            Some(
                Response::Welcome(_)
                | Response::Heartbeat(_)
                | Response::Membership(_)
                | Response::CallBack(_),
            )
            | None => {}
        }
    }

    /// Returns why the server refuses to record an endpoint.
    pub fn refusal(&self, attachment: &Attachment) -> Option<&str> {
        self.logged.get(&object_of(attachment)).map(String::as_str)
    }

    /// Returns a number that changes when a refusal begins or ends.
    pub fn refusals(&self) -> usize {
        self.logged.len()
    }

    /// Forgets refused claims, so that they are made again.
    pub fn forget_refused(&mut self) {
        for attachment in self.refused.drain() {
            self.claimed.remove(&attachment);
        }
    }

    /// Returns the addresses whose readiness the server has refused since the last call. Each needs a report of its own,
    /// after the claims: the server refuses a whole report for one address that it does not know.
    pub fn take_lacks_readiness(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.lacks_readiness)
    }

    /// Returns the endpoints that the server has stored.
    pub fn stored(&self) -> &HashSet<Attachment> {
        &self.stored
    }
}

fn upsert(request_id: u64, endpoint: &StoredEndpoint) -> UpsertEndpoint {
    UpsertEndpoint {
        request_id,
        namespace: endpoint.namespace.clone(),
        name: endpoint.name.clone(),
        addresses: endpoint.addresses.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{Ack, Refused};

    use super::*;
    use crate::fixture::stored_pod;

    fn endpoint(id: &str, ip: &str) -> StoredEndpoint {
        StoredEndpoint {
            addresses: vec![ip.parse().unwrap()],
            ..stored_pod(id)
        }
    }

    #[test]
    fn only_differences_are_told_after_the_first_sync() {
        let mut claims = Claims::default();
        let first = [endpoint("a", "10.1.0.4")];
        assert!(matches!(claims.sync(&first), Request::SyncEndpoints(_)));
        assert!(claims.update(&first).is_empty());
        let next = [endpoint("b", "10.1.0.4")];
        let requests = claims.update(&next);
        assert!(matches!(
            requests.as_slice(),
            [Request::DeleteEndpoint(_), Request::UpsertEndpoint(_)]
        ));
        assert!(claims.update(&next).is_empty());
    }

    #[test]
    fn a_claim_is_stored_when_it_is_acknowledged() {
        let mut claims = Claims::default();
        let present = [endpoint("a", "10.1.0.4")];
        claims.sync(&present);
        assert!(claims.stored().is_empty());
        claims.answer(Some(Response::Ack(Ack {
            request_id: 1,
            revision: 5,
        })));
        assert_eq!(claims.stored().len(), 1);
        claims.update(&[]);
        assert!(claims.stored().is_empty());
    }

    #[test]
    fn a_refused_claim_is_made_again() {
        let mut claims = Claims::default();
        claims.sync(&[]);
        let present = [endpoint("a", "10.1.0.4")];
        assert_eq!(claims.update(&present).len(), 1);
        claims.answer(Some(Response::Refused(Refused {
            request_id: 2,
            reason: 2,
            message: "no such workload".to_owned(),
        })));
        assert!(claims.update(&present).is_empty());
        claims.forget_refused();
        // No removal is sent, because the server never had the endpoint.
        assert!(matches!(
            claims.update(&present).as_slice(),
            [Request::UpsertEndpoint(_)]
        ));
    }

    #[test]
    fn a_refused_report_of_readiness_is_made_again_once() {
        let mut claims = Claims::default();
        let addresses = [4, 5].map(|number| IpAddr::from([10, 1, 0, number]));
        let request_id = claims.readiness_request(addresses.to_vec());
        assert!(claims.take_lacks_readiness().is_empty());
        claims.answer(Some(Response::Refused(Refused {
            request_id,
            reason: 2,
            message: "no endpoint with this address".to_owned(),
        })));
        assert_eq!(claims.take_lacks_readiness(), addresses.into());
        assert!(claims.take_lacks_readiness().is_empty());
    }
}

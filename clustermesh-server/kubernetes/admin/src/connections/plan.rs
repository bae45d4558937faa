//! Compares the clusters that objects declare with those that this cluster knows. Pure.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::Endpoint;
use clustermesh_api::limits::MAX_PEERS;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::peer_secret::Peer;
use clustermesh_api::reach::{Access, Reach, Via, reach};
use clustermesh_api::stand_in::check_accepted;
use clustermesh_kubernetes_core::peers::accepted::covers;
use clustermesh_kubernetes_core::peers::{Clash, Facts, clashes, earlier_names, host};
use clustermesh_process::{CertificateSubject, Organisation};
use ipnetwork::IpNetwork;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::ConnectionSpec;

/// The server's limit of addresses per cluster.
const ENDPOINTS_MAX: usize = 16;
/// No mesh has a higher number, however it divides its identities.
const CLUSTER_ID_MAX: u32 = 511;

/// Why a connection is not accepted. Then the cluster stays connected as it was.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The object itself is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The clusters have something in common that must differ.
    #[error("{}", sentence(.0))]
    Clashes(Vec<Clash>),
}

fn sentence(clashes: &[Clash]) -> String {
    let texts: Vec<_> = clashes.iter().map(Clash::to_string).collect();
    texts.join("; ")
}

impl Fault {
    /// One word for the condition.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "Invalid",
            Self::Clashes(_) => "Clash",
        }
    }
}

/// An object, as far as it can be used.
pub struct Declared {
    /// Name of the object and of the other cluster.
    pub name: String,
    /// That cluster.
    pub peer: Result<Peer, Fault>,
}

/// Changes to the Secret of peers.
#[derive(Default)]
pub struct Plan {
    /// Entries to write.
    pub write: BTreeMap<String, Peer>,
    /// Entries to remove.
    pub remove: BTreeSet<String>,
    /// Outcome for each object.
    pub verdicts: BTreeMap<String, Result<(), Fault>>,
}

/// Plans the changes that make `known` what `declared` wants. `declared` has all objects that exist. Clusters that
/// `clustermesh connect` has written stay.
#[must_use]
pub fn plan(own: &Facts, known: &BTreeMap<String, Peer>, declared: &[Declared]) -> Plan {
    let names: BTreeSet<&str> = declared.iter().map(|one| one.name.as_str()).collect();
    let mut left = known.clone();
    left.retain(|name, peer| !peer.declared || names.contains(name.as_str()));
    let gone = known.keys().filter(|name| !left.contains_key(*name));
    let mut plan = Plan {
        remove: gone.cloned().collect(),
        ..Plan::default()
    };
    for one in declared {
        let accepted = one.peer.clone().and_then(|peer| {
            let earlier = accept(own, &left, &names, &one.name, &peer)?;
            Ok((peer, earlier))
        });
        let verdict = accepted.map(|(peer, earlier)| {
            for name in earlier {
                left.remove(&name);
                plan.remove.insert(name);
            }
            if left.get(&one.name) != Some(&peer) {
                plan.write.insert(one.name.clone(), peer.clone());
            }
            left.insert(one.name.clone(), peer);
        });
        plan.verdicts.insert(one.name.clone(), verdict);
    }
    plan
}

/// Refuses each peer whose `via` names a cluster without an entry point. It may be known already, or be declared with it.
pub fn refuse_unknown_via(known: &BTreeMap<String, Peer>, declared: &mut [Declared]) {
    let readable = declared
        .iter()
        .filter_map(|one| Some((&one.name, one.peer.as_ref().ok()?)));
    let entry_points: BTreeSet<String> = readable
        .chain(known)
        .filter(|(_, peer)| peer.has_entry_point())
        .map(|(name, _)| name.clone())
        .collect();
    for one in declared {
        let via = one.peer.as_ref().map(Peer::meeting_points);
        let checked = via
            .unwrap_or_default()
            .check(|name| entry_points.contains(name));
        if let Err(error) = checked {
            one.peer = Err(Fault::Invalid(error.to_string()));
        }
    }
}

/// Checks that a declared cluster differs from this one and from all that it knows. Returns the names that the declared
/// cluster had before.
fn accept(
    own: &Facts,
    known: &BTreeMap<String, Peer>,
    declared: &BTreeSet<&str>,
    name: &str,
    peer: &Peer,
) -> Result<Vec<String>, Fault> {
    let facts = Facts {
        name: name.to_owned(),
        id: peer.id,
        pod_cidrs: peer.pod_cidrs.clone(),
        // Of its nodes only those of its servers are known.
        nodes: peer.endpoints.iter().filter_map(|url| host(url)).collect(),
        endpoints: peer.endpoints.clone(),
    };
    let mut others = known.clone();
    let earlier: Vec<String> = earlier_names(known, &facts, &peer.ca)
        .into_iter()
        .filter(|earlier| !declared.contains(earlier.as_str()))
        .cloned()
        .collect();
    others.retain(|other, _| !earlier.contains(other));
    // The server would refuse its whole configuration.
    if others.len() >= MAX_PEERS && !others.contains_key(name) {
        return Err(Fault::Invalid(format!(
            "this cluster has {MAX_PEERS} other peers, which is the server's limit; remove one"
        )));
    }
    let found = clashes(own, &others, &facts, peer.allow_overlap, peer.relay);
    if found.is_empty() {
        Ok(earlier)
    } else {
        Err(Fault::Clashes(found))
    }
}

/// Reads an object. `key` belongs to the certificates that other clusters give to this one, which is called `own`.
///
/// # Errors
/// A field cannot be used. The error names it.
pub fn read(own: &str, key: &str, name: &str, spec: &ConnectionSpec) -> Result<Peer, Fault> {
    let facts = read_facts(own, None, name, spec)?;
    check_holder(own, &spec.certificate)?;
    Ok(Peer {
        ca: spec.ca.clone(),
        certificate: spec.certificate.clone(),
        key: key.to_owned(),
        ..facts
    })
}

/// Reads all but the certificates. `own_access` says how others dial the cluster `own`, if that is known.
pub(super) fn read_facts(
    own: &str,
    own_access: Option<&Access>,
    name: &str,
    spec: &ConnectionSpec,
) -> Result<Peer, Fault> {
    let invalid = Fault::Invalid;
    check_cluster_name(name).map_err(|error| invalid(format!("metadata.name: {error}")))?;
    if !(1..=CLUSTER_ID_MAX).contains(&spec.cluster_id) {
        return Err(invalid(format!("clusterID must be 1 to {CLUSTER_ID_MAX}")));
    }
    let pod_cidrs = read_ranges("podCIDRs", &spec.pod_cidrs)?;
    let accepted_pod_cidrs = spec
        .accepted_pod_cidrs
        .as_ref()
        .map(|texts| read_ranges("acceptedPodCIDRs", texts))
        .transpose()?;
    // The server would refuse its whole configuration.
    check_accepted(
        accepted_pod_cidrs.as_deref().unwrap_or_default(),
        &pod_cidrs,
    )
    .map_err(|error| invalid(format!("acceptedPodCIDRs: {error}")))?;
    if !spec.allow_overlap
        && let Some(accepted) = &accepted_pod_cidrs
        && let Some(range) = pod_cidrs
            .iter()
            .find(|range| range.is_ipv4() && !covers(accepted, **range))
    {
        return Err(invalid(format!(
            "{range} is not in acceptedPodCIDRs, and mapping it needs allowOverlap in both clusters"
        )));
    }
    if pod_cidrs.is_empty() {
        return Err(invalid("podCIDRs names no range".to_owned()));
    }
    if !(usize::from(!spec.relay)..=ENDPOINTS_MAX).contains(&spec.endpoints.len()) {
        return Err(invalid(format!(
            "endpoints must have 1 to {ENDPOINTS_MAX} addresses"
        )));
    }
    if let Some(wrong) = spec
        .endpoints
        .iter()
        .find(|url| Endpoint::of_url(url).is_none() || url.ends_with('/'))
    {
        return Err(invalid(format!(
            "endpoints: {wrong:?} is not https://HOST:PORT, without a slash at its end"
        )));
    }
    if !spec.via.is_empty() && !spec.endpoints.is_empty() {
        return Err(invalid("with via, endpoints must be empty".to_owned()));
    }
    let access = Access::of(&spec.endpoints, spec.relay, &Via::from(spec.via.as_str()));
    let via = reach(own, own_access, &access).map(Reach::via);
    let via = via.map_err(|error| invalid(error.to_string()))?;
    Ok(Peer {
        id: spec.cluster_id,
        pod_cidrs,
        endpoints: spec.endpoints.clone(),
        declared: true,
        accepted_pod_cidrs,
        allow_overlap: spec.allow_overlap,
        relay: spec.relay,
        via: (!via.is_empty()).then(|| via.to_string()),
        ..Peer::default()
    })
}

fn read_ranges(field: &str, texts: &[String]) -> Result<Vec<IpNetwork>, Fault> {
    let parse = |text: &String| {
        text.parse::<IpNetwork>()
            .map_err(|_| Fault::Invalid(format!("{field}: {text:?} is no range")))
    };
    texts.iter().map(parse).collect()
}

/// Each cluster has a certificate of its own, so an object that is applied in the wrong one is noticed here.
fn check_holder(own: &str, certificate: &str) -> Result<(), Fault> {
    let unusable =
        |reason: &dyn std::fmt::Display| Fault::Invalid(format!("certificate: {reason}"));
    let der = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|_| unusable(&"it is not PEM"))?;
    let subject = CertificateSubject::from_certificate(&der).map_err(|error| unusable(&error))?;
    if subject.organisation != Organisation::Peer || subject.cluster != own {
        return Err(unusable(&format_args!(
            "it is for {} of cluster {}, and this is {own}; apply the manifest there",
            subject.organisation.as_str(),
            subject.cluster,
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{create_ca, issue_for_peer};
    use crate::connections::{ClusterConnection, declaration};

    fn own() -> Facts {
        Facts {
            name: "east".to_owned(),
            id: 1,
            pod_cidrs: vec!["10.1.0.0/16".parse().unwrap()],
            nodes: vec!["192.0.2.1".parse().unwrap()],
            endpoints: Vec::new(),
        }
    }

    /// An object for another cluster, with a certificate for `holder`.
    fn spec(name: &str, id: u32, cidr: &str, holder: &str) -> ConnectionSpec {
        let ca = create_ca(name).unwrap();
        let certificate = issue_for_peer(&ca, None, holder).unwrap().certificate;
        ConnectionSpec {
            cluster_id: id,
            pod_cidrs: vec![cidr.to_owned()],
            allow_overlap: false,
            accepted_pod_cidrs: None,
            relay: false,
            via: String::new(),
            endpoints: vec![format!("https://192.0.2.{}:12379", id + 100)],
            ca: ca.certificate,
            certificate,
        }
    }

    fn declared(name: &str, spec: &ConnectionSpec) -> Declared {
        Declared {
            name: name.to_owned(),
            peer: read("east", "key", name, spec),
        }
    }

    /// Applies a plan as the controller does.
    fn applied(mut known: BTreeMap<String, Peer>, plan: &Plan) -> BTreeMap<String, Peer> {
        known.retain(|name, _| !plan.remove.contains(name));
        known.extend(plan.write.clone());
        known
    }

    #[test]
    fn a_declared_cluster_is_written_once_and_goes_with_its_object() {
        let by_hand = Peer {
            id: 9,
            pod_cidrs: vec!["10.9.0.0/16".parse().unwrap()],
            ..Peer::default()
        };
        let known = BTreeMap::from([("north".to_owned(), by_hand)]);
        let objects = [declared("west", &spec("west", 2, "10.2.0.0/16", "east"))];
        let first = plan(&own(), &known, &objects);
        assert_eq!(first.verdicts["west"], Ok(()));
        assert!(first.write["west"].declared && first.remove.is_empty());

        let known = applied(known, &first);
        let second = plan(&own(), &known, &objects);
        assert!(second.write.is_empty() && second.remove.is_empty());

        let last = plan(&own(), &known, &[]);
        assert_eq!(last.remove, BTreeSet::from(["west".to_owned()]));
        assert!(applied(known, &last).contains_key("north"));
    }

    #[test]
    fn a_manifest_is_read_as_it_was_written() {
        let mut spec = spec("west", 2, "10.2.0.0/16", "east");
        spec.pod_cidrs.push("fd02::/48".to_owned());
        spec.allow_overlap = true;
        let peer = read("east", "key", "west", &spec).unwrap();
        let object = declaration("mesh", "west", &peer);
        assert!(!object.to_string().contains("\"key\""), "{object}");
        let object: ClusterConnection = serde_json::from_value(object).unwrap();
        assert_eq!(object.metadata.name.as_deref(), Some("west"));
        assert_eq!(object.spec, spec);

        // A cluster that only dials out.
        (spec.relay, spec.endpoints) = (true, Vec::new());
        let peer = read("east", "key", "west", &spec).unwrap();
        assert_eq!(declaration("mesh", "west", &peer)["spec"]["relay"], true);
    }

    #[test]
    fn what_clashes_is_refused_and_what_was_there_stays() {
        let west = spec("west", 2, "10.2.0.0/16", "east");
        let first = plan(&own(), &BTreeMap::new(), &[declared("west", &west)]);
        let known = applied(BTreeMap::new(), &first);
        // It comes first by its name, and still does not take the place of the known one.
        let alpha = declared("alpha", &spec("alpha", 2, "10.3.0.0/16", "east"));
        let found = plan(&own(), &known, &[alpha, declared("west", &west)]);
        assert_eq!(found.verdicts["west"], Ok(()));
        let fault = found.verdicts["alpha"].clone().unwrap_err();
        assert_eq!(fault.reason(), "Clash");
        assert!(fault.to_string().contains("both have the id 2"), "{fault}");
        assert!(found.write.is_empty() && found.remove.is_empty());

        // A change that clashes with this cluster leaves the old entry.
        let moved = spec("west", 2, "10.1.0.0/16", "east");
        let found = plan(&own(), &known, &[declared("west", &moved)]);
        assert!(found.verdicts["west"].is_err());
        assert!(found.write.is_empty() && found.remove.is_empty());
        let allowed = ConnectionSpec {
            allow_overlap: true,
            ..moved
        };
        let found = plan(&own(), &known, &[declared("west", &allowed)]);
        assert_eq!(found.verdicts["west"], Ok(()));
        assert!(found.write["west"].allow_overlap);
    }

    #[test]
    fn a_renamed_cluster_takes_the_place_of_its_old_name() {
        let west = spec("west", 2, "10.2.0.0/16", "east");
        let first = plan(&own(), &BTreeMap::new(), &[declared("west", &west)]);
        let mut known = applied(BTreeMap::new(), &first);
        // `clustermesh connect` has written it.
        known.get_mut("west").unwrap().declared = false;
        let found = plan(&own(), &known, &[declared("south", &west)]);
        assert_eq!(found.verdicts["south"], Ok(()));
        assert_eq!(found.remove, BTreeSet::from(["west".to_owned()]));
    }

    #[test]
    fn a_meeting_point_is_known_or_declared_with_its_entry_point() {
        let mut hub = spec("hub", 2, "10.2.0.0/16", "east");
        let mut west = spec("west", 3, "10.3.0.0/16", "east");
        (west.relay, west.endpoints, west.via) = (true, Vec::new(), "hub".to_owned());
        let is_accepted = |known: &BTreeMap<String, Peer>, hub: Option<&ConnectionSpec>| {
            let mut all = vec![declared("west", &west)];
            all.extend(hub.map(|hub| declared("hub", hub)));
            refuse_unknown_via(known, &mut all);
            all[0].peer.is_ok()
        };
        let nobody = BTreeMap::new();
        assert!(!is_accepted(&nobody, None) && !is_accepted(&nobody, Some(&hub)));
        hub.relay = true;
        assert!(is_accepted(&nobody, Some(&hub)));
        let known = [("hub".to_owned(), read("east", "key", "hub", &hub).unwrap())];
        assert!(is_accepted(&known.into(), None));
    }

    #[test]
    fn mistakes_are_named() {
        let good = spec("west", 2, "10.2.0.0/16", "east");
        let mut cases = vec![("we.st", good.clone(), "metadata.name")];
        let mut add = |expected, change: fn(&mut ConnectionSpec)| {
            let mut spec = good.clone();
            change(&mut spec);
            cases.push(("west", spec, expected));
        };
        add("clusterID", |spec| spec.cluster_id = 0);
        add("\"ten\" is no range", |spec| {
            spec.pod_cidrs = vec!["ten".to_owned()];
        });
        add("names no range", |spec| spec.pod_cidrs.clear());
        add("1 to 16 addresses", |spec| spec.endpoints.clear());
        add("is not https://HOST:PORT", |spec| {
            spec.endpoints = vec!["https://192.0.2.2:12379/".to_owned()];
        });
        add("is not https://HOST:PORT", |spec| {
            spec.endpoints.push("http://127.0.0.1:12379".to_owned());
        });
        add("certificate: it is not PEM", |spec| {
            spec.certificate = "none".to_owned();
        });
        add("of cluster north, and this is east", |spec| {
            spec.certificate = super::tests::spec("west", 2, "10.2.0.0/16", "north").certificate;
        });
        for (name, spec, expected) in cases {
            let fault = read("east", "key", name, &spec).err().unwrap();
            assert!(fault.to_string().contains(expected), "{fault}");
        }
        let found = plan(&own(), &BTreeMap::new(), &[declared("east", &good)]);
        let fault = found.verdicts["east"].clone().unwrap_err();
        assert!(fault.to_string().contains("called east"), "{fault}");
    }
}

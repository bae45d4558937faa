//! The set-up's part in the store's copy, which the server itself writes and restores: its settings, and the checks before a start.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use anyhow::{Context as _, Result, bail};
use clustermesh_api::Endpoint;
use clustermesh_api::peer_secret::Peer;
use clustermesh_api::roster::{Member, ROSTER_KEY, Relation, Roster};
use clustermesh_client::locator::{Leads, Locator};
use clustermesh_client::{ClientConfig, TlsMaterial, probe_servers, referral};
use clustermesh_decisions::peering::addresses::{self, PeerAddresses};
use clustermesh_decisions::roster::Membership;
use clustermesh_decisions::store_copy::layout::{
    DATA_KEY, HEAD, HEADER, ORIGINAL_GONE, ORIGINAL_SEEN, PLAIN_BYTES_MAX, part_names,
};
use clustermesh_decisions::store_copy::{Records, call_address, copied_vms, merge};
use clustermesh_kubernetes_admin::cluster::{self, Said as _};
use clustermesh_process::Pem;
use clustermesh_process::tls::member_name;
use flate2::read::MultiGzDecoder;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde::Deserialize;
use serde_json::json;
use toml::Table;

use super::enrolment::ACCOUNT_FOLDER;
use super::{ServerArgs, seats, section, snapshots};

/// Each may take a hundred sockets.
const PEERS_AT_ONCE: usize = 8;
const VMS_ASKED_MAX: usize = 256;

/// The result of a restored cluster's search for its original.
enum Original {
    /// With the evidence.
    Runs(String),
    /// A peer or VM has lost it, or this cluster dials nobody whom it could take over.
    Harmless,
    /// Nobody answers. They may do so later, when this cluster's tunnels and calls would compete with the original's.
    Unknown,
}

/// The part of the server's description of the copy that counts here.
#[derive(Deserialize)]
struct Header {
    stamp: serde_json::Value,
    lacks: Vec<String>,
    servers: Vec<String>,
    /// Of the compressed base.
    #[serde(default, rename = "baseBytes")]
    base_bytes: usize,
    /// Names the Secrets of its parts.
    slot: Option<char>,
    /// The Secret's UID when the server wrote it.
    uid: String,
}

async fn read(client: &Client, args: &ServerArgs) -> Result<Option<(Secret, Header)>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let secret = secrets.get_opt(HEAD).await.said();
    let secret = secret.with_context(|| format!("cannot read Secret {}/{HEAD}", args.namespace))?;
    Ok(secret.and_then(|secret| {
        let header = serde_json::from_str(secret.annotations().get(HEADER)?).ok()?;
        Some((secret, header))
    }))
}

/// A damaged copy has none. The server reports that.
async fn records(
    client: &Client,
    args: &ServerArgs,
    head: &Secret,
    header: &Header,
) -> Result<Records> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &args.namespace);
    let part = |secret: &Secret| Some(secret.data.as_ref()?.get(DATA_KEY)?.0.clone());
    let mut packed = Vec::new();
    for name in part_names(header.slot.unwrap_or('a'), header.base_bytes) {
        let secret = secrets.get_opt(&name).await.said();
        let secret =
            secret.with_context(|| format!("cannot read Secret {}/{name}", args.namespace))?;
        packed.extend(secret.as_ref().and_then(part).unwrap_or_default());
    }
    packed.extend(part(head).unwrap_or_default());
    let mut plain = Vec::new();
    let mut limited = Read::take(MultiGzDecoder::new(packed.as_slice()), PLAIN_BYTES_MAX);
    let read = limited.read_to_end(&mut plain).ok();
    Ok(read.and_then(|_| merge(&plain).ok()).unwrap_or_default())
}

pub(super) async fn exists(client: &Client, args: &ServerArgs) -> Result<bool> {
    Ok(read(client, args).await?.is_some())
}

/// Says what a store would lose that starts from the copy alone; `None` if the copy is complete.
pub(super) async fn lacks(client: &Client, args: &ServerArgs) -> Result<Option<String>> {
    let name = format!("Secret {}/{HEAD}", args.namespace);
    Ok(match read(client, args).await? {
        None => Some(format!("there is no copy of the store in {name}")),
        Some((_, header)) if header.lacks.is_empty() => None,
        Some((_, header)) => Some(format!(
            "the copy in {name} lacks {}",
            header.lacks.join(" and ")
        )),
    })
}

/// Completes the server's configuration so that it keeps the copy.
pub(super) async fn configure(
    client: &Client,
    args: &ServerArgs,
    generation: u64,
    table: &mut Table,
) -> Result<()> {
    let url = match &args.giving.api_host {
        Some(host) => Endpoint {
            host,
            port: args.giving.api_port,
        }
        .url(),
        None => kube::Config::infer().await?.cluster_url.to_string(),
    };
    let settings: [(&str, toml::Value); 3] = [
        ("url", url.into()),
        ("namespace", args.namespace.as_str().into()),
        ("account_dir", ACCOUNT_FOLDER.into()),
    ];
    let section = section(table, "store_copy")?;
    // Beside a complete copy, a snapshot can only be meant to undo changes. Otherwise it supplies what the copy lacks.
    if snapshots::is_restored_by_operator(&args.data_dir) && lacks(client, args).await?.is_none() {
        section.insert(
            "snapshot_generation".to_owned(),
            i64::try_from(generation)?.into(),
        );
    }
    section.extend(settings.map(|(key, value)| (key.to_owned(), value)));
    Ok(())
}

/// Refuses to start from a backup whose cluster still runs. Peers could not tell the two apart, because both have the same keys.
pub(super) async fn check_original(client: &Client, args: &ServerArgs) -> Result<()> {
    let copy = read(client, args).await?;
    // The server would overwrite another cluster's copy.
    if let Some(before) = copy
        .as_ref()
        .and_then(|(_, header)| header.stamp["writer"]["cluster"].as_str())
        && before != format!("{}-{}", args.cluster, args.cluster_id)
    {
        return super::record::check_replaces(args, before);
    }
    let Some((secret, header)) =
        copy.filter(|(secret, header)| secret.uid().unwrap_or_default() != header.uid)
    else {
        return Ok(());
    };
    let namespace = &args.namespace;
    let evidence = match secret.annotations().get(ORIGINAL_SEEN) {
        Some(evidence) => evidence.clone(),
        None => {
            let peers = cluster::peers(client, namespace).await?;
            let records = records(client, args, &secret, &header).await?;
            let is_vouched = secret
                .annotations()
                .get(ORIGINAL_GONE)
                .is_some_and(|value| value == "true");
            let evidence = match find_original(args, &header.servers, &peers, &records, is_vouched)
                .await?
            {
                Original::Runs(evidence) => evidence,
                Original::Unknown if !is_vouched => bail!(
                    "this cluster was restored from a backup, and none of its peers and VMs can tell whether the original cluster is still running. \
                     If that is shut down for good, run `kubectl -n {namespace} annotate secret {HEAD} {ORIGINAL_GONE}=true`"
                ),
                Original::Unknown | Original::Harmless => return Ok(()),
            };
            // This fails if a server of this very cluster has answered, because that has written the Secret first.
            let patch = json!({"metadata": {"resourceVersion": secret.resource_version(), "annotations": {ORIGINAL_SEEN: evidence}}});
            let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
            let noted = secrets
                .patch(HEAD, &PatchParams::default(), &Patch::Merge(patch))
                .await;
            noted
                .said()
                .with_context(|| format!("cannot annotate Secret {namespace}/{HEAD}"))?;
            evidence
        }
    };
    bail!(
        "this cluster was restored from a backup, but the original cluster is still running: {evidence}. Once it is shut down for good, run \
         `kubectl -n {namespace} annotate secret {HEAD} {ORIGINAL_SEEN}-`"
    )
}

async fn find_original(
    args: &ServerArgs,
    servers: &[String],
    peers: &BTreeMap<String, Peer>,
    records: &Records,
    is_vouched: bool,
) -> Result<Original> {
    let config = seats::client_config(args, "operator", servers.to_vec());
    if let Some(url) = probe_servers(&config, &args.cluster, servers).await?.pop() {
        return Ok(Original::Runs(format!("its server has answered at {url}")));
    }
    let stored = records.get(ROSTER_KEY);
    let membership = stored.and_then(|text| Membership::decode(text.as_bytes()).ok());
    let roster = membership.unwrap_or_default().roster();
    let (members, dials_members) = witnesses(&roster, &args.cluster);
    let dials_peers = dials_members || peers.values().any(|peer| !peer.endpoints.is_empty());
    let mut has_witness = false;
    for batch in Vec::from_iter(peers).chunks(PEERS_AT_ONCE) {
        let mut asked = Vec::new();
        for (name, peer) in batch {
            asked.push(reaches_original(name, peer, records));
        }
        for ((name, _), reaches) in batch.iter().zip(join_all(asked).await) {
            match reaches {
                Some(true) => return Ok(Original::Runs(format!("peer {name} has reached it"))),
                Some(false) => has_witness = true,
                None => {}
            }
        }
    }
    for batch in members.chunks(PEERS_AT_ONCE) {
        let mut asked = Vec::new();
        for (name, member) in batch {
            asked.push(member_reaches_original(args, name, member));
        }
        for ((name, _), reaches) in batch.iter().zip(join_all(asked).await) {
            match reaches {
                Some(true) => return Ok(Original::Runs(format!("member {name} has reached it"))),
                Some(false) => has_witness = true,
                None => {}
            }
        }
    }
    // A VM's answer is not authenticated, so the operator's word overrules it.
    let vms = copied_vms(records).into_iter().filter(|_| !is_vouched);
    let vms = Vec::from_iter(
        vms.filter_map(|vm| Some((call_address(&vm)?, vm.name)))
            .take(VMS_ASKED_MAX),
    );
    let mut asked = Vec::new();
    for (address, _) in &vms {
        asked.push(referral::call_vm(*address, &args.cluster));
    }
    for ((_, name), answer) in vms.iter().zip(join_all(asked).await) {
        // The original may have revoked this VM, so its word does not replace that of a peer.
        has_witness |= answer.is_some() && !dials_peers;
        if answer.is_some_and(|answer| answer.has_session) {
            return Ok(Original::Runs(format!("VM {name} has a session with it")));
        }
    }
    Ok(if has_witness || (vms.is_empty() && !dials_peers) {
        Original::Harmless
    } else {
        Original::Unknown
    })
}

/// The members that can say whether the cluster `own` runs, and whether it dials any member.
/// A founder of an unlinked group is dialled, but never calls back, so its "no" would prove nothing.
fn witnesses<'a>(roster: &'a Roster, own: &str) -> (Vec<(&'a str, &'a Member)>, bool) {
    let mut dialled = Vec::from_iter(roster.present().filter(|(name, member)| {
        !member.entry_points.is_empty() && roster.relation(own, name) != Relation::Apart
    }));
    let dials_any = !dialled.is_empty();
    dialled.retain(|(name, _)| roster.relation(own, name).is_peer());
    (dialled, dials_any)
}

/// `None` if the member does not answer.
async fn member_reaches_original(args: &ServerArgs, name: &str, member: &Member) -> Option<bool> {
    let tls = TlsMaterial {
        ca: Pem::of_text(name, &member.bundle),
        cert: args.out.join("server.crt").into(),
        key: args.out.join("server.key").into(),
    };
    let urls = member.entry_points.iter();
    let urls = urls.map(|address| format!("https://{address}")).collect();
    ask(urls, &tls, Some(member_name(&args.cluster, name))).await
}

/// Searches the peer as the restored server would, because the Secret has only the addresses of the day of `connect`.
/// `None` if the peer does not answer.
async fn reaches_original(name: &str, peer: &Peer, records: &Records) -> Option<bool> {
    let mut urls = BTreeSet::from_iter(peer.endpoints.iter().cloned());
    let known = records.get(&addresses::key(name));
    if let Some(known) = known.and_then(|text| serde_json::from_str::<PeerAddresses>(text).ok()) {
        let leads = Leads {
            urls: [known.endpoints(), known.fallbacks()].concat(),
            nodes: known.nodes().filter(|_| !peer.relay).collect(),
            ports: known.port().into_iter().collect(),
            asks_nodes: true,
            ..Leads::default()
        };
        urls.extend(
            Locator::default()
                .candidates(leads, |named| known.usable(named))
                .await,
        );
    }
    let tls = TlsMaterial::of_texts(&peer.ca, &peer.certificate, &peer.key);
    ask(urls, &tls, peer.expected_name(name)).await
}

/// Asks one cluster at all these URLs whether it reaches this one.
async fn ask(
    urls: BTreeSet<String>,
    tls: &TlsMaterial,
    server_name: Option<String>,
) -> Option<bool> {
    let mut asked = Vec::new();
    for url in urls {
        let config = ClientConfig {
            endpoints: vec![url],
            tls: Some(tls.clone()),
            server_name: server_name.clone(),
        };
        if let Ok(client) = clustermesh_client::Client::new(&config) {
            asked.push(async move { client.reaches_own_cluster().await.ok() });
        }
    }
    join_all(asked).await.into_iter().flatten().max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_peer_with_an_entry_point_can_vouch_that_the_original_is_gone() {
        let member = |(name, group, is_founder): (&str, &str, bool)| {
            let member = Member {
                group: group.to_owned(),
                is_founder,
                entry_points: Vec::from_iter(is_founder.then(|| format!("{name}:443"))),
                ..Member::default()
            };
            (name.to_owned(), member)
        };
        let members = [
            ("hub", "prod", true),
            ("east", "prod", false),
            ("west", "prod", false),
            ("ci", "dev", false),
        ];
        let roster = Roster {
            members: members.map(member).into(),
            ..Roster::default()
        };
        for (own, expected, dials) in [
            ("east", &["hub"][..], true),
            ("ci", &[], true),
            ("hub", &[], false),
            ("stranger", &[], false),
        ] {
            let (found, dials_any) = witnesses(&roster, own);
            let names = Vec::from_iter(found.iter().map(|(name, _)| *name));
            assert_eq!((&names[..], dials_any), (expected, dials), "{own}");
        }
    }
}

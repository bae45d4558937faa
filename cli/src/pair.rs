//! `connect`: introduces two Kubernetes clusters to each other. `disconnect` undoes that.

mod addresses;
mod namesake;
mod packets;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use clustermesh_api::names::check_cluster_name;
use clustermesh_kubernetes_admin::access::{Installation, NotReady, Target, wait_until_ready};
use clustermesh_kubernetes_admin::connect::{
    Connected, Declaration, Options, PodRanges, check_not_in_values, check_started, connect,
    declare, forget,
};
use clustermesh_rpc::v1::RevokeHolderRequest;
use clustermesh_rpc::v1::peer_status::State;
use ipnetwork::IpNetwork;
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tonic::Code;

use crate::connect::client_of;
use crate::dependents::tell_lost;
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::policy::admitting::{Admitting, admitting, to_text};
use crate::{install, mesh, output};

/// Time limit for one answer of a server.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Context of the other cluster; --context names the first one
    #[arg(long, value_name = "NAME", required_unless_present = "to_kubeconfig")]
    pub to_context: Option<String>,
    /// kubeconfig of the other cluster [default: the same]
    #[arg(long, value_name = "FILE")]
    pub to_kubeconfig: Option<PathBuf>,
    /// Namespace of the chart in both clusters [default: wherever it is found]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Longest wait for each server to start, and to sync: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Do not wait until the clusters have synced and packets pass
    #[arg(long)]
    pub no_wait: bool,
    /// Accept no IPv4 pod CIDR of a new peer, so that they are always mapped through an entry point. Overlaps need no flag
    #[arg(long)]
    pub allow_overlap: bool,
    /// How each cluster sees the other's IPv4 pods. A change breaks open connections [default: real; connected clusters keep theirs]
    #[arg(
        long,
        value_name = "KIND",
        value_enum,
        conflicts_with = "allow_overlap"
    )]
    pub pod_addresses: Option<addresses::Kind>,
    /// Use no entry point: the servers and nodes of both clusters reach each other
    #[arg(long)]
    pub direct: bool,
    /// Meet at this third cluster, to whose entry point both are connected. With up to three, separated by commas, any one is enough
    #[arg(long, value_name = "CLUSTER", conflicts_with = "direct")]
    pub via: Option<String>,
    /// Replace a known peer that has the same name and another CA, even if it still runs
    #[arg(long)]
    pub replace: bool,
    /// Check both clusters, change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Change nothing, and write manifests that connect the clusters, for GitOps. Each cluster gets a directory, to be applied
    /// there
    #[arg(long, value_name = "DIR", conflicts_with = "dry_run")]
    pub declare: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct DisconnectArgs {
    /// Name of the other cluster, if it is gone or not yours. Only the first cluster is changed then
    #[arg(value_name = "CLUSTER", required_unless_present_any = ["to_context", "to_kubeconfig"], conflicts_with_all = ["to_context", "to_kubeconfig"])]
    pub peer: Option<String>,
    /// Context of the other cluster; --context names the first one
    #[arg(long, value_name = "NAME")]
    pub to_context: Option<String>,
    /// kubeconfig of the other cluster [default: the same]
    #[arg(long, value_name = "FILE")]
    pub to_kubeconfig: Option<PathBuf>,
    /// Namespace of the chart in both clusters [default: wherever it is found]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Longest wait for each server: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Both are members of a mesh, and stay connected by its roster. Remove only what `connect` has written
    #[arg(long)]
    pub keep_roster: bool,
    /// Name the Services that lose their backends, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not wait until the servers have followed
    #[arg(long)]
    pub no_wait: bool,
}

pub fn other_target(
    one: &Target,
    kubeconfig: Option<&PathBuf>,
    context: Option<&String>,
) -> Target {
    Target {
        kubeconfig: kubeconfig.or(one.kubeconfig.as_ref()).cloned(),
        context: context.cloned(),
        namespace: one.namespace.clone(),
    }
}

fn name_of(cluster: &Installation) -> &str {
    cluster.setting("name").unwrap_or_default()
}

/// The policies of `cluster` that admit pods of `peer`.
async fn admitting_in(cluster: &Installation, peer: &Installation) -> Result<Vec<Admitting>> {
    let cidrs = peer.setting("podCIDRs").unwrap_or_default().split(',');
    let cidrs: Vec<IpNetwork> = cidrs.filter_map(|cidr| cidr.trim().parse().ok()).collect();
    let listed = async { admitting(&client_of(cluster).await?, name_of(peer), &cidrs).await };
    timeout(ANSWER_TIMEOUT, listed)
        .await
        .context("its server does not answer")?
}

/// Waits until the server of `cluster` has synced with `peer`, or, without `wanted`, has dropped it. Returns the peer's mapped ranges.
async fn wait_for_peer(
    cluster: &Installation,
    peer: &str,
    wanted: Option<&PodRanges>,
    limit: Duration,
) -> Result<BTreeMap<String, String>> {
    let client = match wait_until_ready(limit, output::note, || client_of(cluster)).await {
        // A user who may write the Secrets need not be allowed to ask the server.
        Err(error) if !error.is::<NotReady>() => {
            output::note(&format!("not waiting for {cluster}: {error:#}"));
            return Ok(BTreeMap::new());
        }
        client => client?,
    };
    let check = || async {
        let reason = match timeout(ANSWER_TIMEOUT, client.mesh_status()).await {
            Err(_) => "it does not answer".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(status)) => match (
                status.peers.iter().find(|known| known.cluster == peer),
                wanted,
            ) {
                (None, None) => return Ok(BTreeMap::new()),
                (Some(known), Some(ranges)) if known.state() == State::Synced => {
                    if addresses::are_applied(ranges, known) {
                        return Ok(known.mapped_pod_cidrs.clone());
                    }
                    format!("it has not applied the pod addresses of {peer} yet")
                }
                (Some(known), Some(_)) if known.last_error.is_empty() => {
                    format!("it syncs with {peer}")
                }
                (Some(known), Some(_)) => {
                    format!("it cannot read {peer} yet: {}", known.last_error)
                }
                (None, Some(_)) => format!("it has not read the settings for {peer} yet"),
                (Some(_), None) => format!("it still has the peer {peer}"),
            },
        };
        Err(cluster.pending("the server", &reason).into())
    };
    wait_until_ready(limit, output::note, check).await
}

async fn wait_for_records(
    [one, other]: [&Installation; 2],
    connected: &Connected,
    limit: Duration,
) -> Result<()> {
    let [of_one, of_other] = &connected.endpoints;
    let mut sides = [
        (one, name_of(other), of_other, &connected.pod_ranges[0]),
        (other, name_of(one), of_one, &connected.pod_ranges[1]),
    ];
    // The side that dials comes first, because its error has the cause.
    sides.sort_by_key(|(_, _, endpoints, _)| endpoints.is_empty());
    for (cluster, peer, endpoints, ranges) in sides {
        let mut remedy = String::new();
        if !endpoints.is_empty() {
            let addresses = endpoints.join(" or ").replace("https://", "");
            remedy = format!(
                "the servers of {} must reach {addresses} by TCP",
                name_of(cluster)
            );
            remedy += if connected.relay {
                "; "
            } else {
                ", or use an entry point (docs/guides/entry-point.md); "
            };
        }
        let waited = wait_for_peer(cluster, peer, Some(ranges), limit).await;
        let mapped = waited
            .context(remedy + "the clusters know each other, and the same command waits again")?;
        addresses::show_mapped(name_of(cluster), peer, ranges, &mapped);
    }
    Ok(())
}

/// A peer is known by the name in its certificate, which would work again once another cluster has that name.
async fn revoke(cluster: &Installation, peer: &str) -> Result<()> {
    let request = RevokeHolderRequest {
        kind: "peer".to_owned(),
        name: peer.to_owned(),
        disconnects: true,
        ..RevokeHolderRequest::default()
    };
    let revoked = async {
        match client_of(cluster).await?.revoke_holder(request).await {
            Err(error) if error.code() != Some(Code::NotFound) => Err(error.into()),
            _ => Ok(()),
        }
    };
    let answer = timeout(ANSWER_TIMEOUT, revoked).await;
    answer.context("its server does not answer")?
}

pub async fn disconnect(global: &GlobalArgs, args: &DisconnectArgs) -> Result<()> {
    let target = install::target(global, args.namespace.as_ref());
    let one = Installation::find(&target).await?;
    let mut sides = Vec::new();
    let peer = match &args.peer {
        Some(peer) => peer.clone(),
        None => {
            let other = other_target(
                &target,
                args.to_kubeconfig.as_ref(),
                args.to_context.as_ref(),
            );
            let other = Installation::find(&other).await.context(
                "nothing was changed; if the other cluster is gone, give its name in place of --to-context",
            )?;
            sides.push((other.clone(), name_of(&one).to_owned()));
            name_of(&other).to_owned()
        }
    };
    let own = name_of(&one).to_owned();
    ensure!(own != peer, "both clusters are {own}: name the other one");
    sides.insert(0, (one, peer.clone()));
    for (cluster, peer) in &sides {
        check_not_in_values(cluster, peer)?;
        let roster = mesh::known_to(cluster).await;
        match (
            roster.relation(name_of(cluster), peer).is_peer(),
            args.keep_roster,
        ) {
            (true, false) => bail!(
                "the roster connects {} and {peer}, so they would stay peers. In a founder, run `clustermesh mesh remove`, \
                 `mesh set --group` or `mesh unlink`. To leave the pair to the roster, add --keep-roster. Nothing was changed",
                name_of(cluster)
            ),
            (false, true) => bail!(
                "--keep-roster: the server of {cluster} does not answer, or its roster does not connect it with {peer}. \
                 See `clustermesh mesh members`. Nothing was changed"
            ),
            _ => {}
        }
    }
    let mut lost = BTreeMap::new();
    for (cluster, peer) in sides.iter().filter(|_| !args.keep_roster) {
        lost.insert(
            peer.clone(),
            tell_lost(client_of(cluster), peer, args.dry_run).await?,
        );
    }
    let mut action = "not connected";
    if args.dry_run {
        action = "nothing was changed (dry run)";
        sides.clear();
    }
    let mut unrevoked = Vec::new();
    for (cluster, peer) in &sides {
        // A user who may write the Secrets need not be allowed to ask the server, and a broken server must not keep a peer.
        if !args.keep_roster
            && let Err(error) = revoke(cluster, peer).await
        {
            output::note(&format!(
                "{cluster} has not revoked the certificates of {peer}: {error:#}. Revoke them before you connect another \
                 cluster under that name; see `clustermesh ca revoke peer`"
            ));
            unrevoked.push(peer.clone());
        }
        let forgotten = forget(cluster, peer).await?;
        if forgotten.was_connected {
            action = "disconnected";
        }
        if forgotten.was_declared {
            output::note(&format!(
                "deleted the ClusterConnection {peer} of {cluster}; remove it from your manifests too"
            ));
        }
    }
    if args.keep_roster && !args.dry_run {
        action = "connected by the roster";
    }
    for (cluster, peer) in sides.iter().filter(|_| !args.no_wait && !args.keep_roster) {
        let waited = wait_for_peer(cluster, peer, None, args.timeout).await;
        waited
            .context("the peer is removed from the settings, and the same command waits again")?;
    }
    match global.output {
        Output::Table => output::print(&format!("{own} and {peer}: {action}\n")),
        Output::Json => output::json(
            &json!({"clusters": [own, peer], "action": action, "notRevoked": unrevoked, "lostServices": lost}),
        ),
    }
}

pub async fn run(global: &GlobalArgs, args: &ConnectArgs) -> Result<()> {
    let form = global.output;
    let one = install::target(global, args.namespace.as_ref());
    let other = other_target(&one, args.to_kubeconfig.as_ref(), args.to_context.as_ref());
    let (one, other) = (
        Installation::find(&one).await?,
        Installation::find(&other).await?,
    );
    for cluster in [&one, &other] {
        wait_until_ready(args.timeout, output::note, || check_started(cluster)).await?;
    }
    let mut has_roster = false;
    for (cluster, peer) in [(&one, name_of(&other)), (&other, name_of(&one))] {
        let roster = mesh::known_to(cluster).await;
        has_roster |= roster.member(name_of(cluster)).is_some();
        if roster
            .members
            .get(peer)
            .is_some_and(|member| member.is_removed)
        {
            output::note(&format!(
                "warning: {peer} was removed from the roster of {cluster}, which ignores this connection. To keep it, add \
                 roster.independent_peers = [\"{peer}\"] to its server.config"
            ));
        }
    }
    let options = Options {
        has_roster,
        allow_overlap: args.allow_overlap,
        pod_addresses: args.pod_addresses.map(Into::into),
        is_direct: args.direct,
        via: args.via.as_deref(),
    };
    // A load balancer may have no address yet.
    let check = || connect(&one, &other, options, true);
    let mut connected = wait_until_ready(args.timeout, output::note, check).await?;
    let (sides, mut replaced) = ([(&one, &other), (&other, &one)], Vec::new());
    for ((cluster, peer), replaces) in sides.into_iter().zip(connected.replaces) {
        if replaces {
            namesake::check(cluster, peer, args.replace).await?;
            replaced.push(name_of(peer));
        }
    }
    if connected.relay && connected.is_changed {
        output::note(
            "the clusters meet at an entry point, in place of any direct connection; --direct uses none",
        );
    }
    addresses::show_plan(&connected);
    if connected.lacks_stable_address {
        let warning = clustermesh_conditions::servers::no_stable_address(name_of(&other));
        output::note(&format!(
            "warning: {}. To get one, {}",
            warning.cause, warning.remedy
        ));
    }
    for cluster in [&one, &other] {
        let unread = crate::unenforced::of_first_plugin(cluster).await;
        if let Some(warning) = unread.as_ref().and_then(crate::unenforced::bypassed) {
            output::note(&format!(
                "warning: in {cluster}, {}",
                output::printable(&warning.cause)
            ));
        }
    }
    if let Some(folder) = &args.declare {
        let mut files = Vec::new();
        for declaration in declare(&one, &other, options).await? {
            files.push(write(folder, &declaration)?);
        }
        match form {
            Output::Table => {
                for file in &files {
                    output::print(&format!("{}\n", file.display()))?;
                }
            }
            Output::Json => output::json(&json!({"files": files}))?,
        }
        return Ok(());
    }
    if connected.is_changed {
        output::note(
            "global Services of the same name merge their backends; a ServiceImportPolicy limits that",
        );
    }
    let mut policies = Map::new();
    for (cluster, peer) in sides.iter().filter(|_| connected.is_changed) {
        match admitting_in(cluster, peer).await {
            Ok(found) => {
                if !found.is_empty() {
                    output::note(&to_text(name_of(cluster), name_of(peer), &found));
                }
                policies.insert(name_of(cluster).to_owned(), json!(found));
            }
            Err(error) => output::note(&format!(
                "cannot list the policies of {cluster} that admit {}: {error:#}",
                name_of(peer)
            )),
        }
    }
    let mut packets = Value::Null;
    if !args.dry_run {
        connected = connect(&one, &other, options, false).await?;
        if !args.no_wait {
            wait_for_records([&one, &other], &connected, args.timeout).await?;
            packets = packets::check([&one, &other], &connected, args.timeout).await?;
        }
    }
    let [a, b] = &connected.clusters;
    let action = match (connected.is_changed, args.dry_run) {
        (false, _) => "unchanged",
        (true, true) => "possible",
        (true, false) => "connected",
    };
    match form {
        Output::Table => output::print(&format!("{a} and {b}: {action}\n")),
        Output::Json => output::json(
            &json!({"clusters": connected.clusters, "action": action, "admittingPolicies": policies, "packets": packets,
                "podCIDRs": addresses::to_json(&connected), "replacedPeers": replaced, "lacksStableAddress": connected.lacks_stable_address}),
        ),
    }
}

/// Writes the object into the folder of the cluster where it belongs.
fn write(folder: &Path, declaration: &Declaration) -> Result<PathBuf> {
    // The names become parts of paths, and the clusters have told them.
    check_cluster_name(&declaration.cluster)?;
    check_cluster_name(&declaration.other)?;
    let folder = folder.join(&declaration.cluster);
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let path = folder.join(format!("{}.yaml", declaration.other));
    fs::write(&path, yaml(&declaration.object, 0))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Writes an object as YAML. Texts of several lines are blocks. Everything else but objects looks as in JSON, which YAML
/// includes.
fn yaml(object: &Value, margin: usize) -> String {
    let mut text = String::new();
    for (key, value) in object.as_object().into_iter().flatten() {
        let space = " ".repeat(margin);
        match value {
            Value::Object(_) => {
                text.push_str(&format!("{space}{key}:\n{}", yaml(value, margin + 2)));
            }
            Value::String(lines) if lines.starts_with("-----BEGIN ") && lines.ends_with('\n') => {
                text.push_str(&format!("{space}{key}: |\n"));
                for line in lines.lines() {
                    text.push_str(&format!("{space}  {line}\n"));
                }
            }
            _ => text.push_str(&format!("{space}{key}: {value}\n")),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_gets_a_folder_with_an_object_for_each_other_one() {
        let dir = tempfile::tempdir().unwrap();
        let pem = "-----BEGIN X-----\nab\n-----END X-----\n";
        let mut declaration = Declaration {
            cluster: "east".to_owned(),
            other: "west".to_owned(),
            object: json!({"kind": "ClusterConnection", "spec": {"ca": pem, "clusterID": 2, "podCIDRs": ["fd02::/48"]}}),
        };
        let path = write(dir.path(), &declaration).unwrap();
        assert_eq!(path, dir.path().join("east/west.yaml"));
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "kind: \"ClusterConnection\"\nspec:\n  ca: |\n    -----BEGIN X-----\n    ab\n    -----END X-----\n  clusterID: 2\n  \
             podCIDRs: [\"fd02::/48\"]\n"
        );
        declaration.other = "../west".to_owned();
        assert!(write(dir.path(), &declaration).is_err());
    }
}

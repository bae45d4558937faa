//! `install` and `uninstall`: the Helm chart, with values that fit the cluster.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, stdin};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use clustermesh_api::roster::{MeshToken, Roster};
use clustermesh_kubernetes_admin::access::{Installation, Target};
use clustermesh_kubernetes_admin::install::{self, Applied, Removal, Request};
use clustermesh_process::shutdown_signal;
use clustermesh_rpc::v1::machine::State;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::connect::client_of;
use crate::dependents::{ASK_WITHIN, listed, tell_lost};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::mesh::join::{Joined, PATIENCE, join};
use crate::{cloud, mesh, output};

#[derive(Debug, Args)]
pub struct InstallArgs {
    /// Name of the cluster in the mesh [default: from the context's name]
    #[arg(long, value_name = "NAME", visible_alias = "name")]
    pub cluster_name: Option<String>,
    /// Its id; peers with the same one lose native routing between them [default: from the name]
    #[arg(long, value_name = "1-255", visible_alias = "id", value_parser = clap::value_parser!(u8).range(1..))]
    pub cluster_id: Option<u8>,
    /// Its pod CIDR; two families are separated by a comma [default: as the cluster has it]
    #[arg(long, value_name = "CIDR")]
    pub pod_cidr: Option<String>,
    /// Install without checking the ports between the cluster's nodes
    #[arg(long)]
    pub skip_port_check: bool,
    /// Then join a mesh with this token of `clustermesh mesh invite`, which also names the cluster
    #[arg(long, value_name = "TOKEN", conflicts_with = "no_wait")]
    pub join: Option<String>,
    #[command(flatten)]
    pub chart: ChartArgs,
}

#[derive(Debug, Args)]
pub struct ChartArgs {
    /// Image of this release, as the nodes can pull it. Push it to your registry, and name it here [default: clustermesh:VERSION, unless this CLI was built with a registry; an upgrade to the same version keeps the present one]
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
    /// A value of the chart, as for Helm; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// The same for a value that is text
    #[arg(long, value_name = "KEY=VALUE")]
    pub set_string: Vec<String>,
    /// The same for a value in JSON
    #[arg(long, value_name = "KEY=JSON")]
    pub set_json: Vec<String>,
    /// A file of values; may be repeated
    #[arg(short = 'f', long, value_name = "FILE")]
    pub values: Vec<PathBuf>,
    /// Namespace of the chart [default: wherever it is found, or else clustermesh]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Check the cluster and the values, change nothing. An upgrade runs a short-lived Job for that
    #[arg(long)]
    pub dry_run: bool,
    /// Do not wait for the pods
    #[arg(long)]
    pub no_wait: bool,
    /// Longest wait for the pods: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// Namespace of the chart [default: wherever it is found]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Remove only the chart. Nodes keep their eBPF programs, devices and CNI configuration
    #[arg(long)]
    pub keep_nodes: bool,
    /// Say what the removal does to pods, peers and VMs, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask. Without a terminal the command never asks
    #[arg(short, long)]
    pub yes: bool,
    /// Longest wait for the nodes: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// The cluster of the global flags. `namespace` is the command's own flag.
pub fn target(global: &GlobalArgs, namespace: Option<&String>) -> Target {
    Target {
        namespace: namespace.or(global.chart_namespace.as_ref()).cloned(),
        ..global.target()
    }
}

impl ChartArgs {
    /// `own` has values of the command's own flags.
    pub fn request(&self, global: &GlobalArgs, own: &[(&str, Value)]) -> Request {
        let image = [("image", json!(self.image))];
        let own = own
            .iter()
            .chain(&image)
            .filter(|(_, value)| !value.is_null());
        // JSON keeps commas, and a name that looks like a number stays text.
        let own: Vec<String> = own.map(|(key, value)| format!("{key}={value}")).collect();
        let mut flags = Vec::new();
        for (flag, pairs) in [
            ("set", &self.set),
            ("set-string", &self.set_string),
            ("set-json", &self.set_json),
            ("set-json", &own),
        ] {
            flags.extend(pairs.iter().map(|pair| format!("--{flag}={pair}")));
        }
        Request {
            target: target(global, self.namespace.as_ref()),
            files: self.values.clone(),
            flags,
            is_dry_run: self.dry_run,
            checks_ports: true,
            is_name_implied: false,
            wait: (!self.no_wait).then_some(self.timeout),
        }
    }

    pub fn report(
        &self,
        global: &GlobalArgs,
        applied: &Applied,
        done: &str,
        joined: Option<&Joined>,
    ) -> Result<()> {
        let action = if self.dry_run { "possible" } else { done };
        let is_ready = !self.dry_run && !self.no_wait;
        if global.output == Output::Json {
            let mut value = serde_json::to_value(applied)?;
            value["action"] = action.into();
            value["ready"] = is_ready.into();
            if let Some(joined) = joined {
                value["mesh"] = serde_json::to_value(joined)?;
            }
            return output::json(&value);
        }
        let Applied {
            context, version, ..
        } = applied;
        let state = match (self.dry_run, is_ready) {
            (true, _) => "nothing was changed",
            (_, true) => "all pods are ready",
            _ => "`clustermesh status --wait` waits for it",
        };
        let membership = joined.map(Joined::to_text).unwrap_or_default();
        output::print(&format!(
            "Clustermesh {version} in context {context}: {action}; {state}\n{membership}"
        ))
    }
}

/// Ends `work` on Ctrl-C. A Helm that is at work is not interrupted, and the process waits for it.
pub async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        Ok(()) = shutdown_signal() => bail!("interrupted; run the same command again to finish"),
        done = work => done,
    }
}

/// Reads the token of `--join`, so that a wrong one changes nothing.
fn invitation(args: &InstallArgs) -> Result<Option<MeshToken>> {
    let Some(text) = &args.join else {
        return Ok(None);
    };
    let token: MeshToken = text.parse().context("--join")?;
    if let Some(name) = &args.cluster_name {
        ensure!(
            *name == token.name,
            "the invitation is for cluster {}, but --cluster-name is {name}. Nothing was changed",
            token.name
        );
    }
    Ok(Some(token))
}

pub async fn install(global: &GlobalArgs, args: &InstallArgs) -> Result<()> {
    let token = invitation(args)?;
    let invited = token.as_ref().map(|token| &token.name);
    let own = [
        (
            "cluster.name",
            json!(args.cluster_name.as_ref().or(invited)),
        ),
        ("cluster.id", json!(args.cluster_id)),
        ("cluster.podCIDR", json!(args.pod_cidr)),
    ];
    let request = Request {
        checks_ports: !args.skip_port_check,
        is_name_implied: invited.is_some() && args.cluster_name.is_none(),
        ..args.chart.request(global, &own)
    };
    let (begun, mut has_ended) = (Instant::now(), false);
    let work = async {
        let applied = install::install(&request, output::note).await;
        has_ended = true;
        applied
    };
    let applied = interruptible(work).await;
    if !has_ended
        && !request.is_dry_run
        && let Err(error) = interruptible(install::remove_port_check(&request.target)).await
    {
        output::note(&format!("note: {error:#}"));
    }
    let applied = applied?;
    let has_to_wait = applied.has_cloud_addresses && !request.is_dry_run;
    let mut installed = global.of_context(&applied.context);
    installed.chart_namespace = Some(applied.namespace.clone());
    if let Some(limit) = request.wait.filter(|_| has_to_wait) {
        interruptible(cloud::wait(
            &installed,
            limit.saturating_sub(begun.elapsed()),
        ))
        .await?;
    }
    let mut joined = None;
    if let Some(token) = token.filter(|_| !request.is_dry_run) {
        let limit = args.chart.timeout.min(PATIENCE);
        let outcome = interruptible(join(&installed, &token, false, true, limit)).await;
        joined =
            Some(outcome.context("Clustermesh is installed; go on with `clustermesh mesh join`")?);
    }
    args.chart
        .report(global, &applied, "installed", joined.as_ref())
}

/// `uninstall` keeps the store for a later installation, and with it the membership.
fn membership_note(roster: &Roster, name: &str) -> Option<String> {
    roster.member(name)?;
    let founder = roster.founders().find(|(founder, _)| *founder != name);
    Some(match founder {
        Some((founder, _)) => format!(
            "{name} stays a member of its mesh. If it will not return, run `clustermesh mesh remove {name}` in {founder}."
        ),
        None if roster.present().count() == 1 => return None,
        None => format!(
            "{name} is the only founder of its mesh. Without it, nobody can change the roster, and members that only dial out lose each other."
        ),
    })
}

pub async fn uninstall(global: &GlobalArgs, args: &UninstallArgs) -> Result<()> {
    let (mut notes, mut lost, mut vms) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let action = match Removal::find(&target(global, args.namespace.as_ref())).await? {
        None => "not installed",
        Some(removal) => {
            let name = removal.cluster().setting("name").unwrap_or_default();
            let cluster = removal.cluster();
            let (roster, services, attached) = tokio::join!(
                mesh::known_to(cluster),
                tell_lost(client_of(cluster), name, args.dry_run),
                timeout(ASK_WITHIN, attached_vms(cluster))
            );
            (lost, vms) = (services?, attached.ok().flatten().unwrap_or_default());
            if !vms.is_empty() {
                output::note(&format!(
                    "warning: these VMs lose the mesh: {}",
                    listed(&vms)
                ));
            }
            let membership = membership_note(&roster, name);
            if args.dry_run {
                let effect = removal.effect(!args.keep_nodes).to_owned();
                let notes = Vec::from_iter([effect].into_iter().chain(membership));
                return report_removal(global, "still installed (dry run)", &notes, &lost, &vms);
            }
            if !args.yes && stdin().is_terminal() {
                membership.iter().for_each(|note| output::note(note));
                output::note(&format!(
                    "Remove Clustermesh from {}? {} [y/N]",
                    removal.cluster(),
                    removal.effect(!args.keep_nodes)
                ));
                let mut answer = String::new();
                stdin().read_line(&mut answer)?;
                ensure!(
                    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()),
                    "nothing was changed"
                );
            }
            notes =
                interruptible(removal.run(!args.keep_nodes, args.timeout, output::note)).await?;
            notes.extend(membership);
            "uninstalled"
        }
    };
    report_removal(global, action, &notes, &lost, &vms)
}

/// `None` if the server does not answer, or takes no VMs.
async fn attached_vms(cluster: &Installation) -> Option<BTreeSet<String>> {
    let machines = client_of(cluster)
        .await
        .ok()?
        .machines()
        .await
        .ok()?
        .into_iter();
    let attached =
        machines.filter(|machine| !matches!(machine.state(), State::Revoked | State::Removed));
    Some(attached.map(|machine| machine.name).collect())
}

fn report_removal(
    global: &GlobalArgs,
    action: &str,
    notes: &[String],
    lost: &BTreeSet<String>,
    vms: &BTreeSet<String>,
) -> Result<()> {
    match global.output {
        Output::Json => output::json(
            &json!({"action": action, "notes": notes, "lostServices": lost, "lostVms": vms}),
        ),
        Output::Table => {
            notes
                .iter()
                .for_each(|note| output::note(&format!("note: {note}")));
            output::print(&format!("Clustermesh is {action}\n"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::global::parse;

    #[test]
    fn an_invitation_is_checked_before_anything_is_installed() {
        let token = MeshToken {
            name: "shop7".to_owned(),
            founder: "hub".to_owned(),
            secret: "s".to_owned(),
            expires_unix_seconds: 1,
            entry_points: vec!["hub.example:443".to_owned()],
            authority_sha256: [0; 32],
        };
        let text = token.to_string();
        let read = |words: &[&str]| invitation(&parse::<InstallArgs>(words)?.1);
        assert_eq!(read(&["--join", &text]).unwrap(), Some(token));
        let error = read(&["--join", &text, "--name", "west"]).unwrap_err();
        assert!(error.to_string().contains("for cluster shop7"), "{error}");
        assert!(read(&["--join", &text[..20]]).is_err());
        assert!(read(&["--join", &text, "--no-wait"]).is_err());
    }

    #[test]
    fn own_flags_reach_helm_whole_and_the_users_values_unchanged() {
        let words = [
            "--set",
            "a=1,b=2",
            "--image",
            "i:1",
            "-n",
            "mesh",
            "--no-wait",
        ];
        let (global, args) = parse::<ChartArgs>(&words).unwrap();
        let own = [
            ("cluster.podCIDR", json!("10.1.0.0/16,fd00::/48")),
            ("cluster.id", Value::Null),
        ];
        let request = args.request(&global, &own);
        let expected = [
            "--set=a=1,b=2",
            r#"--set-json=cluster.podCIDR="10.1.0.0/16,fd00::/48""#,
            r#"--set-json=image="i:1""#,
        ];
        assert_eq!(request.flags, expected);
        assert_eq!(
            (request.target.namespace.as_deref(), request.wait),
            (Some("mesh"), None)
        );
    }
}

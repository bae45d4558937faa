//! `check`: how Clustermesh would serve the objects of some files, or of a cluster that does not run it yet.

use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use clustermesh_kubernetes_admin::certificates::check_pair;
use clustermesh_kubernetes_admin::check::read_cluster;
use clustermesh_kubernetes_core::check::{Input, Verdict, check};
use serde_json::{Value, json};

use crate::global::{GlobalArgs, Output};
use crate::{manifests, output};

const VERDICTS: [(Verdict, &str); 3] = [
    (Verdict::Full, "in full"),
    (Verdict::Differently, "differently"),
    (Verdict::Refused, "refused"),
];

#[derive(Debug, Args)]
pub struct CheckArgs {
    /// YAML or JSON, or a directory with such files; - reads standard input [default: the cluster of the kubeconfig]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// ConfigMap with the settings of classes [default: the chart's, or else ingress-nginx's]
    #[arg(long, value_name = "NAMESPACE/NAME")]
    config: Option<String>,
    /// A setting of classes, as in the Helm value gateway.config
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The name that the cluster will have, which policies can select
    #[arg(long, value_name = "NAME", default_value = "default")]
    cluster_name: String,
    /// Succeed if objects are served differently, as long as none is refused
    #[arg(long)]
    allow_differences: bool,
}

/// The check has run, and found so many objects.
#[derive(Debug)]
pub struct NotInFull(usize);

impl fmt::Display for NotInFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of the objects would not be served in full", self.0)
    }
}

impl std::error::Error for NotInFull {}

fn read(path: &Path, into: &mut Vec<Value>) -> Result<()> {
    if !path.is_dir() {
        let (name, text) = manifests::read_text(path)?;
        into.extend(manifests::objects(&text).context(name)?);
        return Ok(());
    }
    let listed = path
        .read_dir()
        .with_context(|| format!("cannot list {}", path.display()))?;
    let mut entries = listed.collect::<Result<Vec<_>, _>>()?;
    entries.retain(|of| !of.file_name().as_encoded_bytes().starts_with(b"."));
    entries.sort_by_key(std::fs::DirEntry::path);
    for entry in entries {
        let path = entry.path();
        let is_manifest = path.is_file()
            && path
                .extension()
                .is_some_and(|of| of == "yaml" || of == "yml" || of == "json");
        // Links to directories could form a loop.
        if is_manifest || entry.file_type()?.is_dir() {
            read(&path, into)?;
        }
    }
    Ok(())
}

pub async fn run(global: &GlobalArgs, args: &CheckArgs) -> Result<()> {
    let mut input = match args.file.is_empty() {
        true => read_cluster(&global.target()).await?,
        false => Input::default(),
    };
    for path in &args.file {
        read(path, &mut input.objects)?;
    }
    // A failed step before this one in a pipeline must not look like a pass.
    ensure!(
        input.objects.iter().any(|of| of["kind"].is_string()),
        "the files have no object of Kubernetes"
    );
    for pair in &args.set {
        let (key, value) = pair
            .split_once('=')
            .with_context(|| format!("--set {pair}: expected KEY=VALUE"))?;
        input.settings.insert(key.to_owned(), value.to_owned());
    }
    let report = check(
        Input {
            cluster: args.cluster_name.clone(),
            namespace: global
                .chart_namespace
                .as_deref()
                .unwrap_or("clustermesh")
                .to_owned(),
            config: args.config.clone(),
            ..input
        },
        check_pair,
    )?;
    let with = |verdict: Verdict| {
        report
            .findings
            .values()
            .filter(move |of| of.result == verdict)
    };
    let [full, differently, refused] = VERDICTS.map(|(verdict, _)| with(verdict).count());
    if global.output == Output::Json {
        let objects = Vec::from_iter(report.findings.values());
        output::json(
            &json!({"objects": objects, "notes": report.notes, "full": full, "differently": differently, "refused": refused}),
        )?;
    } else {
        let mut text = String::new();
        for (verdict, word) in VERDICTS {
            for of in with(verdict) {
                let name = format!("{}/{}", of.namespace, of.name);
                writeln!(
                    text,
                    "{word:13}{} {}",
                    output::printable(&of.kind),
                    output::printable(name.trim_start_matches('/'))
                )?;
                for reason in &of.reasons {
                    writeln!(text, "{:15}{}", "", output::printable(reason))?;
                }
            }
        }
        for note in &report.notes {
            writeln!(text, "note: {}", output::printable(note))?;
        }
        output::print(&format!(
            "{text}{full} in full, {differently} differently, {refused} refused\n"
        ))?;
    }
    match refused
        + if args.allow_differences {
            0
        } else {
            differently
        } {
        0 => Ok(()),
        count => Err(NotInFull(count).into()),
    }
}

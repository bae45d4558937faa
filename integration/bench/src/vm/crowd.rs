//! A thousand machines that join at the same moment. Most of them only get their certificate, the others run an agent.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clustermesh_client::enrolment::{Enrolling, enrol};
use clustermesh_client::{JoinToken, TlsPaths};
use clustermesh_process::KnownAuthority;
use clustermesh_rpc::v1::enrol_request::Proof;
use futures_util::future::join_all;
use serde_json::Value;

use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::host::{netns_path, sh};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::NAMESPACE;

/// Machines that join at once.
const JOINING: usize = 1_000;

/// Outcome of the crowd.
pub(super) struct Joined {
    /// Time until the last one was done.
    pub(super) took: Duration,
    /// Reasons of those that failed.
    pub(super) faults: Vec<String>,
}

/// Clients that ask for certificates with one token.
struct Clients {
    url: String,
    token: JoinToken,
    count: usize,
    /// Each client has a folder below it.
    folder: PathBuf,
}

/// Lets these machines and many more clients join with one token.
///
/// # Errors
/// When no token can be made. A machine that fails is no error.
pub(super) async fn join(lab: &Lab, machines: &[Machine]) -> Result<Joined> {
    let cluster = lab.cluster(0);
    let uses = JOINING.to_string();
    let create = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db", "--uses", &uses, "-o",
        "json",
    ];
    let made: Value = serde_json::from_str(&cluster.run_cli(&create).await?)?;
    let text = |field: &str| {
        let text = made[field].as_str().map(str::to_owned);
        text.with_context(|| format!("the new token has no {field}"))
    };
    let line = text("command")?;
    // Each of many machines has a disk of its own. Here a single one would have to store all files.
    let folder = lab.folder().join("crowd");
    std::fs::create_dir_all(&folder)?;
    sh(
        "mount",
        &["-t", "tmpfs", "none", &folder.display().to_string()],
    )
    .await?;
    let clients = Clients {
        url: text("url")?,
        token: text("token")?.parse()?,
        count: JOINING.saturating_sub(machines.len()),
        folder,
    };
    let netns = netns_path(cluster.router_netns());
    let begun = Instant::now();
    let enrolled = tokio::task::spawn_blocking(move || in_netns(&netns, move || clients.enrol()));
    let pasted = join_all(machines.iter().map(|machine| machine.paste(&line)));
    let (enrolled, pasted) = tokio::join!(enrolled, pasted);
    let took = begun.elapsed();
    let mut faults = enrolled??;
    let failed = pasted.into_iter().filter_map(Result::err);
    faults.extend(failed.map(|error| format!("{error:#}")));
    Ok(Joined { took, faults })
}

impl Clients {
    /// Asks for all certificates at once. Returns why some were not given.
    fn enrol(&self) -> Result<Vec<String>> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let ended = runtime.block_on(join_all((0..self.count).map(|number| self.one(number))));
        Ok(ended.into_iter().flatten().collect())
    }

    async fn one(&self, number: usize) -> Option<String> {
        let asking = Enrolling {
            url: self.url.clone(),
            authority: KnownAuthority::Sha256(self.token.authority_sha256),
            node: format!("crowd-{number}"),
            proof: Proof::Token(self.token.to_string()),
        };
        let files = files(&self.folder.join(number.to_string()));
        let failed = enrol(&asking, &files).await.err()?;
        Some(format!("{}: {failed}", asking.node))
    }
}

fn files(folder: &Path) -> TlsPaths {
    TlsPaths {
        ca: folder.join("ca.crt"),
        cert: folder.join("node.crt"),
        key: folder.join("node.key"),
    }
}

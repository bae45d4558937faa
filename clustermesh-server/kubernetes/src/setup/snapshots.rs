//! Snapshots of the server's data in a folder that outlives its node. They are taken while the server runs. A store
//! whose replicas are all lost begins with the newest one.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_process::clock::since_epoch;
use clustermesh_process::identity::public_key_sha256;
use clustermesh_process::step::{Purpose, Step};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::ServerArgs;
use super::data_dir::{IDENTITY, RESTORED, is_data};

/// The operator's command, which is in the same image.
const PROGRAM: &str = "clustermesh";
/// Interval at which the age of the newest snapshot is checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(300);
/// Time limit for taking or restoring a snapshot.
const WORK_TIMEOUT: Duration = Duration::from_secs(3600);
/// Suffix of a snapshot, and of one that is not complete.
const SUFFIX: &str = ".db";
const PARTIAL_SUFFIX: &str = ".db.part";
const HOUR_S: u64 = 3600;
/// Bytes of the CA's hash in the name of a snapshot.
const CA_BYTES: usize = 6;
/// Exists in the data folder while a snapshot is restored. The server ignores names with this beginning.
const MARK: &str = "before-restore";

/// The snapshots of one cluster. The folder may have those of others, too.
#[derive(Debug)]
pub(super) struct Shelf {
    folder: PathBuf,
    /// Begins the names of this cluster's files. The time in seconds since 1970 follows.
    prefix: String,
    /// The same in earlier releases. Another cluster with this name and number may have written such files.
    earlier_prefix: String,
    interval_s: u64,
    kept: usize,
}

impl Shelf {
    /// `None`: no folder is set.
    ///
    /// # Errors
    /// The certificate of the cluster's CA, which the set-up writes, cannot be read.
    pub(super) fn of(args: &ServerArgs) -> Result<Option<Self>> {
        let Some(folder) = args.snapshots.clone() else {
            return Ok(None);
        };
        let path = args.out.join("ca.crt");
        let ca = std::fs::read(&path)
            .map_err(anyhow::Error::from)
            .and_then(|pem| ca_mark(&pem))
            .with_context(|| path.display().to_string())?;
        let earlier_prefix = format!("{}-{}-", args.cluster, args.cluster_id);
        Ok(Some(Self {
            folder,
            prefix: format!("{earlier_prefix}{ca}-"),
            earlier_prefix,
            interval_s: args.snapshot_hours.max(1).saturating_mul(HOUR_S),
            kept: args.snapshots_kept.max(1),
        }))
    }

    fn path(&self, taken_unix_s: u64) -> PathBuf {
        self.folder
            .join(format!("{}{taken_unix_s}{SUFFIX}", self.prefix))
    }

    /// Times and paths of all files with this beginning and end, oldest first.
    fn files(&self, prefix: &str, suffix: &str) -> Result<Vec<(u64, PathBuf)>> {
        let shown = || format!("cannot read the snapshots in {}", self.folder.display());
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.folder).with_context(shown)? {
            let entry = entry.with_context(shown)?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let time = name
                .strip_prefix(prefix)
                .and_then(|rest| rest.strip_suffix(suffix))
                .filter(|time| time.bytes().all(|byte| byte.is_ascii_digit()));
            let time = time.and_then(|time| time.parse::<u64>().ok());
            files.extend(time.map(|time| (time, entry.path())));
        }
        files.sort_unstable();
        Ok(files)
    }

    /// Time and path of the newest complete snapshot. Files of earlier releases count only if there are no others.
    fn last(&self) -> Result<Option<(u64, PathBuf)>> {
        let own = self.files(&self.prefix, SUFFIX)?.pop();
        if own.is_some() {
            return Ok(own);
        }
        Ok(self.files(&self.earlier_prefix, SUFFIX)?.pop())
    }

    /// The newest complete snapshot.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub(super) fn newest(&self) -> Result<Option<PathBuf>> {
        Ok(self.last()?.map(|(_, path)| path))
    }

    /// Calls `save` if the newest snapshot is old enough. Then removes the oldest ones past the limit.
    async fn take_if_due<F>(
        &self,
        now_unix_s: u64,
        save: impl FnOnce(PathBuf) -> F,
    ) -> Result<Option<PathBuf>>
    where
        F: Future<Output = Result<()>>,
    {
        let mut files = self.files(&self.prefix, SUFFIX)?;
        if let Some((newest_unix_s, path)) = files.last() {
            let Some(age_s) = now_unix_s.checked_sub(*newest_unix_s) else {
                bail!(
                    "{} is from the future; set this machine's clock, or delete that file",
                    path.display()
                );
            };
            if age_s < self.interval_s {
                return Ok(None);
            }
        }
        // A pod that ended while it saved has left them. Another replica may be writing a younger one.
        for prefix in [&self.prefix, &self.earlier_prefix] {
            for (time, path) in self.files(prefix, PARTIAL_SUFFIX)? {
                if now_unix_s.saturating_sub(time) > WORK_TIMEOUT.as_secs() {
                    remove(&path)?;
                }
            }
        }
        let path = self.path(now_unix_s);
        save(path.clone()).await?;
        files.extend(self.files(&self.earlier_prefix, SUFFIX)?);
        files.sort_unstable();
        // The new one stays, whatever time the others have.
        files.push((now_unix_s, path.clone()));
        let surplus = files.len().saturating_sub(self.kept);
        for (_, path) in files.iter().take(surplus) {
            remove(path)?;
        }
        Ok(Some(path))
    }
}

/// The beginning of the hash of the CA's key, in hex, which tells clusters with the same name and number apart. It
/// stays the same when the CA's certificate is renewed.
fn ca_mark(pem: &[u8]) -> Result<String> {
    let certificate = CertificateDer::from_pem_slice(pem)?;
    let hash = public_key_sha256(&certificate)?;
    Ok(hex::encode(&hash[..CA_BYTES]))
}

/// Renames this cluster's snapshots when its CA has changed, so that they are still found and pruned.
pub(super) fn follow_ca(args: &ServerArgs, [before, after]: [&str; 2]) -> Result<()> {
    if before == after {
        return Ok(());
    }
    let Some(shelf) = Shelf::of(args)? else {
        return Ok(());
    };
    let prefix = format!("{}{}-", shelf.earlier_prefix, ca_mark(before.as_bytes())?);
    for (taken_unix_s, path) in shelf.files(&prefix, SUFFIX)? {
        // Another replica may have been faster.
        if let Err(error) = std::fs::rename(&path, shelf.path(taken_unix_s))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("cannot rename {}", path.display()));
        }
    }
    Ok(())
}

/// Another replica may have removed it.
fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Takes snapshots as long as it is polled. Returns if no folder is set.
pub(super) async fn keep(args: &ServerArgs) {
    let Some(folder) = &args.snapshots else {
        return;
    };
    let step = Step::new(Purpose::Store, "the server's data has no new snapshots");
    // The server starts beside this program, so only the volume can be tried at once.
    step.note(
        &tempfile::tempfile_in(folder)
            .with_context(|| format!("cannot write to {}", folder.display())),
    );
    loop {
        sleep(LOOK_INTERVAL).await;
        let taken = take(args, since_epoch(SystemTime::now()).as_secs()).await;
        step.note(&taken);
        if let Ok(Some(path)) = taken {
            info!(path = %path.display(), "took a snapshot of the server's data");
        }
    }
}

async fn take(args: &ServerArgs, now_unix_s: u64) -> Result<Option<PathBuf>> {
    let Some(shelf) = Shelf::of(args)? else {
        return Ok(None);
    };
    shelf
        .take_if_due(now_unix_s, |path| save(args, path, None))
        .await
}

pub(super) async fn save(
    args: &ServerArgs,
    path: PathBuf,
    history_bytes: Option<usize>,
) -> Result<()> {
    let mut command = Command::new(PROGRAM);
    command
        .env(
            "CLUSTERMESH_ENDPOINT",
            format!("https://127.0.0.1:{}", args.port),
        )
        .env("CLUSTERMESH_CA", args.out.join("ca.crt"))
        .env("CLUSTERMESH_CERT", args.out.join("operator.crt"))
        .env("CLUSTERMESH_KEY", args.out.join("operator.key"))
        .args(["snapshot", "save"])
        .args(history_bytes.map(|bytes| format!("--history-bytes={bytes}")))
        .arg(path);
    run(&mut command).await
}

/// Fills the empty data folder from a snapshot.
///
/// # Errors
/// The snapshot cannot be used. The error names the command that restores another one.
pub(super) async fn restore(args: &ServerArgs, snapshot: &Path) -> Result<()> {
    // Under its own name at once: a file with another one would count as data after a crash.
    let mark = args.data_dir.join(MARK);
    std::fs::create_dir_all(&args.data_dir)
        .and_then(|()| std::fs::File::create(&mark)?.sync_all())
        .with_context(|| format!("cannot write {}", mark.display()))?;
    let mut command = Command::new(PROGRAM);
    command
        .args(["snapshot", "restore"])
        .arg(snapshot)
        .arg("--data-dir")
        .arg(&args.data_dir)
        .args(["--name", &args.node, "--cluster", &args.cluster]);
    let restored = run(&mut command).await;
    clear_unfinished(&args.data_dir)?;
    restored.with_context(|| {
        format!(
            "the server's data is gone, and {} cannot be restored. Restore another snapshot on this node with \
             `clustermesh snapshot restore FILE --data-dir {} --name {} --cluster {}`, or delete that file",
            snapshot.display(),
            args.data_dir.display(),
            args.node,
            args.cluster,
        )
    })
}

/// Whether an operator has chosen the data's snapshot, rather than [`restore`].
pub(super) fn is_restored_by_operator(data_dir: &Path) -> bool {
    data_dir.join(IDENTITY).exists()
        && std::fs::read(data_dir.join(RESTORED)).is_ok_and(|text| text.is_empty())
}

/// Removes files of a restore that was cut off. No server starts with them, and no other restore would.
pub(super) fn clear_unfinished(data_dir: &Path) -> Result<()> {
    let clear = || -> std::io::Result<()> {
        let mark = data_dir.join(MARK);
        if !mark.try_exists()? {
            return Ok(());
        }
        if data_dir.join(RESTORED).try_exists()? {
            std::fs::write(data_dir.join(RESTORED), "automatic")?;
        }
        if !data_dir.join(IDENTITY).try_exists()? {
            for entry in std::fs::read_dir(data_dir)? {
                let entry = entry?;
                if !is_data(&entry.file_name().to_string_lossy()) {
                    continue;
                }
                if entry.file_type()?.is_dir() {
                    std::fs::remove_dir_all(entry.path())?;
                } else {
                    std::fs::remove_file(entry.path())?;
                }
            }
        }
        std::fs::remove_file(mark)
    };
    clear().with_context(|| {
        format!(
            "cannot remove an unfinished restore from {}",
            data_dir.display()
        )
    })
}

async fn run(command: &mut Command) -> Result<()> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(WORK_TIMEOUT, output)
        .await
        .with_context(|| format!("it took more than {} s", WORK_TIMEOUT.as_secs()))?
        .with_context(|| format!("cannot run {PROGRAM}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    // Progress comes before the error.
    let last = said.lines().last().unwrap_or_default();
    ensure!(output.status.success(), "{last}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use clustermesh_kubernetes_admin::certificates::create_ca;

    use super::*;

    const DAY_S: u64 = 24 * HOUR_S;

    fn shelf(folder: &Path) -> Shelf {
        Shelf {
            folder: folder.to_owned(),
            prefix: "east-1-0a1b2c3d4e5f-".to_owned(),
            earlier_prefix: "east-1-".to_owned(),
            interval_s: DAY_S,
            kept: 2,
        }
    }

    async fn write(path: PathBuf) -> Result<()> {
        std::fs::write(path, "data").context("no data")
    }

    fn names(shelf: &Shelf) -> Vec<String> {
        let entries = std::fs::read_dir(&shelf.folder).unwrap().flatten();
        let mut names: Vec<_> = entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort_unstable();
        names
    }

    #[tokio::test]
    async fn a_bounded_number_of_snapshots_is_kept_and_the_newest_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let shelf = shelf(dir.path());
        assert_eq!(shelf.newest().unwrap(), None);
        // Those of a cluster with a similar name, and what is none at all.
        let others = [
            "east-1-2-5.db",
            "east-10-5.db",
            "east-1-x.db",
            "notes",
            "east-1-ffffffffffff-5.db",
        ];
        let unfinished = ["east-1-7.db.part", "east-1-0a1b2c3d4e5f-7.db.part"];
        for name in others.iter().chain(&unfinished) {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        for day in 1..=4 {
            let now = day * DAY_S;
            let taken = shelf.take_if_due(now, write).await.unwrap();
            assert_eq!(taken, Some(shelf.path(now)));
            // A look that comes too early takes none.
            let taken = shelf.take_if_due(now + DAY_S - 1, write).await.unwrap();
            assert_eq!(taken, None);
        }
        assert_eq!(shelf.newest().unwrap(), Some(shelf.path(4 * DAY_S)));
        let mut expected: Vec<String> = others.map(str::to_owned).into();
        expected.extend([3, 4].map(|day| format!("east-1-0a1b2c3d4e5f-{}.db", day * DAY_S)));
        expected.sort_unstable();
        assert_eq!(names(&shelf), expected);

        // A failure removes nothing.
        let fail = |_| std::future::ready(Err(anyhow!("no room")));
        assert!(shelf.take_if_due(9 * DAY_S, fail).await.is_err());
        assert_eq!(names(&shelf), expected);
        let error = shelf.take_if_due(1, write).await.unwrap_err().to_string();
        assert!(error.contains("from the future"), "{error}");
    }

    #[tokio::test]
    async fn snapshots_of_earlier_releases_count_until_there_is_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let shelf = shelf(dir.path());
        let earlier = |day: u64| dir.path().join(format!("east-1-{}.db", day * DAY_S));
        // The last one is of another cluster with the same name and number.
        let others = dir.path().join("east-1-ffffffffffff-9999999.db");
        for path in [&earlier(1), &earlier(2), &others] {
            std::fs::write(path, "").unwrap();
        }
        assert_eq!(shelf.newest().unwrap(), Some(earlier(2)));
        let now = 2 * DAY_S + 1;
        let taken = shelf.take_if_due(now, write).await.unwrap();
        assert_eq!(taken, Some(shelf.path(now)));
        assert_eq!(shelf.newest().unwrap(), taken);
        assert!(!earlier(1).exists() && earlier(2).exists() && others.exists());
    }

    #[test]
    fn clusters_with_the_same_name_have_different_marks() {
        let mark = || {
            let ca = create_ca("east").unwrap();
            let mark = ca_mark(ca.certificate.as_bytes()).unwrap();
            assert_eq!(ca_mark(ca.certificate.as_bytes()).unwrap(), mark);
            let certificate = CertificateDer::from_pem_slice(ca.certificate.as_bytes()).unwrap();
            let hash = public_key_sha256(&certificate).unwrap();
            let start = u64::from_be_bytes(*hash.first_chunk().unwrap());
            assert_eq!(mark, format!("{start:016x}")[..2 * CA_BYTES]);
            mark
        };
        let (one, other) = (mark(), mark());
        assert_ne!(one, other);
        assert_eq!(one.len(), 2 * CA_BYTES);
        assert!(ca_mark(b"nothing").is_err());
    }

    #[test]
    fn only_an_unfinished_restore_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        clear_unfinished(&data.join("nowhere")).unwrap();
        let fill = |names: &[&str]| {
            for name in names {
                std::fs::write(data.join(name), "").unwrap();
            }
            std::fs::create_dir_all(data.join("log")).unwrap();
        };
        let left = || {
            let names = ["log", "LOCK", IDENTITY, "before-east-1", MARK];
            names.map(|name| data.join(name).exists())
        };
        fill(&["LOCK", "before-east-1"]);
        clear_unfinished(data).unwrap();
        assert_eq!(left(), [true, true, false, true, false], "nobody restored");
        fill(&[MARK]);
        clear_unfinished(data).unwrap();
        assert_eq!(left(), [false, false, false, true, false]);
        fill(&[MARK, IDENTITY]);
        clear_unfinished(data).unwrap();
        assert_eq!(left(), [true, false, true, true, false], "it was complete");
    }

    #[tokio::test]
    async fn a_folder_that_is_not_mounted_is_an_error() {
        let shelf = shelf(Path::new("/nowhere/snapshots"));
        let error = format!("{:#}", shelf.newest().unwrap_err());
        assert!(error.contains("/nowhere/snapshots"), "{error}");
    }
}

//! Images of the lab. They are packed from folders, so no registry is needed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use tokio::process::Command;

use super::Tools;
use crate::lab::host::run;

/// The product's image, by the default name in its chart.
pub(super) const PRODUCT: &str = concat!("clustermesh:", env!("CARGO_PKG_VERSION"));
/// Image for the pods of the demo, by the name in its manifests.
pub const TRAFFIC: &str = "localhost/clustermesh-lab:1";
/// Image of the process with which containerd keeps each pod's namespaces.
pub const PAUSE: &str = "localhost/clustermesh-lab-pause:1";

/// Programs that the tests call in their pods. The first one is Kubernetes' own.
const TEST_PROGRAMS: [&str; 26] = [
    "agnhost", "sh", "bash", "cat", "curl", "date", "dd", "dig", "echo", "false", "getent", "grep",
    "head", "hostname", "ip", "ls", "nc", "nslookup", "seq", "sleep", "ss", "tail", "timeout",
    "tr", "wc", "wget",
];
/// Images of the tests, by the last part of their repository, with their entry points. Some pods name no arguments.
const TEST_IMAGES: [(&[&str], &str); 3] = [
    (
        &["agnhost", "busybox", "glibc-dns-testing"],
        "/agnhost -- pause",
    ),
    (&["nginx"], "/agnhost netexec --http-port=80"),
    (&["pause"], "/agnhost pause"),
];
/// The server of the test of invalid conntrack states. Its image has the same name.
const INVALID_STATE: &str = "regression-issue-74839";

/// Packs the images that every node gets, and returns the files.
///
/// # Errors
/// When a program is missing or the disk is full.
pub async fn pack(tools: &Tools, folder: &Path) -> Result<Vec<PathBuf>> {
    let contents = std::fs::read_to_string(tools.scripts.join("../../deploy/image/contents"))?;
    let contents: Vec<&str> = contents.split_whitespace().collect();
    Ok(vec![
        pack_one(tools, folder, PRODUCT, &contents, "").await?,
        pack_one(tools, folder, PAUSE, &["sleep"], "/usr/bin/sleep infinity").await?,
        pack_one(
            tools,
            folder,
            TRAFFIC,
            &["clustermesh-lab-traffic"],
            "/usr/local/bin/clustermesh-lab-traffic",
        )
        .await?,
    ])
}

/// Packs the images for the pods of Kubernetes' own tests, by the names that the tests in `tests` use.
///
/// # Errors
/// When a program is missing or the disk is full.
pub async fn pack_for_tests(tools: &Tools, tests: &Path, folder: &Path) -> Result<Vec<PathBuf>> {
    let of_tests = Tools {
        binaries: tests.to_owned(),
        ..tools.clone()
    };
    let listed = run(Command::new(tests.join("e2e.test")).arg("--list-images")).await?;
    let listed = String::from_utf8_lossy(&listed.stdout);
    let mut files = Vec::new();
    for (images, entrypoint) in TEST_IMAGES {
        let names = full_names(&listed, images)?;
        files.push(pack_one(&of_tests, folder, &names, &TEST_PROGRAMS, entrypoint).await?);
    }
    let name = full_names(&listed, &[INVALID_STATE])?;
    let entrypoint = format!("/usr/local/bin/{INVALID_STATE}");
    files.push(pack_one(&of_tests, folder, &name, &[INVALID_STATE], &entrypoint).await?);
    Ok(files)
}

/// The names that the suite has `listed` for `images`, with registry and tag, separated by commas.
fn full_names(listed: &str, images: &[&str]) -> Result<String> {
    let mut names = BTreeSet::new();
    for image in images {
        let (wanted, before) = (format!("/{image}:"), names.len());
        names.extend(listed.lines().filter(|name| name.contains(&wanted)));
        ensure!(
            names.len() > before,
            "e2e.test --list-images names no image {image}"
        );
    }
    Ok(Vec::from_iter(names).join(","))
}

pub(super) async fn pack_one(
    tools: &Tools,
    folder: &Path,
    name: &str,
    programs: &[&str],
    entrypoint: &str,
) -> Result<PathBuf> {
    let first = name.split(',').next().unwrap_or(name);
    let file = folder.join(format!("{}.tar", first.replace(['/', ':'], "-")));
    let root = file.with_extension("root");
    run(
        Command::new(tools.scripts.join("../../deploy/image/root.sh"))
            .arg(&root)
            .arg(&tools.binaries)
            .args(programs),
    )
    .await?;
    if programs.contains(&"agnhost") {
        // The tests call both by their paths.
        std::os::unix::fs::symlink("usr/local/bin/agnhost", root.join("agnhost"))?;
        std::os::unix::fs::symlink("usr/bin", root.join("bin"))?;
        // It serves TLS with these.
        for file in ["localhost.crt", "localhost.key"] {
            std::fs::copy(tools.binaries.join(file), root.join(file))?;
        }
    }
    run(Command::new(tools.scripts.join("image.sh"))
        .arg(&root)
        .arg(name)
        .arg(&file)
        .args(entrypoint.split_whitespace()))
    .await?;
    std::fs::remove_dir_all(&root)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::full_names;

    #[test]
    fn an_image_gets_every_name_that_the_suite_has_for_it() {
        let listed =
            "a.test/e2e/nginx:2\na.test/pause:3\na.test/e2e/nginx:1\na.test/e2e/not-nginx:1\n";
        assert_eq!(
            full_names(listed, &["nginx"]).unwrap(),
            "a.test/e2e/nginx:1,a.test/e2e/nginx:2"
        );
        let missing = full_names(listed, &["pause", "busybox"]).unwrap_err();
        assert!(missing.to_string().contains("busybox"), "{missing}");
    }
}

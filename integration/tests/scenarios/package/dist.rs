//! The package for machines without sources: its programs run a cluster, and accept its sample configurations.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::scenario::{NAMESPACE, workload};
use tokio::process::Command;

/// Programs of a debug build have hundreds of megabytes. Beside other tests, packing them takes minutes.
const PACKING_MAX: Duration = Duration::from_secs(600);

/// Packs today's programs and unpacks them in `folder`. Returns the package's own folder.
async fn unpacked(folder: &Path) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/dist.sh");
    let mut pack = Command::new(script);
    pack.arg(binaries_folder().unwrap()).arg(folder);
    pack.env("GZIP", "-1").kill_on_drop(true);
    let packed = tokio::time::timeout(PACKING_MAX, pack.output()).await;
    let packed = packed.unwrap().unwrap();
    assert!(packed.status.success(), "{packed:?}");
    let package = String::from_utf8(packed.stdout).unwrap();
    run(Command::new("tar")
        .args(["-xzf", package.trim(), "-C"])
        .arg(folder))
    .await
    .unwrap();
    std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.join("bin").is_dir())
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_package_runs_a_cluster_and_takes_its_own_sample_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let package = unpacked(folder.path()).await;
    the_sbom_lists_what_is_linked_and_no_tool_of_tests(&package);
    a_server_and_an_agent_run_from(&package).await;
    the_sample_is_taken_with_certificates_made_as_it_says(&package).await;
}

fn the_sbom_lists_what_is_linked_and_no_tool_of_tests(package: &Path) {
    let sbom = std::fs::read(format!("{}.cdx.json", package.display())).unwrap();
    let sbom: serde_json::Value = serde_json::from_slice(&sbom).unwrap();
    let components = sbom["components"].as_array().unwrap();
    let has = |name: &str| components.iter().any(|found| found["name"] == name);
    for name in ["aya-ebpf", "boringtun", "kube", "openraft", "rustls"] {
        assert!(has(name), "{name}");
    }
    assert!(!has("proptest"));
}

async fn a_server_and_an_agent_run_from(package: &Path) {
    // This program makes traffic in the lab and is not part of the product.
    let traffic = "clustermesh-lab-traffic";
    std::os::unix::fs::symlink(
        binaries_folder().unwrap().join(traffic),
        package.join("bin").join(traffic),
    )
    .unwrap();
    let config = LabConfig {
        agents_per_cluster: 1,
        binaries: package.join("bin"),
        ..LabConfig::one_cluster(2).unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    let cluster = lab.cluster(0);
    cluster.apply(&workload("w", "app")).await.unwrap();
    cluster.node(0).add_pod(NAMESPACE, "w").await.unwrap();
    cluster.wait_converged().await.unwrap();
    lab.remove().await;
}

async fn the_sample_is_taken_with_certificates_made_as_it_says(package: &Path) {
    let says = std::fs::read_to_string(package.join("INSTALL.md")).unwrap();
    let commands: Vec<&str> = says
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("bin/clustermesh dev-ca"))
        .collect();
    assert_eq!(commands.len(), 4, "{says}");
    for command in commands {
        run(Command::new("sh")
            .args(["-c", command])
            .current_dir(package))
        .await
        .unwrap();
    }
    std::fs::rename(package.join("pki"), package.join("config/pki")).unwrap();
    for (program, config) in [
        ("clustermesh-server", "server.toml"),
        ("clustermesh-node", "node.toml"),
    ] {
        let mut command = Command::new(package.join("bin").join(program));
        command
            .arg("--config")
            .arg(package.join("config").join(config));
        // A service manager starts it in this folder.
        run(command.arg("--check-config").current_dir("/"))
            .await
            .unwrap();
    }
}

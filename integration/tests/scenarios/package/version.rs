//! All programs name one version, and the commit only if the build was given one.

use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::run;
use tokio::process::Command;

#[tokio::test]
async fn every_program_names_the_version_and_the_commit_of_its_build() {
    let commit = option_env!("CLUSTERMESH_COMMIT").filter(|commit| !commit.is_empty());
    let commit = commit.map_or_else(String::new, |commit| format!(" (commit {commit})"));
    let contents = include_str!("../../../../deploy/image/contents").lines();
    let names = contents.filter_map(|line| line.split('=').next());
    for name in names.filter(|name| name.starts_with("clustermesh")) {
        let mut program = Command::new(binaries_folder().unwrap().join(name));
        let output = run(program.arg("--version")).await.unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            format!("{name} {}{commit}\n", env!("CARGO_PKG_VERSION"))
        );
    }
}

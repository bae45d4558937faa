//! The scripts that decide what is stale, released or installed. Each runs in a repository of its own.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

const AREAS: &str = "integration/areas.sh";
const TABLE: &str = "integration/areas.table";

struct Repository(TempDir);

impl Repository {
    /// Has these files of the checkout, and no commit.
    fn with(files: &[&str]) -> Self {
        let repository = Self(tempfile::tempdir().unwrap());
        let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for file in files {
            repository.write(file, &std::fs::read_to_string(checkout.join(file)).unwrap());
        }
        repository.write("integration/areas.passed", "");
        repository.run("git init --quiet");
        repository
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.0.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn output(&self, line: &str) -> Output {
        let mut shell = Command::new("bash");
        shell.args(["-e", "-o", "pipefail", "-c", line]);
        shell.current_dir(self.0.path()).output().unwrap()
    }

    fn run(&self, line: &str) -> String {
        let output = self.output(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn stale(&self) -> String {
        self.run(&format!("{AREAS} stale | xargs echo -n"))
    }

    fn pass_all_areas(&self) {
        self.run(&format!(
            "for area in $({AREAS} stale); do {AREAS} run $area true; done"
        ));
    }
}

#[test]
fn an_area_is_stale_after_a_change_of_its_scenarios_or_of_a_path_that_concerns_it() {
    let repository = Repository::with(&[AREAS, TABLE, ".gitignore"]);
    // `~` keeps the script from taking these lines for imports of this file.
    for (file, text) in [
        ("upgrade/a.rs", "use crate~network~a;"),
        ("network.rs", "use crate~{verdict, fabric~b};"),
        ("policy/c.rs", "include_str!(\"docs/tutorial.md\")"),
    ] {
        let file = format!("integration/tests/scenarios/{file}");
        repository.write(&file, &text.replace('~', "::"));
    }
    for (file, stale) in [
        (
            "integration/tests/scenarios/fabric/b.rs",
            "fabric network upgrade",
        ),
        ("node/bgp/src/d.rs", "fabric network upgrade"),
        ("cli/src/egress.rs", "egress"),
        ("cli/src/egress/e.rs", "egress"),
        ("docs/tutorial.md", "policy"),
        ("README.md", ""),
    ] {
        repository.pass_all_areas();
        repository.write(file, "changed");
        assert_eq!(repository.stale(), stale, "{file}");
    }
    repository.write("cli/src/egress_log.rs", "unlisted");
    assert_eq!(repository.stale().split(' ').count(), 14);
}

#[test]
fn the_table_of_areas_names_only_paths_and_areas_that_exist() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let table = std::fs::read_to_string(checkout.join(TABLE)).unwrap();
    for line in table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let mut words = line.split_whitespace();
        let path = checkout.join(words.next().unwrap());
        assert!(
            path.exists() || path.with_extension("rs").exists(),
            "{line}"
        );
        let scenarios = checkout.join("integration/tests/scenarios");
        assert!(
            words.all(|area| scenarios.join(format!("{area}.rs")).exists()),
            "{line}"
        );
    }
}

#[test]
fn an_unfinished_area_resumes_unless_its_inputs_have_changed() {
    let repository = Repository::with(&[AREAS, TABLE, ".gitignore"]);
    let nextest = "#!/bin/sh\necho \"tests $*\"\necho '  PASS [ 1.2s] (1/2) lab::all a::b' >&2\necho '  FAIL [ 1.2s] (2/2) lab::all a::c' >&2\n";
    repository.write("nextest", nextest);
    let area = format!(
        "#!/bin/sh -e\n{AREAS} tests ./nextest\n{AREAS} step echo first step\n{AREAS} step \"$1\"\n"
    );
    repository.write("area", &area);
    let skips = |last_step: &str| {
        let said = repository.run(&format!("{AREAS} run store ./area {last_step} || true"));
        let filter = "-E not (none() | binary_id(=lab::all) & test(=a::b)";
        assert!(!said.contains("test(=a::c)"), "{said}");
        (said.contains(filter), !said.contains("first step"))
    };
    assert_eq!(skips("false"), (false, false));
    assert_eq!(skips("false"), (true, true));
    repository.write("Makefile", "changed");
    assert_eq!(skips("false"), (false, false));
    assert!(repository.stale().contains("store"));
    assert_eq!(skips("true"), (true, true));
    assert!(!repository.stale().contains("store"));
    assert_eq!(skips("true"), (false, false));
}

#[test]
fn areas_that_have_passed_take_turns_by_the_date_also_when_they_are_stale() {
    let repository = Repository::with(&[AREAS, TABLE, ".gitignore"]);
    let turns = format!("for day in 1 2 3; do {AREAS} turn 2030-01-0$day; done | xargs echo -n");
    assert_eq!(repository.run(&turns), "");
    repository.run(&format!("{AREAS} run store true; {AREAS} run egress true"));
    assert!(
        !repository
            .output(&format!("{AREAS} run kube false"))
            .status
            .success()
    );
    repository.write("Makefile", "changed");
    assert_eq!(repository.run(&turns), "store egress store");
}

#[test]
fn a_build_warns_about_an_untested_ebpf_linker_and_a_release_refuses_it() {
    let repository = Repository::with(&[
        "ebpf/build.rs",
        "ebpf/compile.rs",
        "ebpf/compiler",
        "rust-toolchain.toml",
    ]);
    repository.write("bin/bpf-linker", "#!/bin/sh\necho bpf-linker 0.0.1\n");
    repository.run("rustc --edition 2024 ebpf/build.rs");
    // Both runs fail, because there is no package to build.
    let build =
        "PATH=$PWD/bin:$PATH CARGO_MANIFEST_DIR=$PWD OUT_DIR=$PWD/1/2/3/4/5 ./build 2>&1 || true";
    let said = repository.run(build);
    assert!(said.contains("0.0.1` is not the tested version"), "{said}");
    assert!(said.contains("env-changed=CLUSTERMESH_RELEASE"), "{said}");
    assert!(said.contains("compiled by"), "{said}");
    let said = repository.run(&format!("CLUSTERMESH_RELEASE=1 {build}"));
    assert!(said.contains("A release needs that one"), "{said}");
    assert!(!said.contains("compiled by"), "{said}");
}

#[test]
fn setup_asks_for_the_packages_of_its_system_and_installs_none_if_apt_lacks_one() {
    let repository = Repository::with(&["deploy/setup.sh", "ebpf/compiler"]);
    repository.write("bin/dpkg-query", "#!/bin/sh\nexit 1\n");
    let apt =
        "#!/bin/sh\necho \"$*\" >>apt.log\n[ $1 = update ] || { echo no iperf3 >&2; exit 100; }\n";
    repository.write("bin/apt-get", apt);
    for (id, version, wanted, unwanted) in [
        ("debian", "12", "rustc-web", "libreadline8t64"),
        ("debian", "13", "libreadline8t64", "libssh-gcrypt-4"),
        ("ubuntu", "24.04", "libreadline8t64", "rustc-web"),
    ] {
        repository.write("os-release", &format!("ID={id}\nVERSION_ID={version}\n"));
        repository.write("apt.log", "");
        let output = repository.output(
            "PATH=$PWD/bin:$PATH XDG_CACHE_HOME=$PWD/cache unshare --mount \
             sh -ec 'mount --bind os-release /etc/os-release; deploy/setup.sh build demo'",
        );
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{said}");
        let reason = format!("on {id} {version}: no iperf3");
        assert!(said.contains(&reason), "{said}");
        let calls = repository.run("test ! -e cache; grep -v ^update apt.log");
        assert!(calls.starts_with("install --simulate"), "{calls}");
        assert_eq!(calls.lines().count(), 1, "{calls}");
        assert!(calls.contains(wanted), "{calls}");
        assert!(!calls.contains(unwanted), "{calls}");
    }
}

#[test]
fn a_release_refuses_changes_stale_areas_and_wrong_settings() {
    let chart = "deploy/kubernetes/chart/Chart.yaml";
    let repository = Repository::with(&[AREAS, TABLE, ".gitignore", chart, "deploy/release.sh"]);
    let commit = "git add . && git -c user.name=test -c user.email=test@example.com \
                  -c commit.gpgSign=false commit --quiet --message=test";
    let refuses = |before: &str, reason: &str| {
        let output = repository.output(&format!("{before} deploy/release.sh check"));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(reason), "{said}");
    };
    refuses(&format!("{commit};"), "have not passed");
    repository.pass_all_areas();
    refuses("", "M integration/areas.passed");
    let version = env!("CARGO_PKG_VERSION");
    repository.run(&format!(
        "{commit}; git update-ref refs/tags/v{version} HEAD; \
         IMAGE_REPOSITORY=example.com:5000/a/b deploy/release.sh check"
    ));
    refuses("IMAGE_REPOSITORY=example.com/a:1", "without a tag");
    refuses("SIGNING_KEY=none", "SIGNING_KEY");
    refuses("git update-ref refs/tags/v0.0.1 HEAD;", "the tag v0.0.1,");
}

#[test]
fn an_image_has_the_version_as_its_tag_unless_it_is_given_a_name() {
    let chart = "deploy/kubernetes/chart/Chart.yaml";
    let repository = Repository::with(&[chart, "deploy/image/build.sh", "deploy/image/contents"]);
    repository.write("deploy/image/root.sh", "#!/bin/sh\nmkdir \"$1\"\n");
    repository.write("deploy/image/notices.sh", "#!/bin/sh\n");
    for (name, tagged) in [
        ("", concat!("clustermesh:", env!("CARGO_PKG_VERSION"))),
        ("team/mesh:1", "team/mesh:1"),
        ("example.com:5000/mesh", "example.com:5000/mesh:latest"),
    ] {
        let said = repository.run(&format!(
            "deploy/image/build.sh . image.tar {name}; tar -xOf image.tar manifest.json"
        ));
        assert!(said.contains(&format!("[\"{tagged}\"]")), "{said}");
    }
}

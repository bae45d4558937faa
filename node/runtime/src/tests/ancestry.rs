//! `followChildren` and `matchParentBinaries` across forks, execs and exits.

use super::KILLED;
use super::sandbox::Sandbox;

fn guard(selector: &str) -> String {
    format!(
        "kprobes:
            - call: security_file_open
              args: [{{index: 0, type: file}}]
              selectors:
              - matchArgs: [{{index: 0, operator: Equal, values: [DIR/secret]}}]
                {selector}
                matchActions: [{{action: Sigkill}}]"
    )
}

#[test]
fn ancestry_is_inherited_and_outlives_the_ancestor() {
    let mut pod = Sandbox::new();
    pod.outside("echo >secret; cp /bin/sh shell; mkfifo go done; for i in $(seq 40); do cp /bin/env e$i; done");
    pod.apply("kprobes: [{call: sys_sync}]");
    // This orphan is older than the policy, and than the eBPF programs.
    pod.run("./shell -c 'sh -c \"read x <go; cat secret; echo \\$? >done\" &'");
    pod.stop();
    pod.start();
    let followed =
        guard("matchBinaries: [{operator: In, values: [DIR/shell], followChildren: true}]");
    pod.apply(&followed);
    assert_eq!(pod.outside("echo >go; exit $(cat done)"), KILLED);

    let chain = |count: u32| String::from_iter((1..=count).map(|number| format!("./e{number} ")));
    let lines = [
        format!("{}cat secret", "env ".repeat(40)),
        "./shell -c 'cat secret; exit $?'".to_owned(),
        "./shell -c 'exec cat secret'".to_owned(),
        format!("./shell -c 'exec {}cat secret'", chain(20)),
        // More binaries than a lineage holds.
        format!("{}./shell -c 'exec cat secret'", chain(40)),
    ];
    for (policy, expected) in [
        (followed.clone(), [0, KILLED, KILLED, KILLED, KILLED]),
        (
            followed.replace(": In", ": NotIn"),
            [KILLED, 0, 0, 0, KILLED],
        ),
        (
            guard("matchParentBinaries: [{operator: In, values: [DIR/shell]}]"),
            [0, KILLED, KILLED, 0, KILLED],
        ),
    ] {
        pod.apply(&policy);
        assert_eq!(pod.run(&format!("{}true", chain(40))).0, 0, "{policy}");
        assert_eq!(
            lines.each_ref().map(|line| pod.run(line).0),
            expected,
            "{policy}"
        );
    }

    // The container runtime is no ancestor.
    pod.apply(&followed);
    pod.name_sandbox("");
    assert_eq!(
        pod.outside("./shell -c 'echo $$ >$POD/container/cgroup.procs; cat secret; exit $?'"),
        0
    );
}

//! The calls of `tetra`, made with the messages of Tetragon's Go module.

use anyhow::Result;
use clustermesh_integration::judges::programs::tetragon_client;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::runtime::{
    copy_of, events, forbidding, policy, runs, status_of,
};
use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use super::process_events::{container, json_lines};
use super::runtime::{enforce, traced};

fn command(node: &Node, method: &str, request: &Value) -> Result<Command> {
    let mut command = node.command(&tetragon_client()?);
    command
        .arg(node.tetragon_socket())
        .args([method, &request.to_string()]);
    Ok(command)
}

async fn call(node: &Node, method: &str, request: Value) -> Result<Value> {
    Ok(serde_json::from_slice(
        &run(&mut command(node, method, &request)?).await?.stdout,
    )?)
}

async fn get_events(node: &Node, name: &str, request: Value) -> Result<Process> {
    let client = Process::start(
        name,
        &mut command(node, "GetEvents", &request)?,
        &node.folder().join(name),
    )?;
    received(&client, 0).await?;
    Ok(client)
}

async fn received(client: &Process, count: usize) -> Result<Vec<Value>> {
    until("the client's events", || async {
        let lines = json_lines(&std::fs::read_to_string(client.log())?)?;
        Ok((lines.len() > count).then(|| lines[1..].to_vec()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn getevents_has_the_same_events_and_takes_field_filters() -> Result<()> {
    let (lab, runtime, web, _) = traced().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let bad = copy_of(node, "touch", "bad").await?;
    let mut spec = forbidding(&[&bad]);
    spec["kprobes"][0]["message"] = json!("forbidden");
    spec["kprobes"][0]["tags"] = json!(["test"]);
    spec["lsmhooks"] = json!([{"hook": "bprm_creds_from_file", "message": "seen", "tags": ["test"],
        "args": [{"index": 1, "type": "file", "label": "binary"}]}]);
    enforce(cluster, spec).await?;
    let version = call(node, "GetVersion", json!({})).await?;
    assert!(
        version["version"]
            .as_str()
            .unwrap()
            .starts_with("clustermesh")
    );
    assert!(call(node, "GetInfo", json!({})).await?["build"].is_object());
    let health = call(node, "GetHealth", json!({})).await?;
    assert_eq!(
        health["health_status"][0]["status"],
        "HEALTH_STATUS_RUNNING"
    );

    let mut request = json!({"allow_list": [{"binary_regex": ["/bad$"]}]});
    let whole = get_events(node, "whole", request.clone()).await?;
    request["field_filters"] =
        json!([{"fields": "process.binary,parent"}, {"fields": "parent", "action": "EXCLUDE"}]);
    let brief = get_events(node, "brief", request).await?;
    let line = format!("{}; sh -c 'sh -c \"{bad}; :\"; :'", container(node, &web)?);
    status_of(&web, &line).await?;
    // Exec, a match of each hook, and exit.
    let seen = received(&whole, 4).await?;
    let mut ours = events(cluster, &["--binary", "/bad$"]).await?;
    // Tetragon's messages lack this field, and `sh` is a link.
    for member in ours
        .iter_mut()
        .flat_map(|of| of.as_object_mut().unwrap().values_mut())
    {
        if let Some(Value::Object(parent)) = member.get_mut("parent") {
            parent.remove("resolved_binary");
        }
    }
    assert_eq!(seen, ours);
    assert!(seen.iter().map(Value::to_string).all(|of| {
        ["ancestors", "web:1", "cwd"]
            .iter()
            .all(|text| of.contains(text))
    }));
    for field in ["auid", "tid", "cap", "ns", "process_credentials"] {
        assert!(
            !seen[0]["process_exec"]["process"][field].is_null(),
            "{field}"
        );
    }
    assert_eq!(
        received(&brief, 1).await?[0]["process_exec"],
        json!({"process": {"binary": bad}})
    );

    runtime.signal(Signal::SIGSTOP)?;
    status_of(
        &web,
        &format!(
            "for i in $(seq 450); do /usr/bin/true {}; done",
            "x".repeat(2_700)
        ),
    )
    .await?;
    runtime.signal(Signal::SIGCONT)?;
    let loss = &received(&brief, 5).await?[4];
    assert!(
        loss["process_throttle"]["cgroup"]
            .to_string()
            .contains("events were lost"),
        "{loss}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tracingpolicy_changes_the_policies_of_the_node_but_not_those_of_the_cluster() -> Result<()>
{
    let (lab, runtime, web, db) = traced().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let bad = copy_of(node, "touch", "bad").await?;
    enforce(cluster, forbidding(&[&bad])).await?;
    let manifest = |name: &str| {
        let object: Value = serde_json::from_str(&policy(name, "db", forbidding(&[&bad]))).unwrap();
        json!({"yaml": format!("---\n{}", serde_saphyr::to_string(&object).unwrap())})
    };
    let named = |name: &str, mut request: Value| {
        (request["namespace"], request["name"]) = (NAMESPACE.into(), name.into());
        request
    };
    call(node, "AddTracingPolicy", manifest("own")).await?;
    assert!(!runs(&db, &bad).await?);
    for (method, request, reason) in [
        ("Add", manifest("own"), "AlreadyExists"),
        ("Add", manifest("guard"), "belongs to the cluster"),
        ("Add", json!({"yaml": "kind: ["}), "InvalidArgument"),
        (
            "Add",
            json!({"yaml": policy("odd", "db", json!({"kprobes": [{"call": "vfs_no_hook"}]}))}),
            "vfs_no_hook",
        ),
        ("Delete", named("odd", json!({})), "NotFound"),
        (
            "Delete",
            named("guard", json!({})),
            "belongs to the cluster",
        ),
        (
            "Disable",
            named("guard", json!({})),
            "belongs to the cluster",
        ),
    ] {
        let error = call(node, &format!("{method}TracingPolicy"), request)
            .await
            .unwrap_err();
        let error = format!("{error:#}");
        assert!(
            error.split_once("rpc error").unwrap().1.contains(reason),
            "{error}"
        );
    }

    runtime.stop(Signal::SIGKILL).await?;
    let _runtime = node.start_runtime().await?;
    let list = || call(node, "ListTracingPolicies", json!({}));
    until("the new process answers", || async {
        list().await.map(Some)
    })
    .await?;
    assert!(!runs(&db, &bad).await?);
    for (method, request, shown, can_run) in [
        (
            "Configure",
            json!({"mode": "TP_MODE_MONITOR"}),
            "TP_MODE_MONITOR",
            true,
        ),
        (
            "Configure",
            json!({"mode": "TP_MODE_ENFORCE"}),
            "TP_MODE_ENFORCE",
            false,
        ),
        (
            "Configure",
            json!({"enable": false}),
            "TP_STATE_DISABLED",
            true,
        ),
        ("Enable", json!({}), "TP_STATE_ENABLED", false),
        ("Delete", json!({}), "null", true),
    ] {
        call(
            node,
            &format!("{method}TracingPolicy"),
            named("own", request),
        )
        .await?;
        assert_eq!(runs(&db, &bad).await?, can_run, "{shown}");
        let listed = &list().await?["policies"];
        assert!(listed[1].to_string().contains(shown), "{listed}");
        let first =
            ["namespace", "name", "state", "mode"].map(|field| listed[0][field].as_str().unwrap());
        assert_eq!(
            first,
            [NAMESPACE, "guard", "TP_STATE_ENABLED", "TP_MODE_ENFORCE"]
        );
    }
    assert!(!runs(&web, &bad).await?);
    Ok(())
}

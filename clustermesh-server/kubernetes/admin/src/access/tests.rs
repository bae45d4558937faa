//! The way to the server up to the port-forward, against a fake API server.

use std::cell::{Cell, RefCell};
use std::future::pending;

use http::{Request, Response};
use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::kubeconfig::Context;
use super::*;

/// Parts of URLs with their answers. The first that matches counts, and without one the object is not found.
type Answers = Vec<(&'static str, u16, Value)>;

fn context(answers: Answers) -> Context {
    let service = tower::service_fn(move |request: Request<Body>| {
        let url = request.uri().to_string();
        let found = answers.iter().find(|(part, ..)| url.contains(part));
        let (code, mut body) =
            found.map_or((404, Value::Null), |(_, code, body)| (*code, body.clone()));
        if code >= 400 {
            let reason = if code == 404 { "NotFound" } else { "Other" };
            body = json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": "no"});
        }
        let response = Response::builder().status(code);
        let response = response.body(Body::from(body.to_string().into_bytes()));
        async move { Ok::<_, !>(response.unwrap()) }
    });
    Context {
        name: "east".to_owned(),
        url: "https://east.test".to_owned(),
        client: kube::Client::new(service, "own"),
    }
}

fn refused(part: &'static str, code: u16) -> (&'static str, u16, Value) {
    (part, code, Value::Null)
}

fn settings(namespace: &str) -> Value {
    json!({"metadata": {"namespace": namespace}, "data": {"port": "12379", "enrolmentPort": "12381"}})
}

fn listed(namespaces: &[&str]) -> (&'static str, u16, Value) {
    let items: Vec<Value> = namespaces.iter().map(|one| settings(one)).collect();
    (
        "/v1/configmaps?",
        200,
        json!({"metadata": {}, "items": items}),
    )
}

fn pod(number: usize, state: &Value, is_ready: bool) -> Value {
    let server = json!({"name": "server", "image": "", "imageID": "", "restartCount": 0, "ready": is_ready, "state": state});
    json!({"metadata": {"name": format!("{SERVER}-{number}")}, "status": {"phase": "Running", "containerStatuses": [server]}})
}

fn running() -> Value {
    json!({"running": {}})
}

/// A cluster in which all is well but for `changes`.
async fn installed(mut changes: Answers) -> Installation {
    let token = json!({"spec": {"audiences": []}, "status": {"token": "t", "expirationTimestamp": "2030-01-01T00:00:00Z"}});
    changes.extend([
        (
            "/clustermesh/configmaps/clustermesh-config",
            200,
            settings("clustermesh"),
        ),
        (
            "/configmaps/clustermesh-ca",
            200,
            json!({"data": {"ca.crt": "x"}}),
        ),
        ("/token", 201, token),
        refused("/portforward", 500),
        ("/pods/clustermesh-server-0", 200, pod(0, &running(), true)),
    ]);
    Installation::find_in(context(changes), None).await.unwrap()
}

fn assert_says(outcome: Result<impl Sized>, parts: &[&str]) -> Error {
    let error = outcome.map(drop).unwrap_err();
    let text = format!("{error:#}");
    assert!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?}: {text}"
    );
    error
}

#[tokio::test]
async fn the_chart_is_found_in_any_namespace() {
    let own = ("/own/configmaps/", 200, settings("own"));
    for (answers, named, expected) in [
        (vec![listed(&["mesh"])], None, "mesh"),
        (vec![own.clone(), refused("configmaps", 403)], None, "own"),
        (vec![own, listed(&["mesh", "own"])], Some("own"), "own"),
    ] {
        let found = Installation::find_in(context(answers), named).await;
        assert_eq!(found.unwrap().namespace(), expected);
    }
}

#[tokio::test]
async fn a_chart_that_is_not_found_comes_with_the_remedy() {
    for (answer, named, said) in [
        (
            listed(&[]),
            None,
            &["context east has no Clustermesh", "clustermesh install"][..],
        ),
        (listed(&["a", "b"]), None, &["a, b", "--chart-namespace"]),
        (
            listed(&["a"]),
            Some("b"),
            &["no Clustermesh in namespace b"],
        ),
        (
            refused("/", 401),
            None,
            &["context east", "has expired", "Log in again"],
        ),
        (
            refused("/", 403),
            None,
            &["list configmaps", "ClusterRole clustermesh-reader"],
        ),
    ] {
        assert_says(
            Installation::find_in(context(vec![answer]), named).await,
            said,
        );
    }
}

#[tokio::test]
async fn a_missing_permission_or_a_missing_port_ends_a_wait_and_a_starting_server_does_not() {
    let incomplete = json!({"metadata": {"namespace": "clustermesh"}, "data": {"port": "12379"}});
    let pulling = pod(
        0,
        &json!({"waiting": {"reason": "ImagePullBackOff"}}),
        false,
    );
    for (change, may_come, said) in [
        (
            ("clustermesh-config", 200, incomplete),
            false,
            &["names no ports", "-n clustermesh exec"][..],
        ),
        (
            refused("/token", 403),
            false,
            &["create serviceaccounts/token clustermesh/clustermesh-reader"],
        ),
        (
            refused("/portforward", 403),
            false,
            &["pods/portforward clustermesh/clustermesh-server-0"],
        ),
        (
            refused("/pods/", 404),
            true,
            &["is not ready", "has no pod"],
        ),
        (refused("clustermesh-ca", 404), true, &["is not ready"]),
        (
            ("/pods/clustermesh-server-0", 200, pulling),
            true,
            &["clustermesh-server-0 is ImagePullBackOff"],
        ),
        // This user is a reader, and gets as far as the kubelet.
        (
            refused("clustermesh-operator/token", 403),
            true,
            &[
                "clustermesh-server-0: through clustermesh-access-0",
                "through clustermesh-access-1",
            ],
        ),
    ] {
        let error = assert_says(Access::open(installed(vec![change]).await).await, said);
        assert_eq!(error.is::<NotReady>(), may_come, "{error}");
    }
}

#[tokio::test]
async fn a_node_that_is_down_does_not_read_like_a_missing_permission() {
    // Kubernetes takes most of a minute to notice.
    for (ready, said) in [
        ("True", &["on node n1: ", "through the kubelet"][..]),
        ("False", &["its node n1 is down"]),
    ] {
        let mut pod = pod(0, &running(), true);
        pod["spec"] = json!({"nodeName": "n1", "containers": []});
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": ready}, {"type": "ContainersReady", "status": "True"}]);
        let answers = vec![
            refused("/portforward", 502),
            ("/pods/clustermesh-server-0", 200, pod),
        ];
        let error = assert_says(Access::open(installed(answers).await).await, said);
        assert!(!error.to_string().contains("portforward"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_replica_among_three_costs_half_a_second() {
    let installation = installed(Vec::new()).await;
    let pods = [(0, false), (1, true), (2, true)].map(|(number, is_ready)| {
        let pod: Pod = serde_json::from_value(pod(number, &running(), is_ready)).unwrap();
        ServerPod::from(pod)
    });
    let ask = |dead: &'static str| {
        first_answer(&installation, &pods, move |pod| async move {
            if pod.contains(dead) {
                pending::<()>().await;
            }
            Ok(())
        })
    };
    let begun = Instant::now();
    assert_eq!(ask("-1").await.unwrap().0, "clustermesh-server-2");
    assert_eq!(begun.elapsed(), NEXT_REPLICA_PAUSE);
    assert_says(
        ask("server").await,
        &["-0: no answer", "-1: no answer", "-2: no answer"],
    );
}

#[tokio::test(start_paused = true)]
async fn a_wait_tells_news_and_has_an_end() {
    let installation = installed(Vec::new()).await;
    let (looks, lines) = (Cell::new(0), RefCell::new(Vec::new()));
    let progress = |line: &str| lines.borrow_mut().push(line.to_owned());
    let attempt = || async {
        match looks.replace(looks.get() + 1) {
            0..3 => Err(Error::new(installation.not_ready("pulling"))),
            20 => Ok(()),
            _ => Err(Error::new(installation.not_ready("starting"))),
        }
    };
    let limit = Duration::from_secs(60);
    wait_until_ready(limit, progress, attempt).await.unwrap();
    let expected = ["(0 s): pulling", "(3 s): starting", "(18 s): starting"];
    assert_eq!(
        lines.take(),
        expected.map(|end| format!("waiting for the server of context east {end}"))
    );
    assert_says(
        wait_until_ready(limit, progress, attempt).await,
        &["gave up after 60 s", "starting"],
    );
}

#[tokio::test]
async fn faults_of_the_kubeconfig_are_named_and_show_no_credentials() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config");
    let load = async |context: Option<&str>| {
        let target = Target {
            kubeconfig: Some(path.clone()),
            context: context.map(str::to_owned),
            namespace: None,
        };
        Context::load(&target).await
    };
    assert_says(
        load(None).await,
        &["cannot read the kubeconfig", "config: No such file"],
    );
    let plugin = |command: &str, script: &str| {
        json!({"exec": {"apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "Never",
            "command": command, "args": ["-c", script], "installHint": "Ask the help desk"}})
    };
    let users = [
        (
            "fails",
            plugin("sh", "echo SECRET; echo session ended >&2; exit 3"),
        ),
        ("babbles", plugin("sh", "echo SECRET")),
        ("absent", plugin("/nonexistent/login", "")),
        (
            "works",
            plugin("sh", r#"echo '{"status": {"token": "SECRET"}}'"#),
        ),
    ];
    let config = json!({
        // No call is made.
        "clusters": [{"name": "c", "cluster": {"server": "https://east.test", "insecure-skip-tls-verify": true}}],
        "users": users.each_ref().map(|(name, user)| json!({"name": name, "user": user})),
        "contexts": users.each_ref().map(|(name, _)| json!({"name": name, "context": {"cluster": "c", "user": name}})),
    });
    std::fs::write(&path, config.to_string()).unwrap();
    assert!(load(Some("works")).await.is_ok());
    for (context, said) in [
        (
            None,
            &[
                "no current context",
                "--context takes one of fails, babbles",
            ][..],
        ),
        (Some("west"), &["no context west", "one of fails"]),
        (
            Some("fails"),
            &["exec plugin sh failed (exit status: 3): session ended"],
        ),
        (Some("babbles"), &["no valid ExecCredential"]),
        (Some("absent"), &["/nonexistent/login", "Ask the help desk"]),
    ] {
        let error = assert_says(load(context).await, said);
        assert!(!format!("{error:#}").contains("SECRET"), "{error:#}");
    }
}

#[tokio::test]
async fn the_first_plugins_policies_are_named_once_and_missing_kinds_are_no_error() {
    use crate::install::{unread_policies, unread_warning};
    let one = |part, metadata: Value| {
        (
            part,
            200,
            json!({"metadata": {}, "items": [{"metadata": metadata}]}),
        )
    };
    let read =
        async |answers| unread_policies(&Installation::empty(context(answers), "mesh")).await;
    assert_eq!(unread_warning(&read(Vec::new()).await.unwrap()), None);
    let answers = vec![
        one(
            "/crd.projectcalico.org/v1/globalnetworkpolicies",
            json!({"name": "deny"}),
        ),
        one(
            "/projectcalico.org/v3/globalnetworkpolicies",
            json!({"name": "deny"}),
        ),
        one(
            "/projectcalico.org/v3/networkpolicies",
            json!({"namespace": "shop", "name": "db"}),
        ),
    ];
    let said = unread_warning(&read(answers).await.unwrap()).unwrap();
    let names = ": GlobalNetworkPolicy.crd.projectcalico.org/deny, NetworkPolicy.projectcalico.org/shop/db. ";
    assert!(said.contains(names), "{said}");
    read(vec![refused("/adminnetworkpolicies", 403)])
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_server_that_holds_up_a_drain_comes_with_its_reason() {
    let unscheduled = json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": "0/4 nodes are available"}]});
    let set_up = |state: Value| {
        json!({"initContainerStatuses": [{"name": "setup", "image": "", "imageID": "", "restartCount": 1, "ready": false,
            "state": state, "lastState": {"terminated": {"exitCode": 1, "message": "starting\nUncordon n2\n"}}}]})
    };
    for (node, status, expected) in [
        (
            None,
            unscheduled,
            "(0/4 nodes are available). Each replica needs a schedulable node",
        ),
        (
            Some("n4"),
            set_up(json!({"waiting": {"reason": "CrashLoopBackOff"}})),
            "n4: failing in its set-up (Uncordon n2)",
        ),
        (
            Some("n4"),
            set_up(json!({"terminated": {"exitCode": 0}})),
            "n4: Pending",
        ),
    ] {
        let pod =
            json!({"metadata": {}, "spec": {"nodeName": node, "containers": []}, "status": status});
        let cluster = installed(vec![("/pods/clustermesh-server-1", 200, pod)]).await;
        let reasons = cluster.unready_servers().await.unwrap();
        assert!(
            reasons.len() == 1 && reasons[0].contains(expected),
            "{reasons:?}"
        );
    }
}

#[tokio::test]
async fn an_access_pod_leads_only_to_the_servers_two_ports() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    let bind = async || {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (socket.local_addr().unwrap().port(), socket)
    };
    let ((open, server), (closed, _other), (port, socket)) =
        (bind().await, bind().await, bind().await);
    let here = json!({"metadata": {}, "status": {"podIPs": [{"ip": "127.0.0.1"}]}});
    let installation = installed(vec![
        refused("/pods/clustermesh-server-1", 404),
        ("/pods/", 200, here),
    ]);
    tokio::spawn(hop::serve(socket, installation.await.api(), vec![open]));
    let ask = async |pod: &str, wanted| {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        hop::ask(stream, pod, wanted).await
    };

    let mut stream = ask("clustermesh-server-0", open).await.unwrap();
    stream.write_u8(7).await.unwrap();
    assert_eq!(server.accept().await.unwrap().0.read_u8().await.unwrap(), 7);

    for (pod, wanted, said) in [
        ("clustermesh-server-0", closed, "leads only to"),
        ("clustermesh-node-abcde", open, "leads only to"),
        ("clustermesh-server-0/../web", open, "leads only to"),
        ("127.0.0.1", open, "leads only to"),
        ("clustermesh-server-1", open, "cannot read pod"),
    ] {
        assert_says(ask(pod, wanted).await, &[said]);
    }
}

//! Runs the controller against a simulated API server, and kills one of its tasks.
#![cfg(test)]
#![cfg(debug_assertions)]

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use clustermesh_kubernetes_admin::certificates::create_ca;
use clustermesh_process::tasks::PANIC_VARIABLE;
use k8s_openapi::ByteString;
use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

/// Accepts every write and has only the CA's Secret, so the controller leads and starts its tasks.
fn answer(mut stream: &TcpStream, secret: &str) -> io::Result<()> {
    let mut request = BufReader::new(stream);
    let mut head = String::new();
    while request.read_line(&mut head)? > "\r\n".len() {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut written = String::new();
    let length = length.map_or(0, |length| length.parse().unwrap());
    request.take(length).read_to_string(&mut written)?;
    let (status, body) = if !head.starts_with("GET") {
        (200, &*written)
    } else if head.contains("/secrets/") {
        (200, secret)
    } else {
        (
            404,
            r#"{"status":"Failure","reason":"NotFound","code":404}"#,
        )
    };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

#[tokio::test]
async fn a_panic_in_a_task_ends_the_controller_and_names_the_task() {
    let ca = create_ca("east").unwrap();
    let [certificate, key] = [ca.certificate, ca.key].map(|pem| ByteString(pem.into_bytes()));
    let secret =
        json!({"metadata": {}, "data": {"ca.crt": certificate, "ca.key": key}}).to_string();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": format!("http://{}", listener.local_addr().unwrap())}}],
    });
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // The controller may exit in the middle of a call.
            let _ = answer(&stream.unwrap(), &secret);
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kubeconfig");
    std::fs::write(&path, kubeconfig.to_string()).unwrap();
    // Every controller has the first task, only the leader the second.
    for task in ["admin", "certificate"] {
        let run = Command::new(env!("CARGO_BIN_EXE_clustermesh-kubernetes"))
            .args([
                "controller",
                "--cluster=east",
                "--namespace=mesh",
                "--name=one",
            ])
            .args(["--admin=127.0.0.1:0", "--out"])
            .arg(dir.path())
            .env_clear()
            .env("KUBECONFIG", &path)
            .env(PANIC_VARIABLE, task)
            .kill_on_drop(true)
            .output();
        let ended = timeout(Duration::from_secs(60), run).await;
        let output = ended.expect("the controller exits").unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{log}");
        let last = log.lines().last().unwrap();
        assert!(
            last.starts_with(&format!("clustermesh-kubernetes: task `{task}` panicked")),
            "{log}"
        );
    }
}

//! Established connections to a node that dies.

use std::process::Stdio;

use clustermesh_integration::promise;
use clustermesh_integration::scenario::{WAIT, until};
use clustermesh_integration::traffic::dial::now_ms;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

use super::clients::{BOTH, Clients};
use super::world::NODE_MS_MAX;

/// A connection that only waits for the server. Its tool prints the server's name, and later how the connection ended.
struct Idle {
    tool: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Idle {
    async fn to(clients: &Clients, place: usize, backend: &str) -> Self {
        until("a connection reaches that backend", || async {
            let mut tool = clients.tool(clients.all[place], "idle");
            let mut tool = tool.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            let mut lines = BufReader::new(tool.stdout.take().unwrap()).lines();
            let name = lines.next_line().await?;
            Ok((name.as_deref() == Some(backend)).then_some(Self { tool, lines }))
        })
        .await
        .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_to_a_dead_node_are_reset_if_their_service_asks() {
    let clients = Clients::new().await;
    clients
        .declare("  failover: {resetConnections: true}\n")
        .await;
    let (mut kept, mut lost) = (Vec::new(), Vec::new());
    for place in 0..clients.all.len() {
        kept.push(Idle::to(&clients, place, BOTH[0]).await);
        lost.push(Idle::to(&clients, place, BOTH[1]).await);
    }
    let event_ms = now_ms();
    let cut_ms = clients.world.power_off_node(0, 1, event_ms).await;
    for (idle, client) in lost.iter_mut().zip(&clients.all) {
        let end = tokio::time::timeout(WAIT, idle.lines.next_line()).await;
        let end = end.unwrap_or_else(|_| panic!("{client:?} still waits"));
        let end = end.unwrap().unwrap();
        assert!(
            ["connection aborted", "connection reset"].contains(&&*end),
            "{client:?}: {end}"
        );
    }
    let took_ms = now_ms() - event_ms - cut_ms;
    promise::check("connections to a dead node are reset", took_ms, NODE_MS_MAX).unwrap();
    for idle in &mut kept {
        assert_eq!(idle.tool.try_wait().unwrap(), None);
    }
    drop((kept, lost));
    clients.remove().await;
}

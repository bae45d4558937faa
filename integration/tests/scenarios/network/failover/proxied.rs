//! Requests through the proxy, while their backend's node pauses and when it dies.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::promise;
use clustermesh_integration::scenario::mtls::{add_pod, issue_svids};
use clustermesh_integration::scenario::{NAMESPACE, until};
use tokio::process::Command;

use super::resets::{DEFAULT_MS_MAX, PAUSE};

/// Notes each request in a file `STEP-CLIENT`, and answers it once the file `STEP` is there.
const SERVER: &str = "import http.server, os, socketserver, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_POST(self):
        _, step, client = self.path.split('/')
        open(f'{step}-{client}', 'w').close()
        while not os.path.exists(step):
            time.sleep(0.1)
        self.send_response(204)
        self.end_headers()
socketserver.ThreadingTCPServer.request_queue_size = 64
socketserver.ThreadingTCPServer(('', 8080), Handler).serve_forever()";

/// Opens a connection, and sends one more request on it once the file `WHEN` is there. The node's own proxy answers its keepalives.
const CLIENT: &str = "import http.client, os, socket, sys, time
to, client, when, step = sys.argv[1:]
def post(step):
    try:
        connection.request('POST', f'/{step}/{client}')
        response = connection.getresponse()
        response.read()
        return response.status
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
while True:
    connection = http.client.HTTPConnection(to)
    if (status := post('open')) == 204:
        break
    print('not open yet:', status, flush=True)
    time.sleep(0.5)
connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
open(f'ready-{step}-{client}', 'w').close()
while not os.path.exists(when):
    time.sleep(0.1)
print('ended:', post(step))";

const MANIFESTS: &str = "
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: front}, spec: {selector: {app: none}, ports: [{port: 80}]}}
---
apiVersion: clustermesh.io/v1
kind: ProxyGateway
metadata: {namespace: shop, name: edge}
spec: {nodes: [n1], listeners: [{name: http, protocol: HTTP, port: 8081}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: edge}
spec: {parents: [{gateway: {name: edge}}], rules: [{backends: [{service: {name: web}, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {namespace: shop, name: front}
spec: {parentRefs: [{group: '', kind: Service, name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: rules}
spec:
  endpointSelector: {matchLabels: {app: rules}}
  egress: [{toEndpoints: [{matchLabels: {app: web}}], toPorts: [{ports: [{port: '8080'}], rules: {http: [{method: POST}]}}]}]
";

fn python(mut command: Command, folder: &Path, name: &str, arguments: &[&str]) -> Result<Process> {
    command.current_dir(folder).arg("-c").args(arguments);
    Process::start(name, &mut command, &folder.join(format!("{name}.log")))
}

fn serve(pod: &Pod, folder: &Path) -> Result<Process> {
    let command = pod.command(Path::new("python3"));
    python(command, folder, pod.name(), &[SERVER])
}

/// How a client's request has ended; `None` while it waits.
fn end_of(client: &Process) -> Option<String> {
    let log = std::fs::read_to_string(client.log()).ok()?;
    Some(log.split_once("ended: ")?.1.trim().to_owned()).filter(|end| !end.is_empty())
}

async fn until_ended((name, client): &(String, Process)) -> Result<String> {
    until(&format!("the request {name} ends"), || async {
        Ok(end_of(client))
    })
    .await
}

async fn pause_and_die(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    issue_svids(lab.cluster_mut(0), "").await?;
    let (a, node, folder) = (lab.cluster(0), lab.cluster(0).node(0), lab.folder());
    let _proxies = tokio::try_join!(node.start_proxy(), a.node(1).start_proxy())?;
    let touch = |name: &str| std::fs::write(folder.join(name), "");
    touch("open")?;
    let far = add_pod(a, 1, "far", "web", "permissive").await?;
    let _far = serve(&far, folder)?;
    let plain = add_pod(a, 0, "plain", "plain", "").await?;
    let rules = add_pod(a, 0, "rules", "rules", "").await?;
    let strict = add_pod(a, 0, "strict", "strict", "strict").await?;
    let both = add_pod(a, 0, "both", "rules", "strict").await?;
    a.apply(MANIFESTS).await?;
    a.wait_converged().await?;
    let web = a.service_address(NAMESPACE, "web", false).await?;
    let front = a.service_address(NAMESPACE, "front", false).await?;
    let address = format!("{}:8080", far.address(false)?);
    let ways = [
        ("rules", Some(&rules), &*web),
        ("address", Some(&rules), &*address),
        ("mtls", Some(&strict), &*web),
        ("rules-mtls", Some(&both), &*web),
        ("route", Some(&plain), &*front),
        ("route-mtls", Some(&strict), &*front),
        ("route-rules-mtls", Some(&both), &*front),
        ("gateway", None, "127.0.0.1:8081"),
    ];
    // The first requests wait across the pause, the second ones get no answer, and the last ones begin in the pause.
    let (mut answered, mut unanswered) = (Vec::new(), Vec::new());
    for (when, step) in [("open", "resumed"), ("open", "never"), ("paused", "open")] {
        for (way, pod, to) in ways {
            let (name, program) = (format!("{step}-{way}"), Path::new("python3"));
            let command = pod.map_or_else(|| node.command(program), |pod| pod.command(program));
            let client = python(command, folder, &name, &[CLIENT, to, way, when, step])?;
            let sign = match when {
                "open" => folder.join(&name),
                _ => folder.join(format!("ready-{name}")),
            };
            until(&format!("the request {name} waits"), || async {
                ensure!(sign.exists(), "{}", client.log_tail());
                Ok(Some(()))
            })
            .await?;
            match step {
                "never" => unanswered.push((name, client)),
                _ => answered.push((name, client)),
            }
        }
    }
    let near = add_pod(a, 0, "near", "web", "permissive").await?;
    let _near = serve(&near, folder)?;
    a.wait_converged().await?;
    until("the second backend serves", || async {
        let url = format!("http://{}:8080/open/test", near.address(false)?);
        Ok((plain.curl(&["-XPOST", &url]).await?.0 == 204).then_some(()))
    })
    .await?;

    a.set_line_of(1, false).await?;
    tokio::time::sleep(PAUSE / 2).await;
    touch("paused")?;
    tokio::time::sleep(PAUSE / 2).await;
    a.set_line_of(1, true).await?;
    // A wait that has missed the recovery would end meanwhile.
    tokio::time::sleep(Duration::from_millis(DEFAULT_MS_MAX) - PAUSE).await;
    touch("resumed")?;
    let mut faults = Vec::new();
    for client in &answered {
        let end = until_ended(client).await?;
        faults.extend((end != "204").then(|| format!("{}: {end}", client.0)));
    }
    for (name, client) in &unanswered {
        faults.extend(end_of(client).map(|end| format!("{name}: {end}")));
    }
    ensure!(faults.is_empty(), "the pause has ended {faults:?}");

    a.set_line_of(1, false).await?;
    let cut = Instant::now();
    for client in &unanswered {
        let end = until_ended(client).await?;
        println!("{}: {end} within {:?}", client.0, cut.elapsed());
    }
    let last_ms = cut.elapsed().as_millis().try_into()?;
    promise::check("requests to a dead node end", last_ms, DEFAULT_MS_MAX)
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_through_the_proxy_outlast_a_pause_and_end_with_their_node() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), pause_and_die)
        .await
        .unwrap();
}

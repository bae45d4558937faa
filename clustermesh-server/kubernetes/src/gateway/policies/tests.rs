use clustermesh_api::manifest::KIND_PROXY_ROUTE;
use clustermesh_kubernetes_core::gateway::{Exposure, Planner, inputs};
use clustermesh_kubernetes_core::seen::Object;
use http::{Request, Response};
use kube::client::Body;
use serde_json::{Value, from_slice, from_value, json};

use super::*;

const OBJECTS: &str = "
- {kind: Service, metadata: {namespace: shop, name: web}, spec: {clusterIP: 10.96.0.5, ports: [{name: http, port: 80}]}}
- {kind: GatewayClass, metadata: {name: clustermesh}, spec: {controllerName: clustermesh.io/gateway}}
- {kind: Gateway, metadata: {namespace: shop, name: edge}, spec: {gatewayClassName: clustermesh, listeners: [{name: http, port: 80, protocol: HTTP}]}}
- {kind: HTTPRoute, metadata: {namespace: shop, name: cart}, spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: web, port: 80}]}]}}
";
/// The fixed status of the route's rule.
const OPEN: &str = "null";
const CLOSED: &str = "403";

/// Lists the [`OBJECTS`] into a state.
struct Listing<'a>(&'a mut State);

impl inputs::Watches for Listing<'_> {
    fn add<K: Object<DynamicType: Send + Sync>>(
        &mut self,
        watch: inputs::Watch<K>,
        learn: impl Fn(&mut State, Seen<K>) + Copy + Send + 'static,
    ) {
        let mut objects: Vec<Value> = serde_saphyr::from_str(OBJECTS).unwrap();
        objects.retain(|object| object["kind"] == *K::kind(&watch.versions[0]));
        learn(self.0, Seen::All(from_value(objects.into()).unwrap()));
    }
}

fn has_note(planner: &Planner, part: &str) -> bool {
    planner.notes.iter().any(|note| note.message.contains(part))
}

/// An API server with two kinds of policies. One is forbidden. The other is hidden for a minute and fails for another 90 seconds.
/// Its CRD is deleted later.
async fn answer(request: Request<Body>, seconds: u64) -> Result<Response<Body>, !> {
    let (request, _) = request.into_parts();
    let known = json!({"metadata": {"name": "securitypolicies.gateway.envoyproxy.io", "resourceVersion": "2"}});
    let page = |items: Value| json!({"metadata": {"resourceVersion": "1"}, "items": items});
    let failure = |code: u16| {
        (
            code,
            json!({"kind": "Status", "status": "Failure", "code": code}),
        )
    };
    let query = request.uri.query().unwrap_or_default();
    let is_watch = query.contains("watch=true");
    let (status, body) = match request.uri.path().rsplit_once('/').unwrap().1 {
        "customresourcedefinitions" if is_watch => {
            sleep(Duration::from_secs(20)).await;
            let change = if seconds < 200 { "MODIFIED" } else { "DELETED" };
            (200, json!({"type": change, "object": known}))
        }
        _ if is_watch => std::future::pending::<(u16, Value)>().await,
        "customresourcedefinitions" => {
            assert!(
                request.headers["accept"]
                    .to_str()
                    .unwrap()
                    .contains("PartialObjectMetadata")
            );
            let labels = json!({"gateway.networking.k8s.io/policy": "Direct"});
            let labelled = json!({"metadata": {"name": "doors.a.example", "labels": labels}});
            (
                200,
                page(json!([known, labelled, {"metadata": {"name": "toys.a.example"}}])),
            )
        }
        "securitypolicies" if seconds < 60 => failure(403),
        "securitypolicies" if seconds < 150 => failure(500),
        "securitypolicies" => {
            let spec = json!({"targetRef": {"kind": "HTTPRoute", "name": "cart"}, "oidc": {}});
            (
                200,
                page(json!([{"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}])),
            )
        }
        "doors" => failure(403),
        crd => {
            let (plural, group) = crd.split_once('.').unwrap();
            let versions = json!([{"name": "v1alpha1", "served": true, "storage": true}]);
            let spec = json!({"group": group, "names": {"kind": "SecurityPolicy", "plural": plural}, "versions": versions});
            let status = json!({"conditions": [{"type": "Established", "status": "True"}]});
            (200, json!({"metadata": {}, "spec": spec, "status": status}))
        }
    };
    let body = Body::from(format!("{body}\n").into_bytes());
    Ok(Response::builder().status(status).body(body).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_route_is_never_open_before_the_policies_are_listed() {
    let begun = Instant::now();
    let server =
        tower::service_fn(move |request: Request<Body>| answer(request, begun.elapsed().as_secs()));
    let client = kube::Client::new(server, "default");
    let (_trigger, drain) = clustermesh_process::drain();
    let (changes, mut queue) = tokio::sync::mpsc::channel(8);
    tokio::spawn(follow(client, changes, drain.group()));
    let mut state = State::new("mesh".to_owned(), Exposure::LoadBalancer);
    inputs::add_main_kinds(&mut Listing(&mut state), "mesh", |_, _| Ok(()));
    inputs::add_optional_kinds(&mut Listing(&mut state));
    let mut planner = Planner::default();
    let mut history = Vec::<String>::new();
    let _ = timeout(Duration::from_secs(300), async {
        while let Some(change) = queue.recv().await {
            change(&mut state);
            let round = planner.update(&mut state, "").unwrap_or_default();
            history.extend(has_note(&planner, "cannot list").then(|| "stalled".to_owned()));
            for (key, json) in round.update.manifests {
                if key.kind == KIND_PROXY_ROUTE {
                    let route: Value = from_slice(&json.unwrap()).unwrap();
                    history.push(route["spec"]["rules"][0]["status"].to_string());
                }
            }
        }
    })
    .await;
    history.dedup();
    assert_eq!(history, ["stalled", CLOSED, OPEN]);
    assert!(has_note(&planner, "cannot read doors.a.example"));
    assert_eq!(drain.failure(), None);
}

//! Manifests that the demo applies in each cluster.

use super::images::TRAFFIC;

/// Namespace of everything in the demo.
pub const NAMESPACE: &str = "shop";
/// Port of the Service and of its backends.
pub const PORT: u16 = 8080;
/// Backends in each cluster.
pub const BACKENDS: usize = 2;

/// A policy of cluster A: only clients reach its backends, from either cluster.
pub fn policy() -> String {
    format!(
        r#"apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{namespace: {NAMESPACE}, name: clients-only}}
spec:
  podSelector: {{matchLabels: {{app: web}}}}
  ingress: [{{from: [{{podSelector: {{matchLabels: {{app: client}}, matchExpressions: [{{key: io.cilium.k8s.policy.cluster, operator: Exists}}]}}}}]}}]
"#
    )
}

/// An ordinary Service whose backends are machines outside Kubernetes.
pub fn of_machines() -> String {
    format!(
        r#"apiVersion: v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: db}}
spec:
  selector: {{app: db}}
  ports: [{{name: http, port: {PORT}}}]
"#
    )
}

/// A Service that exists in one cluster only, exported to all clusters.
pub fn exported() -> String {
    format!(
        r#"apiVersion: v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: exported}}
spec:
  selector: {{app: web}}
  ports: [{{name: http, port: {PORT}}}]
---
apiVersion: multicluster.x-k8s.io/v1alpha1
kind: ServiceExport
metadata: {{namespace: {NAMESPACE}, name: exported}}
"#
    )
}

/// A global Service, another one that is not global, and everything that they need. Backends answer with the name of
/// their cluster.
pub fn of_cluster(cluster: &str) -> String {
    let mut text = format!(
        r#"apiVersion: v1
kind: Service
metadata:
  namespace: {NAMESPACE}
  name: web
  annotations: {{service.cilium.io/global: "true"}}
spec:
  selector: {{app: web}}
  ports: [{{name: http, port: {PORT}}}]
---
apiVersion: v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: near}}
spec:
  type: NodePort
  selector: {{app: web}}
  ports: [{{name: http, port: {PORT}}}]
"#
    );
    for (app, replicas) in [("web", BACKENDS), ("client", 1)] {
        text.push_str(&format!(
            r#"---
apiVersion: apps/v1
kind: Deployment
metadata: {{namespace: {NAMESPACE}, name: {app}}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: {app}}}}}
  template:
    metadata: {{labels: {{app: {app}}}}}
    spec:
      terminationGracePeriodSeconds: 5
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {{matchLabels: {{app: {app}}}}}
      containers:
        - name: {app}
          image: {TRAFFIC}
          args: [serve, --name, {cluster}, --tcp, "{PORT}"]
          ports: [{{containerPort: {PORT}}}]
          readinessProbe: {{tcpSocket: {{port: {PORT}}}, periodSeconds: 1}}
"#
        ));
    }
    text
}

//! Conditions that the server finds in its records and in the reports of all nodes.

/// The remedy of [`CALLS_DENIED`] if the calls lack mTLS.
pub const MTLS_REMEDY: &str = "give the caller the label clustermesh.io/mtls and a proxy on its node, or label the backend `permissive`";

kinds! {
    /// A global Service has no usable backend in any cluster, so calls to it are refused.
    SERVICE_UNUSABLE = "service-unusable", Critical, check "services", grace 10,
    remedy "compare the Service's selector, port names and `targetPort` with its pods in each cluster, and check the namespace's ServiceImportPolicies; `clustermesh service status` lists the backends";

    /// All backends of a Service are on nodes that answer no probes. They get connections all the same.
    SERVICE_STRANDED = "service-stranded", Critical, check "nodes", grace 5,
    remedy "bring those nodes or the path to them back, or start a backend on another node";

    /// A Service that is not global has backends, and none is ready.
    SERVICE_NOT_READY = "service-not-ready", Warning, check "services", grace 30,
    remedy "check its pods and its `targetPort`; `clustermesh service status` lists the backends";

    /// A Service has no backend here and is not global, although a peer shares a Service of that name.
    SERVICE_NOT_GLOBAL = "service-not-global", Warning, check "services", grace 10,
    remedy "to use the peer's backends, annotate it here with `service.cilium.io/global: \"true\"`";

    /// A Service's `order` or `weights` name a cluster that is neither this one nor a peer. Its traffic goes to the other clusters.
    SERVICE_UNKNOWN_CLUSTER = "service-unknown-cluster", Warning, check "services", grace 10,
    remedy "correct or remove the name in the annotation clustermesh.io/clusters, or in `spec.clusters`; `clustermesh status` lists the peers";

    /// The controller refuses an edit of a Service's annotations. The previous ones stay in force.
    SERVICE_EDIT_REFUSED = "service-edit-refused", Error, check "services",
    remedy "correct the annotation that the cause names; `clustermesh check -f` finds such faults before you apply a manifest";

    /// A global Service names a host that may not be exported. Only this cluster's clients use that host.
    HOST_NOT_EXPORTED = "host-not-exported", Warning, check "services",
    remedy "change the Service as the cause says. For a host outside the ranges, have an operator extend the server's `cluster.exportable_ranges` (Helm: `cluster.exportableRanges`)";

    /// An exported host fails its health checks from the nodes, or no node has checked it. Other clusters do not use it at those ports.
    HOST_DOWN = "host-down", Warning, check "services", grace 5,
    remedy "check that the host runs, and that firewalls and host policies let the nodes reach it";

    /// Network policies or strict mTLS, here or in a peer, drop calls to a global Service. That may be intended.
    CALLS_DENIED = "calls-denied", Warning, check "policies", grace 5,
    remedy "allow these calls, or stop the caller; `clustermesh explain` in the cluster that drops them names the missing rule";

    /// HTTP rules, Kafka rules or `serverNames`, here or in a peer, refuse requests to a global Service. That may be intended.
    REQUESTS_DENIED = "requests-denied", Warning, check "policies", grace 5,
    remedy "allow these requests, or stop the caller; `clustermesh explain` in the cluster that refuses them lists the rules";

    /// A node, here or in a peer, drops calls to a global Service. L7 rules or mTLS need its proxy, and none runs.
    CALLS_WITHOUT_PROXY = "calls-without-proxy", Error, check "policies", grace 5,
    remedy "start clustermesh-proxy on that node, or set the Helm value proxy.enabled=true; `clustermesh status` in its cluster names the node";

    /// A peer declares the ports of a global Service differently, so its backends are not used for them.
    SERVICE_MISMATCH = "service-mismatch", Warning, check "services", grace 10,
    remedy "give each port the same name and protocol in all clusters";

    /// Two decisions about a Service's active cluster were made independently. Both clusters may have taken writes.
    ACTIVE_CLUSTER_CONFLICT = "active-cluster-conflict", Error, check "services",
    remedy "compare the data of both clusters, then confirm the right one with `clustermesh service activate`";

    /// A peer has another active cluster for a Service, or only one of the two clusters has any.
    ACTIVE_CLUSTER_DIFFERS = "active-cluster-differs", Warning, check "services", grace 10,
    remedy "if the peer is cut off, stop the old primary; otherwise give the Service the same `clusters` everywhere";

    /// A Service's manifest names another active cluster than the decision in force.
    ACTIVE_CLUSTER_OUTDATED = "active-cluster-outdated", Warning, check "services",
    remedy "write the cluster and generation in force into the manifest, or a higher generation to switch";

    /// One port of a global Service has no usable backend in any cluster, although its other ports have.
    SERVICE_PORT_CLOSED = "service-port-closed", Warning, check "services", grace 30,
    remedy "correct its `targetPort`, or remove the port if no program uses it";

    /// A global Service is meant to run in several clusters, and only one has usable backends.
    SERVICE_WITHOUT_FAILOVER = "service-without-failover", Warning, check "services", grace 30,
    remedy "repair or start its backends in a second cluster";

    /// Nodes of this cluster get no answer from any node of a peer.
    PEER_CUT_OFF = "peer-cut-off", Critical, check "packets", grace 5, wait Always,
    remedy "check that the peer's nodes run, and that firewalls pass the UDP ports of WireGuard or the tunnel";

    /// Some nodes of a peer answer no probes. New connections to Services go to backends elsewhere.
    PEER_NODES_DEAD = "peer-nodes-dead", Warning, check "packets", grace 5,
    remedy "check that these nodes run, and that firewalls pass the UDP ports of WireGuard or the tunnel";

    /// No node has a result of probes to a peer, so it is unknown whether packets pass.
    PEER_UNVERIFIED = "peer-unverified", Warning, check "packets", grace 30,
    remedy "turn probes on (`node_probe_interval_ms`), or give both clusters' nodes a common address family";

    /// The server cannot copy a peer's records. Nodes keep using the last copy, and learn of no new pods there.
    PEER_DISCONNECTED = "peer-disconnected", Error, check "connection", grace 10,
    remedy "on the server's host, run `clustermesh troubleshoot PEER --server-config FILE`";

    /// A peer is not reached through one of its meeting points, so the loss of the others would cut it off.
    MEETING_POINT_UNUSABLE = "meeting-point-unusable", Warning, check "connection", grace 60,
    remedy "give both clusters the same `via`, connect both to that meeting point, and set `meeting_point = true` there";

    /// The server is still copying a peer's records.
    PEER_SYNCING = "peer-syncing", Warning, check "connection", grace 30,
    remedy "wait; if the numbers in `clustermesh status` do not grow, check the link to the peer's server";

    /// Two clusters are connected, but their settings for each other do not fit.
    PEER_MISCONFIGURED = "peer-misconfigured", Error, check "connection",
    remedy "correct `[[peers]]` in the configuration of both servers";

    /// The server refuses records of a peer, so this cluster does not reach what they describe.
    PEER_RECORDS_REFUSED = "peer-records-refused", Warning, check "records", grace 10, wait Briefly,
    remedy "the server's log names each record, and why it is refused";

    /// A peer has nodes in a new subnet. Their pods are reached, but their own addresses count as external.
    PEER_ADDRESS_NOT_ACCEPTED = "peer-address-not-accepted", Warning, check "records", grace 10,
    remedy "if the addresses in the server's log are really the peer's, add their subnets to the servers' `cluster.accepted_node_cidrs`";

    /// Nodes answer no probes although their agents are connected, so the network between the nodes is at fault.
    NODE_UNREACHABLE = "node-unreachable", Error, check "nodes", grace 5, wait Always,
    remedy "if these machines still run, let the nodes reach each other at UDP 8472 (`tunnel_port`), and with encryption at 51871 and 51872";

    /// Nodes neither answer probes nor have a session. New connections to Services go to backends elsewhere.
    NODE_DEAD = "node-dead", Warning, check "nodes", grace 5,
    remedy "start these machines, or run `clustermesh delete node NAME` if they are gone for good";

    /// Agents have no session. Their nodes keep forwarding, but learn of no new pods or backends.
    AGENT_DISCONNECTED = "agent-disconnected", Error, check "agents", grace 10,
    remedy "run `clustermesh-node status` or `clustermesh-vm doctor` there; usual causes are a stopped agent, a firewall and a revoked certificate";

    /// Nodes make no progress in applying a cluster's changes, so they may not reach new pods and Services.
    NODE_BEHIND = "node-behind", Warning, check "agents", grace 10,
    remedy "`clustermesh status` names the feature for which each node waits, and the agent's log says why";

    /// Agents run a release that is too old for the server, which refuses their sessions. Their nodes take no new pods, and may ignore newer rules.
    AGENT_OUTDATED = "agent-outdated", Error, check "versions", grace 10,
    remedy "replace these agents with the server's release: docs/install/upgrade.md";

    /// A peer has agents of a release that is too old for this one. Its records are still copied, but traffic with those nodes may fail.
    PEER_OUTDATED = "peer-outdated", Error, check "versions", grace 10,
    remedy "upgrade the peer's servers and agents, or run `clustermesh delete node NAME` there for nodes that are gone";

    /// Some nodes send clear text within the cluster, although others encrypt everything.
    ENCRYPTION_MIXED = "encryption-mixed", Error, check "encryption", grace 10,
    remedy "give all nodes the same `encryption.mode`";

    /// After a restore, an address or identity has two owners.
    ALLOCATED_TWICE = "allocated-twice", Error, check "in force", wait Briefly,
    remedy "delete the object, and create it again";

    /// The store has no quorum. Traffic goes on, but nothing can be changed and no pod can start.
    NO_QUORUM = "no-quorum", Critical, check "store",
    remedy "more than half of the replicas must run and reach each other: `clustermesh status` names them";

    /// A replica of the store does not answer another replica or the command, or has no leader. The store needs more than half of them.
    REPLICA_UNREACHABLE = "replica-unreachable", Warning, check "replicas", grace 30,
    remedy "check that clustermesh-server runs there, that the other replicas reach its peer URL, and that this machine reaches its client URL";

    /// A replica has raised an alarm, so the store may refuse writes.
    STORE_ALARM = "store-alarm", Critical, check "alarms",
    remedy "`clustermesh alarm list` says what to do";

    /// Background work of a replica keeps failing. The cause says what it does without.
    SERVER_TASK_FAILS = "server-task-fails", Warning, check "server", grace 15,
    remedy "correct the file, port or setting that the cause names; the server's log says when it began";

    /// Within the last minute, a server has refused a certificate to a machine or pod with a real token, so it has not joined.
    /// Unknown tokens and revoked keys raise nothing.
    ENROLMENT_REFUSED = "enrolment-refused", Warning, check "server",
    remedy "do what the cause says; the server's log has each refusal";

    /// Work of the Kubernetes controller, or of a server's sidecar, keeps failing. The cause says what the cluster does without.
    KUBERNETES_TASK_FAILS = "kubernetes-task-fails", Warning, check "server", grace 30,
    remedy "correct the object, permission or volume that the cause names; the log of that pod says when it began";

    /// No Kubernetes controller writes to the store, so new pods, Services and policies do not take effect.
    CONTROLLER_ABSENT = "controller-absent", Error, check "server", grace 60,
    remedy "check the pods of the Deployment clustermesh-controller, and that they reach the API server and the server's port";

    /// A replica cannot write its change history.
    HISTORY_FAILING = "history-failing", Error, check "history",
    remedy "free space in its `data_dir`";

    /// Two clusters know each other only by addresses of nodes. They lose each other if those are all replaced at once, as after scaling to zero.
    NO_STABLE_ADDRESS = "no-stable-address", Warning, check "connection",
    remedy "run `clustermesh upgrade --set entryPoint.type=LoadBalancer` for one of them, or set `entryPoint.address`; then connect them again";

    /// A server cannot use its CA or its JWT key for SVIDs. It signs with its previous keys, if any, until it restarts.
    SPIFFE_FILES_REFUSED = "spiffe-files-refused", Warning, check "SPIFFE", grace 30,
    remedy "correct the file that the server's log names";

    /// Agents run a later release than the server.
    AGENT_TOO_NEW = "agent-too-new", Error, check "versions",
    remedy "upgrade the servers: they come before the agents";

    /// A policy has rules that no node can enforce. Traffic that only they allow is dropped.
    RULES_UNSUPPORTED = "rules-unsupported", Warning, check "policies", wait Briefly,
    remedy "rewrite or remove these rules";

    /// An operator has ordered that a cluster gets no new connections.
    EVACUATED = "evacuated", Warning, check "evacuation",
    remedy "to end it, run `clustermesh evacuate CLUSTER --undo` where the order was given";

    /// An evacuation asks for resets, but a peer is another product, which makes none. Its clients keep their connections to the evacuated cluster.
    DRAIN_IGNORED = "drain-ignored", Warning, check "evacuation",
    remedy "restart the clients in that peer";

    /// Some nodes treat a peer as dead, to rehearse a failover.
    DRILL = "drill", Warning, check "drill",
    remedy "it ends by itself, or with `clustermesh delete drill CLUSTER`";
}

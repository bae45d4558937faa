//! Objects that a node refuses, retains, or does not enforce as they are written.

kinds! {
    /// A record does not follow its schema, so the node ignores it.
    MALFORMED = "malformed", Error, check "in force", wait Briefly,
    remedy "correct or delete the record in the cluster that has written it. If that cluster runs a newer release, upgrade this \
        one";

    /// A record exceeds the size limit of its kind, so the node ignores it.
    TOO_LARGE = "too-large", Error, check "in force", wait Briefly,
    remedy "make the object smaller; docs/reference/limits.md has the limits";

    /// A record contradicts its key, or speaks for another cluster. The node ignores it.
    NOT_OWN_NAME = "not-own-name", Error, check "in force", wait Briefly,
    remedy "correct or delete the record in the cluster that has written it";

    /// A record has an identity outside its cluster's range, so the node ignores it.
    FOREIGN_IDENTITY = "foreign-identity", Error, check "in force", wait Briefly,
    remedy "check that cluster's id, and give all clusters the same max_connected_clusters";

    /// Two nodes or clusters claim one address. Packets reach at most one of them.
    ADDRESS_CONFLICT = "address-conflict", Error, check "in force", grace 3, wait Briefly,
    remedy "delete the node that is gone, or give one of the two another address";

    /// A peer's node has an address in this node's own network, and does not answer there.
    LOCAL_ADDRESS_CONFLICT = "local-address-conflict", Error, check "in force", grace 3, wait Briefly,
    remedy "check that the peer's nodes run. If the two networks only have the same range, connect through an entry point";

    /// A peer has the id 0, this cluster's, or another peer's. The node ignores its records.
    CLUSTER_ID_CONFLICT = "cluster-id-conflict", Error, check "in force", grace 3, wait Briefly,
    remedy "give each cluster an id of its own";

    /// Two Services have the same address and port. Only one gets the connections.
    FRONTEND_CONFLICT = "frontend-conflict", Error, check "in force", grace 3, wait Briefly,
    remedy "give one of the Services another address or port";

    /// For five seconds, a peer has listed a ready backend that is none of its pods or nodes, or that NAT64 cannot reach. It gets no connections.
    FOREIGN_BACKEND = "foreign-backend", Error, check "in force", wait Briefly,
    remedy "remove that address from the Service's endpoints in the peer, or turn NAT64 off for the Service";

    /// Two nodes share no address family, so their pods do not reach each other.
    NO_UNDERLAY_FAMILY = "no-underlay-family", Error, check "in force", grace 3, wait Briefly,
    remedy "give both nodes an underlay address of the same family";

    /// An eBPF map has no room for the object, so the node does not serve it.
    MAP_FULL = "map-full", Error, check "in force", wait Briefly,
    remedy "remove objects of that kind, or raise map_scale; docs/reference/limits.md has the limits";

    /// A Service has more backends than the datapath takes. The rest get no connections.
    TOO_MANY_BACKENDS = "too-many-backends", Error, check "in force", wait Briefly,
    remedy "split the Service; docs/reference/limits.md has the limit";

    /// Two nodes have the same WireGuard key, as after cloning a disk. Packets to them are dropped.
    DUPLICATE_KEY = "duplicate-key", Error, check "in force", grace 3, wait Briefly,
    remedy "delete the key files in the copy's `state_dir`, and restart its agent";

    /// The store was restored or replaced, and lacks an object that the node still serves.
    RETAINED = "retained", Error, check "in force", wait Briefly,
    remedy "apply the object again if it is still needed; otherwise wait";

    /// An agent of another release refuses an object for a reason that this release does not know.
    REFUSED = "refused", Error, check "in force", wait Briefly,
    remedy "read the agent's log on that node";

    /// A pod's address is no longer in its node's range, so other nodes do not reach it.
    POD_OUTSIDE_CIDR = "pod-outside-cidr", Error, check "in force", wait Briefly,
    remedy "restart the pod";

    /// The store has lost a running pod's Workload. Policies treat the pod as unknown.
    POD_ISOLATED = "pod-isolated", Error, check "in force", grace 3, wait Briefly,
    remedy "apply the Workload again, or delete the pod";

    /// The server refuses a pod's address, so other nodes do not know the pod.
    POD_NOT_RECORDED = "pod-not-recorded", Error, check "in force", grace 5, wait Briefly,
    remedy "do what the server's message says, or restart the pod";

    /// The agent's state files lack a running pod, so it has no network.
    POD_LOST = "pod-lost", Error, check "in force", wait Briefly,
    remedy "restart the pod";

    /// The node cannot enforce a network policy as it is written.
    NOT_ENFORCED = "not-enforced", Error, check "in force", wait Briefly,
    remedy "change the setting or the policy that the cause names";

    /// The store was restored or replaced, and lacks a network policy. The node enforces it for ten more minutes.
    POLICY_NOT_IN_STORE = "policy-not-in-store", Error, check "in force", wait Briefly,
    remedy "apply the policy again";

    /// The network policies of an identity do not fit into the eBPF maps. Its pods get and send nothing.
    POLICY_TOO_LARGE = "policy-too-large", Critical, check "in force", wait Briefly,
    remedy "select fewer peers, ports or ranges";

    /// The egress policies of an identity do not fit into the eBPF map. Its pods reach no outside network.
    EGRESS_POLICY_TOO_LARGE = "egress-policy-too-large", Critical, check "in force", wait Briefly,
    remedy "name fewer destinations";

    /// No node has a device with a link for a LoadBalancer address, so clients do not reach it.
    NOT_ANNOUNCED = "not-announced", Error, check "in force", grace 3, wait Briefly,
    remedy "bring a device in that network up, or correct the pool's interfaces";

    /// The proxy does not serve a gateway's listener, because its port is in use or its certificate is unusable.
    NOT_SERVED = "not-served", Error, check "in force", grace 3, wait Briefly,
    remedy "free the port or choose another one, or correct the certificate";

    /// A peer signs for an unexpected SPIFFE trust domain, so mTLS with its pods fails.
    TRUST_DOMAIN = "trust-domain", Error, check "in force", wait Briefly,
    remedy "correct spiffe.peer_trust_domains on this cluster's servers";

    /// The node cannot load a TracingPolicy, so it neither reports nor enforces it.
    TRACING_POLICY_REFUSED = "tracing-policy-refused", Error, check "in force", wait Briefly,
    remedy "change the part of the policy that the cause names, or use a kernel that has it";

    /// Pods are not traced, or lack TracingPolicies that select them.
    TRACING_FAILS = "tracing-fails", Error, check "in force", grace 5, wait UntilTimeout,
    remedy "set runtime.enabled, check that clustermesh-runtime runs on that node, and read its log";

    /// The node needs its proxy, which is missing, hangs or cannot work. Connections under L7 rules, mTLS, routes or gateways fail.
    PROXY_FAILS = "proxy-fails", Error, check "in force", grace 5, wait UntilTimeout,
    remedy "check that clustermesh-proxy runs on that node, and read its log";

    /// A gateway lacks its identity pod on a node, so it cannot connect to its backends from there.
    GATEWAY_WITHOUT_IDENTITY = "gateway-without-identity", Error, check "in force", grace 5, wait UntilTimeout,
    remedy "check the gateway's pods with `kubectl describe`, or add its identity pod on that node";

    /// The node cannot provide the mTLS that policies require.
    MTLS_FAILS = "mtls-fails", Error, check "in force", grace 5, wait UntilTimeout,
    remedy "change the setting that the cause names, and check that the servers issue SVIDs";

    /// The node has more addresses than it can report. Network policies would treat the rest as external.
    TOO_MANY_ADDRESSES = "too-many-addresses", Warning, check "policy",
    remedy "remove addresses from the node, or name them by CIDR in policies";

    /// The node uses features that do not work together.
    EXCLUDED_FEATURES = "excluded-features", Warning, check "warning",
    remedy "turn one of them off; docs/reference/exclusions.md has the alternatives";

    /// A setting or an annotation has no effect on this node.
    SETTING_IGNORED = "setting-ignored", Warning, check "warning",
    remedy "provide what the cause names, or remove the setting";
}

//! Conditions of settings that members change one at a time.

kinds! {
    /// Two nodes of one cluster that talked in clear text must now encrypt. They go on in clear until both have a key and have shaken hands.
    ENCRYPTION_PENDING = "encryption-pending", Error, check "encryption", grace 30, wait UntilTimeout,
    remedy "check that both agents reach their servers, and let WireGuard's UDP ports (51871 and 51872) pass between the nodes";

    /// The encryption settings are new, and another node's still allow clear text. Nodes accept that from it until their agents restart.
    STRICT_PENDING = "strict-pending", Error, check "encryption", grace 30,
    remedy "give that node the same `mode` and `nodes` in [encryption]. On a VM, undo the edit of vm.toml";

    /// One node must encrypt and the other does not, so no traffic passes between them.
    STRICT_CUTS_OFF = "strict-cuts-off", Critical, check "encryption", grace 10, wait Always,
    remedy "turn encryption on where `encryption.mode` is `off`. To accept clear text instead, set that node's cluster to \"off\" in \
        [encryption.clusters] of the nodes that encrypt";

    /// A VM should encrypt to its own cluster, but a node there has no WireGuard key. It sends clear text.
    VM_UNENCRYPTED = "vm-unencrypted", Warning, check "encryption", grace 30,
    remedy "set `encryption.mode = \"inter-cluster\"` on that node. To do without encryption, set `encryption.mode = \"off\"` in the \
        servers' `enrolment.agent_settings`";

    /// Two nodes now have `routing = "direct"`, but a natively routed probe gets no answer. They go on using the tunnel.
    ROUTING_PENDING = "routing-pending", Error, check "settings", grace 30, wait UntilTimeout,
    remedy "give the network routes to both nodes' pod CIDRs, and let ICMP echo pass between those. Do so before a node reboots or joins";

    /// A VM or connector cannot take some of the cluster's shared settings. It keeps the previous values, and tries again.
    SHARED_SETTINGS_HELD = "shared-settings-held", Warning, check "settings", grace 30,
    remedy "remove the cause, or give the machine a value of its own in /etc/clustermesh/vm.toml";

    /// An edit of a VM's configuration overrides a shared setting, so the VM is protected less than its cluster wants.
    SHARED_SETTINGS_OVERRIDDEN = "shared-settings-overridden", Warning, check "settings",
    remedy "change that key in /etc/clustermesh/vm.toml to the cluster's value, and restart the agent";

    /// The replicas have different shared settings. VMs follow the file that changed last, but join with that of their replica.
    SHARED_SETTINGS_DIFFER = "shared-settings-differ", Warning, check "settings", grace 300,
    remedy "give all replicas the same file as `enrolment.agent_settings`, and restart them";

    /// A VM could not download or start the agent of `clustermesh vm upgrade`, or replace its forwarder. The previous one goes on, and the rollout has stopped.
    AGENT_UPGRADE_FAILED = "agent-upgrade-failed", Warning, check "settings",
    remedy "read the agent's log on the VM, remove the cause or give the servers a working agent, and run `clustermesh vm upgrade` again";

    /// An accepted pod CIDR of a peer collided with this cluster's pods, VIPs, nodes, VMs or address pools, or with another peer. It is mapped,
    /// so applications that announce their own address need names.
    POD_CIDR_TAKEN = "pod-cidr-taken", Warning, check "settings",
    remedy "remove it from the peer's accepted pod CIDRs, or run `clustermesh connect --pod-addresses mapped`. Accept it again once it is free";

    /// A pool of LoadBalancer or egress addresses overlaps a peer's pod range. Pods there can get the same addresses.
    POOL_OVERLAPS_PEER = "pool-overlaps-peer", Warning, check "settings",
    remedy "give the pool other addresses, or map the peer's pods with `allow_overlap` and no accepted pod CIDRs";

    /// The server ignores an entry of `[[peers]]`, because the roster has removed or replaced that cluster or this one. Members still talk by the roster.
    PEER_ENTRY_IGNORED = "peer-entry-ignored", Warning, check "settings",
    remedy "remove the entry, as `clustermesh disconnect` does. To keep it in force, name it in `roster.independent_peers` of both clusters";

    /// Only one of two clusters has `relay` for the other. Nodes with a direct path talk, and nothing is relayed.
    RELAY_ONE_SIDED = "relay-one-sided", Warning, check "relay", grace 30,
    remedy "set `relay = true` for the peer in both clusters, or in neither";
}

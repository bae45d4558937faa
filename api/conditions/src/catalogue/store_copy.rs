//! Conditions of the store's copy in Kubernetes.

kinds! {
    /// The store has changes that its copy in Kubernetes lacks. They are in force, but would be lost with all replicas.
    PENDING = "store-copy-pending", Warning, check "store", grace 10,
    remedy "the servers keep trying; check the Kubernetes API, the Role `clustermesh-server` and the namespace's quota of Secrets";

    /// Within the last hour, the store has started from a backup of Kubernetes objects. VMs, tokens, peers and certificates that were revoked after that backup are valid again.
    RESTORED = "store-restored", Warning, check "store",
    remedy "repeat each later `clustermesh disconnect`; unless a node, VM or member from before has returned, also `ca revoke`, `vm revoke`, `vm token revoke` and `mesh remove`; this warning ends after an hour";

    /// VMs have had no session since the store started from its copy. Peers keep using them, but they know none of the new nodes and pods.
    VM_NOT_RETURNED = "vm-not-returned", Warning, check "agents", grace 30,
    remedy "if such a VM runs, put a server's URL into `server.endpoints` of its /etc/clustermesh/vm.toml; if it is gone, run `clustermesh vm revoke NAME`";

    /// VMs know the servers only by addresses of nodes, and new servers could not call them. They would not return if all nodes were replaced at once.
    VM_NO_STABLE_ADDRESS = "vm-no-stable-address", Warning, check "agents", grace 30,
    remedy "if other VMs join through the entry point, keep `machines.host` empty: run `clustermesh-vm leave` on this VM, and join with a new token. Otherwise run `clustermesh upgrade --set machines.host=NAME`, with a DNS name or load balancer that follows the servers";
}

//! Conditions of the store's copy in Kubernetes.

kinds! {
    /// The store has changes that its copy in Kubernetes lacks. They are in force, but would be lost with all replicas.
    PENDING = "store-copy-pending", Warning, check "store", grace 10,
    remedy "the servers keep trying; check the Kubernetes API, the Role `clustermesh-server` and the namespace's quota of Secrets";

    /// Within the last hour, the store has started from a backup of Kubernetes objects. VMs, tokens, peers and certificates that were revoked after that backup are valid again.
    RESTORED = "store-restored", Warning, check "store",
    remedy "repeat later revocations with `clustermesh vm revoke`, `vm token revoke`, `ca revoke` and `disconnect`; this warning ends after an hour";
}

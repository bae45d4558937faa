//! Conditions of the background work that an agent goes on without.

kinds! {
    /// Flows, spans or events do not reach their file or collector. Traffic is not affected.
    EXPORT_FAILS = "export-fails", Warning, check "exports", grace 15,
    remedy "check the collector, or the free space and permissions of the file; the agent keeps retrying";

    /// The agent cannot write its state to disk. After a restart it would use older state until it reaches a server.
    STATE_NOT_STORED = "state-not-stored", Warning, check "host", grace 5,
    remedy "free disk space in the agent's `state_dir`, and check that it is writable";

    /// The kernel refuses an optional feature. The cause says what the node does without.
    KERNEL_FEATURE_MISSING = "kernel-feature-missing", Warning, check "host", grace 10,
    remedy "compare the kernel's modules and options with docs/install/requirements.md, then restart the agent";

    /// The agent cannot open one of its ports, so that port's clients get no answer.
    PORT_UNAVAILABLE = "port-unavailable", Warning, check "host", grace 15,
    remedy "stop the program that holds the port (`ss -ltnp`), or configure another port";

    /// A port of an agent or server has turned connections away within the last minute, or keeps them waiting. Most ports also limit each client.
    PORT_FULL = "port-full", Warning, check "host",
    remedy "find the clients that hold its connections (`ss -tnp`), and stop them; docs/reference/limits.md has the limits";

    /// A VM's resolver does not ask the agent, so its programs cannot reach Services by name.
    VM_RESOLVER_FAILS = "vm-resolver-fails", Error, check "DNS", grace 15,
    remedy "run `clustermesh-vm doctor` there, and stop any program that rewrites /etc/resolv.conf";

    /// A standby egress gateway gets no copy of the active one's connections. They would break in a failover.
    EGRESS_SYNC_FAILS = "egress-sync-fails", Warning, check "egress", grace 30,
    remedy "check that both agents run, and let the gateways reach each other at the TCP port `egress.copies_port`";

    /// The node has reached a limit. The cause says what it leaves out.
    LIMIT_REACHED = "limit-reached", Error, check "host", grace 5,
    remedy "do what the cause says; docs/reference/limits.md has the limits";

    /// The agent cannot use its certificate files. Open connections go on, but new ones may fail now or after a restart.
    CERTIFICATE_UNUSABLE = "certificate-unusable", Warning, check "certificate", grace 30,
    remedy "correct the files of `[server.tls]`; the agent reads them again by itself";

    /// Work of the sidecar in the agent's pod keeps failing. The cause says what the node does without.
    SIDECAR_FAILS = "sidecar-fails", Warning, check "host", grace 90,
    remedy "check that this node reaches Kubernetes' API server, and read the log of the pod's other container";

    /// A background task of the agent keeps failing. The cause says what the node does without.
    TASK_FAILS = "task-fails", Warning, check "host", grace 15,
    remedy "check the node's free memory and open files, and restart the agent if it lasts";
}

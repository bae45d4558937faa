//! Conditions that only `clustermesh-vm doctor` finds. No daemon reports them.

/// Advice for a machine that has to join again.
pub const JOIN_AGAIN: &str =
    "run `clustermesh-vm leave` here, then paste a new command from `clustermesh vm token create`";

kinds! {
    /// The process has fewer permissions than the agent needs.
    VM_PERMISSIONS_MISSING = "vm-permissions-missing", Error, check "rights",
    remedy "run it as root";

    /// The kernel lacks what the agent needs.
    VM_KERNEL_TOO_OLD = "vm-kernel-too-old", Error, check "kernel",
    remedy "install 5.10 or newer";

    /// No cgroup2 file system is mounted, so the agent cannot balance sockets.
    VM_CGROUPS_MISSING = "vm-cgroups-missing", Error, check "cgroups",
    remedy "mount -t cgroup2 none /sys/fs/cgroup";

    /// No BPF file system is mounted, so the agent cannot keep its maps.
    VM_BPFFS_MISSING = "vm-bpffs-missing", Error, check "bpffs",
    remedy "mount -t bpf bpf /sys/fs/bpf";

    /// The kernel does not support nftables.
    VM_NFTABLES_MISSING = "vm-nftables-missing", Error, check "nft",
    remedy "run `modprobe nf_tables`, or install a kernel with CONFIG_NF_TABLES";

    /// Encryption is on, but the machine cannot create a WireGuard device.
    VM_WIREGUARD_MISSING = "vm-wireguard-missing", Error, check "wireguard",
    remedy "run `modprobe wireguard` or `modprobe tun`; give a container the device /dev/net/tun";

    /// The agent has no room for its state.
    VM_DISK_FULL = "vm-disk-full", Error, check "disk",
    remedy "free disk space: the agent stores its state there";

    /// A `join` or `leave` was cut off.
    VM_JOIN_INTERRUPTED = "vm-join-interrupted", Error, check "membership",
    remedy "run `clustermesh-vm leave`";

    /// The agent's configuration is unusable, so the agent cannot start.
    VM_CONFIGURATION_DAMAGED = "vm-configuration-damaged", Error, check "membership",
    remedy "correct that file";

    /// The machine's certificate is unreadable, or not valid by its clock.
    VM_CERTIFICATE_UNUSABLE = "vm-certificate-unusable", Error, check "certificate",
    remedy JOIN_AGAIN;

    /// The agent does not answer. The machine learns of no new backend or policy.
    VM_AGENT_DOWN = "vm-agent-down", Error, check "agent",
    remedy "start it with `systemctl restart clustermesh-vm`";

    /// The server has not stored the machine's addresses, so pods do not reach it.
    VM_NOT_REGISTERED = "vm-not-registered", Error, check "workload",
    remedy "the agent's log says why";

    /// Nodes do not answer this machine's probes, so it does not reach their pods.
    VM_NODES_SILENT = "vm-nodes-silent", Error, check "nodes",
    remedy "let UDP port 8472 through between them and this machine, with encryption 51871 and 51872";

    /// The machine's programs do not find Services by name.
    VM_NAMES_UNRESOLVED = "vm-names-unresolved", Error, check "names",
    remedy "make the agent the machine's first nameserver";
}

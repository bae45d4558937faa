//! Maps, records and the verdict of runtime security, shared by its eBPF programs (`programs/`) and user space.
//!
//! **Pods.** `PODS` maps the ID of a pod's cgroup to the ID of its plan, or to 0. The programs ignore all other cgroups.
//! Policies skip the container runtime's processes there: see `programs/origin.rs`.
//!
//! **Policies are data.** A plan has a [`table::Table`] for each [`point`] at which one of its policies looks.
//!
//! **Records** carry everything about a process and its parent, so user space keeps no cache and loses none in a restart.
#![no_std]

pub mod fetch;
pub mod hold;
pub mod point;
pub mod table;

use table::Selectors;

/// Part of the pins' path. A change of the bytes in a map raises it.
pub const LAYOUT_VERSION: u32 = 3;

/// Limit of traced pods.
pub const PODS_MAX: u32 = 4_096;
/// Limit of containers with a plan of their own, and of those outside their pod's cgroup.
pub const CONTAINERS_MAX: u32 = 4 * PODS_MAX;
/// Limit of tables. Replaced ones stay for a moment.
pub const TABLES_MAX: u32 = 4 * PODS_MAX;
/// Limit of values in all tables.
pub const PATHS_MAX: u32 = 262_144;
/// Limit of processes in pods. Each takes 8 to 12 KiB while it lives.
pub const PROCESSES_MAX: u32 = 65_536;
/// Size of the ring buffer. A usual record has 700 bytes.
pub const RING_BYTES: u32 = 4 << 20;
/// The reader polls the ring buffer. A wake-up costs the traced process an interrupt, so there is one for this many bytes.
pub const WAKE_UP_BYTES: u64 = 256 << 10;
/// A pod's cgroup lies at most this deep in its hierarchy.
pub const CGROUP_LEVEL_MAX: u64 = 16;

/// A longer path loses its middle, after [`NAME_HEAD_BYTES`]. No value is long enough to reach that part.
pub const NAME_BYTES_MAX: usize = 511;
/// See [`NAME_BYTES_MAX`].
pub const NAME_HEAD_BYTES: usize = 256;
/// Longer arguments are cut off.
pub const ARGUMENT_BYTES_MAX: usize = 2_816;

/// Size of the path of a cgroup, with its NUL. A longer one loses its end.
pub const CGROUP_BYTES: usize = 128;

/// Length of the ID of a container or sandbox, in hexadecimal digits.
pub const CONTAINER_ID_BYTES: usize = 64;

/// A path. A record has only the used part of `text`.
#[repr(C)]
pub struct Name {
    /// Length of the whole path.
    pub bytes: u32,
    /// It ends with NUL.
    pub text: [u8; NAME_BYTES_MAX + 1],
}

/// The file of a process's last exec.
#[repr(C)]
pub struct Image {
    /// The [`Facts::start_ns`] that it belongs to.
    pub start_ns: u64,
    /// Its number.
    pub inode: u64,
    /// 0 for a deleted file or a memfd.
    pub links: u32,
    /// Not 0: the file is setuid or setgid, or has capabilities.
    pub is_privileged: u32,
    /// The path under which it was called, after the working directory.
    pub called: Name,
}

/// Size of a value in `LINEAGES`. It begins with an [`Image`].
pub const LINEAGE_BYTES: usize = 3_944;

/// The start of a record. Its values follow. Then come process and parent, each as [`Facts`], a cgroup, a [`Name`] and
/// arguments.
///
/// A record of [`EXEC`] or [`HOOK`] goes on with the state of its thread: [`PRIVILEGES`] numbers of 64 bits, the eight IDs of
/// `struct cred`, login UID, thread ID, and the working directory as a [`Name`].
///
/// Last come, for process and parent, the PID in its namespace, the login UID and an [`Image`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Header {
    /// [`EXEC`], [`EXIT`] or [`HOOK`].
    pub kind: u32,
    /// Of an exit: the status, as `wait` returns it. Of a hook: 1 if the kernel took the signal.
    pub status: u32,
    /// `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    /// Length of the values.
    pub value_bytes: u64,
    /// The plan and the [`point`] of a hook, which are the key of its table.
    pub table: [u64; 2],
    /// The selectors of that table that matched.
    pub matched: Selectors,
}

/// See [`Header::kind`].
pub const EXEC: u32 = 1;
/// See [`Header::kind`].
pub const EXIT: u32 = 2;
/// Selectors have matched. Each value is the index of its [`fetch::Fetch`] in 32 bits, and a [`Name`].
pub const HOOK: u32 = 4;
/// A TCP socket is about to send its SYN. This record has no [`Header`]: see [`Connect`].
pub const CONNECT: u32 = 5;
/// A pod with a `containerSelector` has a new cgroup, or a process that waits: see [`hold`]. The record is this number alone.
pub const NEW_CONTAINER: u64 = 6;

/// The start of a record of [`CONNECT`]. Up to [`CLIENT_BYTES_MAX`] bytes of the binary's path follow.
#[repr(C)]
pub struct Connect {
    /// [`CONNECT`].
    pub kind: u32,
    /// In the initial PID namespace.
    pub pid: u32,
    /// `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    /// The members of `bpf_sock_ops` from `family` to `local_port`.
    pub ends: [u32; 13],
    /// Length of the whole path.
    pub binary_bytes: u32,
}

/// See [`Connect`].
pub const CLIENT_BYTES_MAX: usize = NAME_HEAD_BYTES - 1;

/// Privileges are numbered: ten namespaces, three sets of capabilities, and the count of execs that they belong to.
pub const PRIVILEGES: usize = 14;
/// See [`PRIVILEGES`]. They have the order of Tetragon's message `Namespaces`.
pub const NAMESPACES: u32 = 10;

/// The numbers of a process.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Time of its last exec, or of its fork.
    pub start_ns: u64,
    /// Its key in `PODS`; 0 outside pods.
    pub pod: u64,
    /// ID of its own cgroup at that time.
    pub cgroup: u64,
    /// The kernel's count of its execs, if [`EXECUTED`] is set.
    pub execs: u64,
    /// In the initial PID namespace.
    pub pid: u32,
    /// The effective one, in the initial user namespace.
    pub uid: u32,
    /// See the constants.
    pub flags: u32,
    /// Length of its arguments, which NULs separate.
    pub argument_bytes: u32,
    /// PID of its parent at its last exec, or at its fork.
    pub parent_pid: u32,
}

/// Size of a value in `PROCESSES`. It begins like a process in a record, but its [`Name`] is whole.
pub const PROCESS_BYTES: usize = 3_632;

/// It began with an exec that the programs saw.
pub const EXECUTED: u32 = 1;
/// Its arguments are unknown. Only the process itself can read them.
pub const NO_ARGUMENTS: u32 = 2;
/// Its arguments are cut off.
pub const CUT_ARGUMENTS: u32 = 4;
/// The beginning of a path is unknown, because it is too long or too deep.
pub const CUT_PATH: u32 = 8;
/// The container runtime has executed it.
pub const ENTERED: u32 = 16;

const _: () = assert!(size_of::<Header>() == 72 && size_of::<Facts>() == 56);

/// Index in `COUNTERS`: records that did not fit into the ring buffer, or into their pod's share of it.
pub const LOST: u32 = 0;
/// Index in `COUNTERS`: processes that did not fit into `PROCESSES`, `LINEAGES` or `MARKS`.
pub const UNTRACKED: u32 = 1;
/// Index in `COUNTERS`: killed processes.
pub const KILLED: u32 = 2;
/// Index in `COUNTERS`: signals that the kernel refused.
pub const KILL_FAILED: u32 = 3;
/// The names of the counters, by index.
pub const COUNTER_NAMES: [&str; 4] = ["lost", "untracked", "killed", "kill-failed"];

macro_rules! fields {
    ($($field:ident: $of:ident . $member:ident,)+) => {
        /// A member of a kernel struct. The loader finds its offset in the kernel's BTF, because rustc emits no CO-RE relocations.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Field {
            $(#[doc = concat!("`", stringify!($of), ".", stringify!($member), "`")] $field,)+
        }

        /// Each field with its struct and member, in the order of the global `OFFSETS`.
        pub const FIELDS: &[(Field, &str, &str)] = &[$((Field::$field, stringify!($of), stringify!($member)),)+];
    };
}

fields! {
    TaskTgid: task_struct.tgid,
    TaskParent: task_struct.real_parent,
    TaskLeader: task_struct.group_leader,
    TaskStart: task_struct.start_time,
    TaskMemory: task_struct.mm,
    TaskFs: task_struct.fs,
    TaskCgroups: task_struct.cgroups,
    TaskSignal: task_struct.signal,
    TaskCredentials: task_struct.real_cred,
    TaskExecs: task_struct.self_exec_id,
    TaskExitCode: task_struct.exit_code,
    TaskThread: task_struct.pid,
    TaskLogin: task_struct.loginuid,
    TaskFlags: task_struct.flags,
    CredentialsUid: cred.uid,
    CredentialsEffectiveUid: cred.euid,
    SignalLive: signal_struct.live,
    SignalExitCode: signal_struct.group_exit_code,
    MemoryBinary: mm_struct.exe_file,
    MemoryArguments: mm_struct.arg_start,
    MemoryArgumentsEnd: mm_struct.arg_end,
    FsDirectory: fs_struct.pwd,
    FsRoot: fs_struct.root,
    FsInExec: fs_struct.in_exec,
    FileFlags: file.f_flags,
    FilePath: file.f_path,
    FileInode: file.f_inode,
    InodeNumber: inode.i_ino,
    InodeLinks: inode.i_nlink,
    PathMount: path.mnt,
    PathDentry: path.dentry,
    DentryParent: dentry.d_parent,
    DentryName: dentry.d_name,
    NameLength: qstr.len,
    NameText: qstr.name,
    VfsmountRoot: vfsmount.mnt_root,
    MountVfsmount: mount.mnt,
    MountParent: mount.mnt_parent,
    MountPoint: mount.mnt_mountpoint,
    BinprmFilename: linux_binprm.filename,
    BinprmInterpreter: linux_binprm.interp,
    BinprmCleared: linux_binprm.per_clear,
    SetUnified: css_set.dfl_cgrp,
    SetControllers: css_set.subsys,
    ControllerCgroup: cgroup_subsys_state.cgroup,
    CgroupLevel: cgroup.level,
    CgroupAncestors: cgroup.ancestors,
    CgroupNode: cgroup.kn,
    TaskFiles: task_struct.files,
    TaskNamespaces: task_struct.nsproxy,
    TaskPid: task_struct.thread_pid,
    FilesTable: files_struct.fdt,
    TableSize: fdtable.max_fds,
    TableFiles: fdtable.fd,
    PidLevel: pid.level,
    PidNumbers: pid.numbers,
    CredentialsEffective: cred.cap_effective,
    CredentialsInheritable: cred.cap_inheritable,
    CredentialsPermitted: cred.cap_permitted,
    CredentialsNamespace: cred.user_ns,
    ProxyUts: nsproxy.uts_ns,
    ProxyIpc: nsproxy.ipc_ns,
    ProxyMount: nsproxy.mnt_ns,
    ProxyPid: nsproxy.pid_ns_for_children,
    ProxyNet: nsproxy.net_ns,
    ProxyTime: nsproxy.time_ns,
    ProxyChildTime: nsproxy.time_ns_for_children,
    ProxyCgroup: nsproxy.cgroup_ns,
    UtsCommon: uts_namespace.ns,
    IpcCommon: ipc_namespace.ns,
    MountCommon: mnt_namespace.ns,
    PidCommon: pid_namespace.ns,
    PidReaper: pid_namespace.child_reaper,
    NetCommon: net.ns,
    TimeCommon: time_namespace.ns,
    CgroupCommon: cgroup_namespace.ns,
    UserCommon: user_namespace.ns,
    CommonInode: ns_common.inum,
    RegistersNumber: pt_regs.orig_ax,
    RegistersFirst: pt_regs.di,
    FilePrivate: file.private_data,
    SocketSock: socket.sk,
    SockNamespace: sock_common.skc_net,
    PacketSock: sk_buff.sk,
    ThreadStatus: thread_info.status,
    NodeId: kernfs_node.id,
    NodeName: kernfs_node.name,
    NodeParent: kernfs_node.parent,
}

/// Value of the global `CONTROLLER` where pods are found in the cgroup v2 hierarchy. Otherwise it is a v1 controller's index.
pub const UNIFIED: u32 = u32::MAX;

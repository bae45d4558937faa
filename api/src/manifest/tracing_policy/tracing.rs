//! The hooks of a TracingPolicy after their check. Nothing here depends on a kernel.

use std::ops::RangeInclusive;

use super::functions;
pub use super::values::{
    CAPABILITIES, FAMILIES, MAP_TYPES, PERF_TYPES, PROGRAM_TYPES, PROTOCOLS, SOCKET_TYPES, STATES,
    Symbols,
};

/// Limit of selectors in one policy. A hook without any counts as one.
pub const MAX_SELECTORS: usize = 64;
/// Limit of conditions in one selector.
pub const MAX_CONDITIONS: usize = 8;
/// Longest value. It must fit into the key of an LPM trie.
pub const MAX_VALUE_BYTES: usize = 240;
/// Added to the inode number of a namespace that is the host's.
pub const HOST_NAMESPACE: u128 = 1 << 32;
/// The [`Argument::index`] of a system call's number, which follows its six parameters.
pub const SYSCALL_NUMBER: u32 = 6;

/// An entry of `kprobes`, `fentries`, `lsmhooks` or `tracepoints`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Hook {
    /// The function or event, as the policy names it.
    pub name: String,
    /// The list that it is from, which is also the type of its events.
    pub section: Section,
    /// The meaning of its name.
    pub target: Target,
    /// It asks to be evaluated after the call.
    pub at_return: bool,
    /// A kernel that lacks the target loads the policy without this hook.
    pub is_optional: bool,
    /// The values that its events show: `args`, `data`, and then the return value.
    pub arguments: Vec<Argument>,
    /// Field and reason of each parameter that the call lacks, or has with another type. Tetragon shows garbage for those.
    pub misfits: Vec<(String, String)>,
    /// Copied to its events.
    pub message: String,
    /// Copied to its events.
    pub tags: Vec<String>,
    /// At least one. The first that matches decides.
    pub selectors: Vec<Selector>,
}

impl Hook {
    /// Returns whether a selector sends a signal or denies.
    #[must_use]
    pub fn enforces(&self) -> bool {
        self.selectors.iter().any(Selector::enforces)
    }

    /// Returns whether a selector has `Override`.
    #[must_use]
    pub fn overrides(&self) -> bool {
        self.selectors.iter().any(|selector| selector.error != 0)
    }

    /// Returns whether the target runs only for the current process, and never in an interrupt.
    #[must_use]
    pub fn is_of_process(&self) -> bool {
        match &self.target {
            Target::Function(name) => functions::is_of_process(name),
            Target::Syscall(_) | Target::Syscalls => true,
            Target::Tracepoint(_) => false,
        }
    }

    /// Returns the `security_*` functions at which its system call can be denied.
    #[must_use]
    pub fn syscall_checks(&self) -> &'static [&'static str] {
        match &self.target {
            Target::Syscall(name) => functions::checks_of(name),
            _ => &[],
        }
    }

    /// Returns the parameter that has the call's socket: a `sock`, or else an `skb`.
    #[must_use]
    pub fn socket(&self) -> Option<&Argument> {
        [Type::Sock, Type::Packet].into_iter().find_map(|kind| {
            let mut arguments = self.arguments.iter();
            arguments.find(|of| of.kind == kind && of.index.is_some() && of.resolve.is_empty())
        })
    }

    /// Returns whether a selector has `TrackSock`.
    #[must_use]
    pub fn tracks_sockets(&self) -> bool {
        let mut selectors = self.selectors.iter();
        selectors.any(|of| matches!(of.tracking, Some(Tracking::Track(_))))
    }

    /// Returns the conditions of all selectors.
    pub fn conditions(&self) -> impl Iterator<Item = &Condition> {
        self.selectors
            .iter()
            .flat_map(|selector| &selector.conditions)
    }

    /// Returns whether a selector compares the return value.
    #[must_use]
    pub fn compares_return(&self) -> bool {
        self.conditions().any(|condition| {
            matches!(condition.subject, Subject::Argument(place, _) if self.arguments[place].index.is_none())
        })
    }
}

/// A list of hooks in a policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Section {
    /// `kprobes` and `fentries`.
    Kprobe,
    /// `lsmhooks`.
    Lsm,
    /// `tracepoints`, with the entry's subsystem.
    Tracepoint(String),
}

/// The place in the kernel that a hook means.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// A function. An LSM hook stands for the `security_*` function that calls it.
    Function(String),
    /// A system call, without a prefix.
    Syscall(String),
    /// Every system call.
    Syscalls,
    /// A raw tracepoint.
    Tracepoint(String),
}

/// A parameter or a return value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Argument {
    /// Position among the target's parameters; `None` for its return value.
    pub index: Option<u32>,
    /// It is an entry of `data`, so `resolve` begins at the current task.
    pub is_of_task: bool,
    /// Names of the members that lead from the parameter to the value, with dots.
    pub resolve: String,
    /// Type of the value.
    pub kind: Type,
    /// Copied to events.
    pub label: String,
}

/// The type of an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Type {
    /// An integer of so many bytes.
    Signed(u8),
    /// An integer of so many bytes.
    Unsigned(u8),
    /// The number of a capability.
    Capability,
    /// A string that ends with NUL.
    Text,
    /// Bytes of the caller, with the position of the parameter that counts them; `None` for the return value.
    Buffer(Option<u32>),
    /// An array of the caller's `struct iovec`, as their bytes, with the position of the parameter that counts them.
    Vector(u32),
    /// The number of a system call.
    Syscall,
    /// The command of `bpf(2)`.
    BpfCommand,
    /// `kernel_cap_t`, with the number of the set as in [`Subject`], if the policy names one.
    CapabilitySet(Option<u8>),
    /// A file descriptor, as the path of its file.
    Descriptor,
    /// `struct file`, as its path.
    File,
    /// `struct path`.
    Path,
    /// `struct linux_binprm`, as the path of its file.
    Binprm,
    /// `struct filename`.
    Filename,
    /// `struct module`, as its name.
    Module,
    /// `struct load_info`: the name of a module, and whether its signature is valid.
    LoadInfo,
    /// `struct iov_iter`, as the bytes of the caller.
    Iterator,
    /// `struct sock`.
    Sock,
    /// `struct socket`, as its `sock`.
    Socket,
    /// `struct sockaddr`.
    Sockaddr,
    /// `struct cred`.
    Credentials,
    /// `struct user_namespace`.
    UserNamespace,
    /// `struct sk_buff`.
    Packet,
    /// `struct net_device`, as its name.
    Device,
    /// `struct dentry`, as its path within its file system.
    Dentry,
    /// `struct kiocb`, as the path of its file.
    Kiocb,
    /// `union bpf_attr` of a program that is being loaded.
    BpfAttributes,
    /// `struct bpf_prog`.
    BpfProgram,
    /// `struct bpf_map`.
    BpfMap,
    /// `struct perf_event`.
    PerfEvent,
}

impl Type {
    /// Returns whether a register holds the whole value.
    #[must_use]
    pub const fn is_integer(self) -> bool {
        matches!(
            self,
            Self::Signed(_)
                | Self::Unsigned(_)
                | Self::Capability
                | Self::Syscall
                | Self::BpfCommand
        )
    }

    /// Returns the name of the kernel's struct, if it is one.
    #[must_use]
    pub const fn kernel_struct(self) -> Option<&'static str> {
        Some(match self {
            Self::File => "file",
            Self::Path => "path",
            Self::Binprm => "linux_binprm",
            Self::Filename => "filename",
            Self::Module => "module",
            Self::LoadInfo => "load_info",
            Self::Iterator => "iov_iter",
            Self::Sock => "sock",
            Self::Socket => "socket",
            Self::Sockaddr => "sockaddr",
            Self::Credentials => "cred",
            Self::UserNamespace => "user_namespace",
            Self::Packet => "sk_buff",
            Self::Device => "net_device",
            Self::Dentry => "dentry",
            Self::Kiocb => "kiocb",
            Self::BpfAttributes => "bpf_attr",
            Self::BpfProgram => "bpf_prog",
            Self::BpfMap => "bpf_map",
            Self::PerfEvent => "perf_event",
            _ => return None,
        })
    }
}

/// Conditions that must all hold, and the actions that follow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Selector {
    /// From the `match…` fields.
    pub conditions: Vec<Condition>,
    /// From `Sigkill` or `Signal`; 0 for none.
    pub signal: u8,
    /// The positive error number of `Override`; 0 for none.
    pub error: u8,
    /// It has no `NoPost`.
    pub posts: bool,
    /// An event with the same arguments is not repeated for so many seconds.
    pub rate_limit: Option<(u32, RateScope)>,
    /// From `TrackSock` or `UntrackSock`.
    pub tracking: Option<Tracking>,
    /// From `GetUrl` and `DnsLookup`.
    pub requests: Vec<Request>,
    /// How its actions depart from the policy's text on every kernel.
    pub caveat: Option<&'static str>,
}

/// A request that the node sends after a match, usually to a canary token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Resolves this name.
    Lookup(String),
    /// Plain HTTP.
    Get {
        /// A name or an IPv4 address.
        host: String,
        /// The TCP port.
        port: u16,
        /// With the query.
        path: String,
    },
}

/// An action on the `sock` at this place in [`Hook::arguments`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tracking {
    /// Remembers the process as its owner.
    Track(usize),
    /// Forgets its owner.
    Untrack(usize),
}

impl Selector {
    /// The signal of `Sigkill`.
    pub const SIGKILL: u8 = 9;

    /// Returns whether it sends a signal or denies.
    #[must_use]
    pub const fn enforces(&self) -> bool {
        self.signal != 0 || self.error != 0
    }
}

/// Those who share a rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RateScope {
    /// `thread`.
    Thread,
    /// `process`.
    Process,
    /// `global`. A limit across pods would let one hide the events of another.
    Pod,
}

/// A comparison with a list of values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Condition {
    /// The left side.
    pub subject: Subject,
    /// It holds if no value matches. Otherwise it holds if one does.
    pub is_negated: bool,
    /// The right side.
    pub values: Values,
}

/// A property of a call or of its process.
///
/// Namespaces are numbered in the order Uts, Ipc, Mnt, Pid, PidForChildren, Net, Time, TimeForChildren, Cgroup, User.
/// Sets of capabilities are numbered in the order Effective, Inheritable, Permitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Subject {
    /// An entry of [`Hook::arguments`], or one part of a socket there.
    Argument(usize, Option<SocketPart>),
    /// The resolved paths of binaries.
    Binary(Generations),
    /// PIDs on the host.
    Pid(Generations),
    /// PIDs in the processes' own namespaces; 0 in the host's.
    NamespacePid(Generations),
    /// The inode number of a namespace, with [`HOST_NAMESPACE`].
    Namespace(u8),
    /// One bit for each namespace that has changed since the exec.
    ChangedNamespaces,
    /// A set of capabilities.
    Capabilities(u8),
    /// Those of a set that have changed since the exec.
    ChangedCapabilities(u8),
    /// Those of a set that were added since the exec.
    GainedCapabilities(u8),
}

/// Bit 0 is the process, bit 1 its parent, and so on. A value matches if it does for one of them.
pub type Generations = u16;

/// A part of a socket. A `sockaddr` has only the first three, and an `skb` has no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SocketPart {
    /// See [`FAMILIES`].
    Family,
    /// An IPv4 address is mapped into IPv6.
    SourceAddress,
    /// The local port.
    SourcePort,
    /// An IPv4 address is mapped into IPv6.
    DestinationAddress,
    /// The remote port.
    DestinationPort,
    /// See [`PROTOCOLS`].
    Protocol,
    /// See [`STATES`].
    State,
}

/// The values of a condition.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Values {
    /// Not empty. Only a prefix can have a NUL, at its end. For [`SYSCALL_NUMBER`] they are names or digits.
    Texts(TextMatch, Vec<String>),
    /// Numbers or addresses. Negative numbers are in two's complement of their own size.
    Ranges(Vec<RangeInclusive<u128>>),
    /// Any of these bits.
    Mask(u64),
}

/// A comparison of texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextMatch {
    /// The text is the value.
    Equal,
    /// The text begins with the value.
    Prefix,
    /// The text ends with the value.
    Postfix,
}

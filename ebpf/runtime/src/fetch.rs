//! Tells the programs where a value lies. User space has looked up all offsets, so one program serves every hook.

/// Limit of pointers on the way to a value.
pub const STEPS_MAX: usize = 9;
/// A step that replaces a file descriptor by the address of its `struct file`.
pub const DESCRIPTOR: u32 = u32::MAX;

/// The way to a value, and its form.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fetch {
    /// Bits that are cleared in a number.
    pub ignored: u64,
    /// Each step adds its offset to the address, and loads the pointer there.
    pub steps: [u32; STEPS_MAX],
    /// Added after the steps.
    pub offset: u32,
    /// See [`Form`].
    pub operands: [u32; 3],
    /// The number of steps.
    pub depth: u8,
    /// The way begins at the current task. Otherwise it begins at the array of the point's arguments.
    pub is_of_task: bool,
    /// The way ends in the memory of the process.
    pub is_user: bool,
    /// The form of the value.
    pub form: Form,
}

/// The form of a value. Numbers and addresses become 16 bytes in network order, so that a range is a set of prefixes.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Form {
    /// An integer. The operand counts its bytes.
    #[default]
    Integer,
    /// A port in network order.
    Port,
    /// The operand itself.
    Constant,
    /// An IP address. The operands are the offsets of the family, of the IPv4 address and of the IPv6 address.
    Address,
    /// The PID. Bit N of the operand asks for that of the Nth ancestor.
    Pid,
    /// The same in the process's own PID namespace.
    NamespacePid,
    /// The inode of the namespace that the operand numbers. Bit 32 is set if it is the host's.
    Namespace,
    /// One bit for each namespace that has changed since the exec.
    ChangedNamespaces,
    /// The set of capabilities that the operand numbers.
    Capabilities,
    /// Its changes since the exec.
    ChangedCapabilities,
    /// Its additions since the exec.
    GainedCapabilities,
    /// A `struct path`.
    Path,
    /// A string.
    Text,
    /// A string that is a path from the working directory.
    RelativePath,
    /// Bytes of the caller. The first operand is the offset of the register that counts them. For a function it is the
    /// offset of an argument, and the second operand is the size of that.
    Buffer,
    /// The path of the binary, with ancestors as for [`Form::Pid`].
    Binary,
    /// A `struct dentry`, as its path within its file system.
    Dentry,
    /// The bytes of an array of `struct iovec`, with the operand of [`Form::Buffer`]. For an `iov_iter`, the operands are
    /// the offsets of its count of bytes, its pointer and its count of segments.
    Vector,
    /// A part of an `sk_buff`'s headers. The operands are the part, and the offsets of `head` and `network_header`.
    Packet,
    /// A part of a `sockaddr`. The operands are the part, and the offset of its length among the point's arguments.
    Sockaddr,
}

/// The parts of [`Form::Packet`]. [`Form::Sockaddr`] has the first three.
pub mod part {
    /// `AF_INET` or `AF_INET6`; 0 for another packet.
    pub const FAMILY: u32 = 0;
    /// As [`super::Form::Address`].
    pub const SOURCE: u32 = 1;
    /// Of TCP and UDP; otherwise 0.
    pub const SOURCE_PORT: u32 = 2;
    /// See [`SOURCE`].
    pub const DESTINATION: u32 = 3;
    /// See [`SOURCE_PORT`].
    pub const DESTINATION_PORT: u32 = 4;
    /// After the extension headers of IPv6.
    pub const PROTOCOL: u32 = 5;
}

impl Form {
    /// Returns whether values of this form differ in length.
    #[must_use]
    pub const fn is_text(self) -> bool {
        self as u8 >= Self::Path as u8 && self as u8 <= Self::Vector as u8
    }
}

const _: () = assert!(size_of::<Fetch>() == 64);

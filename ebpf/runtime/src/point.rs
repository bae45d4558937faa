//! A point is a place in the kernel at which policies are evaluated. It is the sum of a kind and a number.

/// The bits of the kind.
pub const KIND: u32 = 7 << 28;
/// The bits of the number. Those between it and the kind choose a variant of the program.
pub const NUMBER: u32 = (1 << SOCKET_SHIFT) - 1;

/// A gate within a system call. Its arguments are those of [`SYSCALL_ENTRY`]. Needs Linux 5.15.
pub const IN_SYSCALL: u32 = 1 << 27;
/// The call counts if the current system call uses its socket. Needs Linux 5.15.
pub const OF_CALLER: u32 = 1 << 26;
/// The call counts for the process that has its socket in `SOCKETS`. This precedes [`OF_CALLER`].
pub const OF_OWNER: u32 = 1 << 25;
/// The argument with the socket is an `sk_buff`, not a `sock`.
pub const IN_PACKET: u32 = 1 << 24;
/// The four bits from here on are the position of the argument with the socket.
pub const SOCKET_SHIFT: u32 = 20;

/// `sched_process_exec`, about the binary.
pub const EXEC: u32 = 1;
/// The same, about the script that the binary interprets.
pub const SCRIPT: u32 = 2;
/// Before the system call with this number.
pub const SYSCALL_ENTRY: u32 = 1 << 28;
/// After the system call with this number.
pub const SYSCALL_EXIT: u32 = 2 << 28;
/// The tracepoint with this BTF ID.
pub const TRACEPOINT: u32 = 3 << 28;
/// Before the function with this BTF ID (fentry).
pub const ENTRY: u32 = 4 << 28;
/// After the function with this BTF ID (fexit).
pub const RETURN: u32 = 5 << 28;
/// Before the function with this BTF ID, and able to return an error in its place (`fmod_ret`).
pub const GATE: u32 = 6 << 28;
/// The cgroup hook on `connect` for IPv4, which can deny. Its arguments are a pointer to the `sock`, and a whole `sockaddr`.
pub const CONNECT4: u32 = (7 << 28) + 4;
/// The same for IPv6.
pub const CONNECT6: u32 = (7 << 28) + 6;

/// The loader replaces this constant in a program by its point. Attach cookies would need Linux 6.10.
pub const PLACEHOLDER: u32 = 0x7a5c_3e19;
/// Limit of the numbers of system calls.
pub const SYSCALLS_MAX: u32 = 1_024;

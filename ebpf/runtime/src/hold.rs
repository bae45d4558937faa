//! Holds a new container back until it has its own plan. Only user space can read its name, which a `containerSelector` needs.
//!
//! 1. A new cgroup changes [`ANNOUNCED`].
//! 2. While that differs from [`SEEN`], the container runtime's process gets `SIGSTOP` at its first system call in that cgroup.
//! 3. User space writes the plans, copies [`ANNOUNCED`] to [`SEEN`], and sends `SIGCONT` to the processes in `HELD`.
//!
//! Security does not depend on it: a container that slips through has all policies of its pod.

/// Index in `HOLD`: the time of the last new container.
pub const ANNOUNCED: u32 = 0;
/// Index in `HOLD`: the last such time that user space has handled.
pub const SEEN: u32 = 1;
/// Index in `HOLD`: the PID of `clustermesh-runtime`, or 0 after its exit.
pub const DAEMON: u32 = 2;
/// Index in `HOLD`: the level of its PID namespace. That is not the initial one if the node is a container.
pub const LEVEL: u32 = 3;
/// Index in `HOLD`: the address of that namespace.
pub const NAMESPACE: u32 = 4;

/// Size of a value in `MARKS`, in words of 64 bits.
pub const MARK_WORDS: usize = 5;
/// The word with the time at which the set-up began.
pub const MARK_TIME: usize = 3;

/// With this key in `CONTAINERS`, the pod's containers also wait while `clustermesh-runtime` is down.
#[must_use]
#[inline(always)]
pub const fn waiting_key(pod: u64, plan: u64) -> [u64; 2] {
    [pod, !plan]
}

//! Calls of this node's clients that get no answer.
//!
//! The map's key is a [`crate::ConnectionKey`] with a kind of `UNANSWERED_*`. A failure extends its [`Streak`], and an answer deletes it.
//! The source port is 0, except for [`UNANSWERED_DATA`]. The source repeats the destination if the client is not known.

/// Streaks of one node.
pub const UNANSWERED_MAX: u32 = 4_096;

/// A client's SYNs time out, or it gives up on them.
pub const UNANSWERED_SYN: u8 = 0;
/// A client's handshakes succeed only after a retransmission, which may have gone to another backend. Or it gives up very early.
pub const UNANSWERED_FIRST_SYN: u8 = 1;
/// The retransmissions of one established connection time out.
pub const UNANSWERED_DATA: u8 = 2;
/// A client closes such connections.
pub const UNANSWERED_ABANDONED: u8 = 3;
/// A UDP backend has stopped answering this node, see [`Exchange`].
pub const UNANSWERED_DATAGRAM: u8 = 4;
/// The destination is a frontend without backends.
pub const UNANSWERED_NO_BACKEND: u8 = 5;

/// Failures without an answer between them.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streak {
    /// Their number.
    pub failures: u32,
    /// The kernel's time of the first one. It wraps.
    pub first_ms: u32,
    /// The same for the last one.
    pub last_ms: u32,
}

const _: () = assert!(size_of::<Streak>() == 12);

impl Streak {
    /// The time from the first failure to the last one.
    #[must_use]
    pub fn span_ms(&self) -> u32 {
        elapsed_ms(self.first_ms, self.last_ms)
    }
}

/// Another CPU may have read the clock later, and written first.
#[inline]
fn elapsed_ms(from_ms: u32, to_ms: u32) -> u32 {
    to_ms
        .wrapping_sub(from_ms)
        .cast_signed()
        .max(0)
        .cast_unsigned()
}

/// UDP backends whose datagrams one node follows.
pub const EXCHANGES_MAX: u32 = 4_096;
/// After so many answers without a silence between them, a backend is expected to answer.
const ANSWERS_MIN: u16 = 8;
/// A silence has at least so many datagrams, and lasts at least so long.
const SILENCE_DATAGRAMS_MIN: u16 = 3;
const SILENCE_MS_MIN: u32 = 2_000;

/// The datagrams between this node's clients and one UDP backend. UDP promises no answer, so only the past shows whether one is due.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchange {
    /// When the oldest of the `waiting` datagrams was sent.
    since_ms: u32,
    waiting: u16,
    answers: u16,
}

const _: () = assert!(size_of::<Exchange>() == 8);

impl Exchange {
    /// Counts a datagram to the backend. Returns whether an answer is overdue. A one-way stream neither writes nor reads the clock.
    #[inline]
    pub fn sent(&mut self, now_ms: impl Fn() -> u32) -> bool {
        if self.waiting == 0 {
            self.since_ms = now_ms();
        }
        if self.waiting < SILENCE_DATAGRAMS_MIN {
            self.waiting += 1;
        }
        self.answers >= ANSWERS_MIN && self.is_silent(now_ms)
    }

    /// Counts a datagram from the backend. Returns whether it ends a silence.
    #[inline]
    pub fn answered(&mut self, now_ms: impl Fn() -> u32) -> bool {
        if self.waiting == 0 {
            return false;
        }
        let was_silent = self.is_silent(now_ms);
        self.answers = if was_silent {
            0
        } else {
            self.answers.saturating_add(1)
        };
        self.waiting = 0;
        was_silent
    }

    #[inline]
    fn is_silent(self, now_ms: impl Fn() -> u32) -> bool {
        self.waiting >= SILENCE_DATAGRAMS_MIN
            && elapsed_ms(self.since_ms, now_ms()) >= SILENCE_MS_MIN
    }
}

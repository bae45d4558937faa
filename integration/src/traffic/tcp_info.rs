//! `getsockopt(TCP_INFO)`: the kernel's count of a connection's segments, which tells a lost one from a late one.
#![expect(unsafe_code, reason = "nix and socket2 have no TCP_INFO")]

use std::io;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use tokio::net::TcpStream;

/// Places in `struct tcp_info` of linux/tcp.h, in words of 32 bits. libc's struct ends before `tcpi_segs_in`.
const RTT_US: usize = 17;
const TOTAL_RETRANS: usize = 25;
const SEGS_IN: usize = 35;

/// TCP sends an unanswered SYN or SYN-ACK again after this time (RFC 6298, 2.1).
pub const FIRST_RETRANSMISSION: Duration = Duration::from_secs(1);

/// The kernel's counts of a connection.
#[derive(Clone, Copy, Debug)]
pub struct TcpInfo {
    round_trip: Duration,
    retransmitted: u32,
    received: u32,
}

impl TcpInfo {
    /// Reads the counts.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn of(stream: &TcpStream) -> io::Result<Self> {
        let mut words = [0_u32; SEGS_IN + 1];
        let mut bytes = libc::socklen_t::try_from(size_of_val(&words)).map_err(io::Error::other)?;
        // SAFETY: the kernel writes at most `bytes` bytes to `words`, and every pattern of bits is a valid u32.
        let result = unsafe {
            libc::getsockopt(
                stream.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                words.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self {
            round_trip: Duration::from_micros(words[RTT_US].into()),
            retransmitted: words[TOTAL_RETRANS],
            received: words[SEGS_IN],
        })
    }

    /// Whether a SYN or SYN-ACK was lost, for a client that has sent nothing and has received one segment of data.
    ///
    /// A process on the path that is held up causes a retransmission, too. But then both SYNs arrive in the end, and
    /// the server answers both before it sends data.
    #[must_use]
    pub fn handshake_had_loss(&self) -> bool {
        let was_late = self.retransmitted > 0 || self.round_trip >= FIRST_RETRANSMISSION;
        let syn_acks = self.received.saturating_sub(1);
        was_late && syn_acks < 2
    }
}

//! `getsockopt(TCP_INFO)`: what the kernel has heard from the other end of a connection.
#![expect(unsafe_code, reason = "nix and socket2 have no TCP_INFO")]

use std::io;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::libc;
use tokio::net::TcpStream;

/// Places in `struct tcp_info` of linux/tcp.h, in words of 32 bits. libc's struct ends before `tcpi_bytes_acked`.
const LAST_DATA_RECV_MS: usize = 13;
const LAST_ACK_RECV_MS: usize = 14;
const BYTES_ACKED: usize = 30;

pub(super) struct TcpInfo {
    /// Time since the last data or acknowledgement.
    pub quiet: Duration,
    /// Retransmissions since the last acknowledgement of new data.
    pub retransmits: u8,
    /// Keepalive and window probes since the last acknowledgement.
    pub probes: u8,
    /// The other end has acknowledged more than the SYN.
    pub has_delivered: bool,
}

impl TcpInfo {
    pub(super) fn of(socket: &TcpStream) -> io::Result<Self> {
        let mut words = [[0_u8; 4]; BYTES_ACKED + 2];
        let mut bytes = libc::socklen_t::try_from(size_of_val(&words)).map_err(io::Error::other)?;
        // SAFETY: the kernel writes at most `bytes` bytes to `words`, and every pattern of bits is valid there.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                words.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        let [data_ms, ack_ms] =
            [LAST_DATA_RECV_MS, LAST_ACK_RECV_MS].map(|at| u32::from_ne_bytes(words[at]));
        let [_state, _congestion, retransmits, probes] = words[0];
        let acked = words[BYTES_ACKED..].as_flattened().try_into();
        Ok(Self {
            quiet: Duration::from_millis(data_ms.min(ack_ms).into()),
            retransmits,
            probes,
            has_delivered: u64::from_ne_bytes(acked.map_err(io::Error::other)?) > 1,
        })
    }
}

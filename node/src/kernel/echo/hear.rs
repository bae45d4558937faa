//! Reads the replies to echo requests to pods. A reply comes from the pod, or from its node if the pod is gone.

use std::io;
use std::net::IpAddr;

use super::{
    Asker, ECHO_REQUEST, ECHO_REQUEST_V6, EchoSocket, IPV4_BYTES, IPV6_BYTES, answered,
    icmp_message,
};

/// Type "destination unreachable", and its codes for a missing host (RFC 792, RFC 4443).
pub(super) const UNREACHABLE: u8 = 3;
const HOST_UNREACHABLE: u8 = 1;
pub(super) const UNREACHABLE_V6: u8 = 1;
const ADDRESS_UNREACHABLE: u8 = 3;
/// Type, code, checksum and four unused bytes. The quoted packet follows.
const ERROR_BYTES: usize = 8;
/// The beginning of a reply is enough.
const BUFFER_BYTES: usize = 128;

/// A reply to an echo request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// Sequence number of the request.
    pub sequence: u16,
    /// Address of the sender.
    pub from: IpAddr,
    /// True if the reply says that the pod does not exist.
    pub is_refusal: bool,
}

impl EchoSocket {
    /// Waits for an answer to one of our requests, or for a refusal if the socket
    /// [hears those](EchoSocket::open_for_pods).
    pub async fn hear(&self, asker: Asker) -> io::Result<Heard> {
        let mut buffer = [0; BUFFER_BYTES];
        loop {
            let (length, from) = self.socket.recv_from(&mut buffer).await?;
            let (packet, from) = (buffer.get(..length).unwrap_or_default(), from.ip());
            let answer = answered(self.v6, packet, asker);
            if let Some(sequence) = answer.or_else(|| refused(self.v6, packet, from, asker)) {
                let is_refusal = answer.is_none();
                return Ok(Heard {
                    sequence,
                    from,
                    is_refusal,
                });
            }
        }
    }
}

/// Returns the sequence number of our request if the packet is a refusal with the destination as its sender. The quoted
/// part is too short to contain the token.
fn refused(v6: bool, packet: &[u8], from: IpAddr, asker: Asker) -> Option<u16> {
    let (wanted, ip_bytes, request) = match v6 {
        true => (
            [UNREACHABLE_V6, ADDRESS_UNREACHABLE],
            IPV6_BYTES,
            ECHO_REQUEST_V6,
        ),
        false => ([UNREACHABLE, HOST_UNREACHABLE], IPV4_BYTES, ECHO_REQUEST),
    };
    let message = icmp_message(v6, packet)?;
    let quoted = message.get(ERROR_BYTES..)?;
    let destination: IpAddr = if v6 {
        <[u8; 16]>::try_from(quoted.get(24..40)?).ok()?.into()
    } else {
        <[u8; 4]>::try_from(quoted.get(16..20)?).ok()?.into()
    };
    // Our requests have neither options nor extension headers.
    let [kind, _, _, _, id0, id1, s0, s1] = *quoted.get(ip_bytes..)?.first_chunk()?;
    let is_ours = message.starts_with(&wanted)
        && destination == from
        && kind == request
        && [id0, id1] == asker.id.to_be_bytes();
    is_ours.then(|| u16::from_be_bytes([s0, s1]))
}

#[cfg(test)]
mod tests {
    use super::super::request;
    use super::*;

    const ASKER: Asker = Asker {
        id: 0x1234,
        token: *b"whoasked",
    };

    /// Builds a refusal as the eBPF programs do: it quotes 8 bytes of the request.
    fn refusal(pod: IpAddr, code: u8) -> Vec<u8> {
        let v6 = pod.is_ipv6();
        let mut quoted = match pod {
            IpAddr::V4(ip) => [&[0x45][..], &[0; 15], &ip.octets()].concat(),
            IpAddr::V6(ip) => [&[0x60][..], &[0; 23], &ip.octets()].concat(),
        };
        quoted.extend(&request(v6, 128, ASKER, 0x0102)[..8]);
        let kind = if v6 { UNREACHABLE_V6 } else { UNREACHABLE };
        let message = [&[kind, code, 0, 0, 0, 0, 0, 0][..], &quoted].concat();
        if v6 {
            message
        } else {
            [&[0x45][..], &[0; 19], &message].concat()
        }
    }

    #[test]
    fn only_refusals_of_our_requests_in_the_pods_name_are_taken() {
        for (pod, code) in [
            ("10.1.1.4", HOST_UNREACHABLE),
            ("fd01::4", ADDRESS_UNREACHABLE),
        ] {
            let pod: IpAddr = pod.parse().unwrap();
            let (v6, packet) = (pod.is_ipv6(), refusal(pod, code));
            assert_eq!(refused(v6, &packet, pod, ASKER), Some(0x0102));
            assert_eq!(answered(v6, &packet, ASKER), None);
            // A router on the way does not know whether the pod exists.
            let router = if v6 { "fd01::1" } else { "10.1.1.1" }.parse().unwrap();
            assert_eq!(refused(v6, &packet, router, ASKER), None);
            assert_eq!(refused(v6, &refusal(pod, code + 1), pod, ASKER), None);
            let other = Asker { id: 1, ..ASKER };
            assert_eq!(refused(v6, &packet, pod, other), None);
            for length in 0..packet.len() {
                assert_eq!(refused(v6, &packet[..length], pod, ASKER), None);
            }
        }
    }
}

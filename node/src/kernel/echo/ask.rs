//! Sends echo requests to many addresses at once and measures the time to each answer.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;

use super::{Asker, EchoSocket};

/// Limit of addresses that are asked at once.
pub const AT_ONCE_MAX: usize = 128;
/// Limit of requests to one address.
pub const REQUESTS_MAX: u32 = 3;
/// Time limit for the answer to one request.
pub const ANSWER_MS_MAX: u64 = 1_000;
/// Size of a request, with its IP header. It exceeds keepalives and handshakes, so that byte counters can tell them
/// apart.
pub const PACKET_BYTES: u16 = 548;
/// No mark: the host's own routes apply.
const NO_MARK: u32 = 0;

/// Asks each address up to [`REQUESTS_MAX`] times. Returns the time to each answer, or `None` without one. Only the
/// first [`AT_ONCE_MAX`] addresses are asked.
pub async fn ask_all(addresses: &[IpAddr]) -> io::Result<Vec<Option<Duration>>> {
    let addresses = addresses.get(..AT_ONCE_MAX).unwrap_or(addresses);
    let asker = Asker::random();
    let v4 = EchoSocket::open(false, NO_MARK)?;
    // A machine without IPv6 has none.
    let v6 = EchoSocket::open(true, NO_MARK).ok();
    let mut asked = vec![Instant::now(); addresses.len()];
    let mut answers = vec![None; addresses.len()];
    for _ in 0..REQUESTS_MAX {
        for (sequence, ((address, asked), answer)) in
            (0..).zip(addresses.iter().zip(&mut asked).zip(&answers))
        {
            let socket = address.is_ipv4().then_some(&v4).or(v6.as_ref());
            if let (Some(socket), None) = (socket, answer) {
                *asked = Instant::now();
                // A failed send counts as a missing answer.
                let _ = socket.send(*address, PACKET_BYTES, asker, sequence);
            }
        }
        let deadline = tokio::time::Instant::now() + Duration::from_millis(ANSWER_MS_MAX);
        while answers.iter().any(Option::is_none) {
            let sequence = tokio::select! {
                sequence = v4.answer(asker) => sequence?,
                Some(sequence) = OptionFuture::from(v6.as_ref().map(|v6| v6.answer(asker))) => sequence?,
                () = tokio::time::sleep_until(deadline) => break,
            };
            let place = usize::from(sequence);
            if let (Some(asked), Some(answer)) = (asked.get(place), answers.get_mut(place)) {
                answer.get_or_insert_with(|| asked.elapsed());
            }
        }
    }
    Ok(answers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    #[test]
    fn who_is_there_answers_and_who_is_not_is_not_waited_for_without_end() {
        in_own_namespace(async {
            // Behind the bridge is nobody.
            for line in [
                "link set lo up",
                "link add empty type bridge",
                "address add 192.0.2.1/24 dev empty",
                "link set empty up",
            ] {
                let mut ip = std::process::Command::new("ip");
                let done = ip.args(line.split(' ')).status().unwrap();
                assert!(done.success(), "{line}");
            }
            let addresses =
                ["127.0.0.1", "192.0.2.9", "127.0.0.9", "::1"].map(|ip| ip.parse().unwrap());
            let begun = Instant::now();
            let answers = ask_all(&addresses).await.unwrap();
            let answered: Vec<bool> = answers.iter().map(Option::is_some).collect();
            assert_eq!(answered, [true, false, true, true]);
            assert!(begun.elapsed() < Duration::from_secs(30));
            assert_eq!(ask_all(&[]).await.unwrap(), []);
        });
    }
}

//! Limits how fast a device may send, with the kernel's token bucket (`tbf`) as its queue.

use rtnetlink::Handle;
use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};

use super::NetlinkError;
use super::list::list;

const KIND: &str = "tbf";
/// Attributes of `linux/pkt_sched.h`.
const PARAMETERS: u16 = 1;
const RATE_64: u16 = 4;
const BURST: u16 = 6;
/// With this link layer the kernel computes times itself and needs no table from us.
const LINK_LAYER_ETHERNET: u8 = 1;

/// Smallest burst, whatever was requested. A packet of the largest MTU fits.
const BURST_BYTES_MIN: u64 = 16 << 10;
/// A second's traffic divided by this is the largest burst. A limit that applies only after minutes would be useless.
const BURST_OF_SECOND: u64 = 4;
/// A second's traffic divided by this is the length of the queue.
const QUEUE_OF_SECOND: u64 = 20;
/// Smallest queue. It holds what one socket sends at a time.
const QUEUE_BYTES_MIN: u64 = 64 << 10;

/// The rate limit of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Average rate.
    pub bytes_per_second: u64,
    /// Requested size of a burst; it is adjusted to sensible limits.
    pub burst_bytes: u64,
}

impl Rate {
    fn burst_bytes(self) -> u32 {
        let most = (self.bytes_per_second / BURST_OF_SECOND).max(BURST_BYTES_MIN);
        u32::try_from(self.burst_bytes.clamp(BURST_BYTES_MIN, most)).unwrap_or(u32::MAX)
    }

    fn options(self) -> Vec<TcOption> {
        let burst = self.burst_bytes();
        let queue = (self.bytes_per_second / QUEUE_OF_SECOND).max(QUEUE_BYTES_MIN);
        let limit = u32::try_from(queue.saturating_add(burst.into())).unwrap_or(u32::MAX);
        let rate = u32::try_from(self.bytes_per_second).unwrap_or(u32::MAX);
        // `struct tc_tbf_qopt`: two `tc_ratespec` (the second stays empty), then limit, buffer and mtu.
        let mut parameters = vec![0, LINK_LAYER_ETHERNET, 0, 0, 0, 0, 0, 0];
        parameters.extend(rate.to_ne_bytes());
        parameters.extend([0; 12]);
        parameters.extend(limit.to_ne_bytes());
        parameters.extend([0; 8]);
        let option = |kind, bytes| TcOption::Other(DefaultNla::new(kind, bytes));
        vec![
            option(PARAMETERS, parameters),
            option(RATE_64, self.bytes_per_second.to_ne_bytes().to_vec()),
            option(BURST, burst.to_ne_bytes().to_vec()),
        ]
    }
}

/// Limits the rate at which a device sends.
///
/// # Errors
/// The device is gone, or the kernel refused it: it may lack the module `sch_tbf`.
pub async fn limit_rate(handle: &Handle, index: u32, rate: Rate) -> Result<(), NetlinkError> {
    let failed = |error| {
        NetlinkError::new(
            format!("limit the rate of interface {index} (the kernel needs sch_tbf)"),
            error,
        )
    };
    let mut message = TcMessage::default();
    message.header.index = i32::try_from(index).unwrap_or_default();
    message.header.parent = TcHandle::ROOT;
    message.attributes = vec![
        TcAttribute::Kind(KIND.to_owned()),
        TcAttribute::Options(rate.options()),
    ];
    handle
        .qdisc()
        .replace(message)
        .execute()
        .await
        .map_err(failed)
}

/// Returns the devices whose packets wait in a queue that limits their rate.
///
/// # Errors
/// The kernel refused the question.
pub async fn limited_devices(handle: &Handle) -> Result<Vec<u32>, NetlinkError> {
    let mut found = Vec::new();
    for message in list("queues", || handle.qdisc().dump().execute()).await? {
        let limits = |a: &TcAttribute| matches!(a, TcAttribute::Kind(kind) if kind == KIND);
        if message.header.parent == TcHandle::ROOT && message.attributes.iter().any(limits) {
            found.extend(u32::try_from(message.header.index));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{ENDS, in_own_namespace};
    use crate::{connect, create_veth, link_by_name};

    #[test]
    fn a_device_gets_a_queue_with_its_rate() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            let index = link_by_name(&handle, "end0").await.unwrap().unwrap().index;
            assert!(limited_devices(&handle).await.unwrap().is_empty());
            for (bytes_per_second, shown) in
                [(125_000, "rate 1Mbit"), (12_500_000_000, "rate 100Gbit")]
            {
                let rate = Rate {
                    bytes_per_second,
                    burst_bytes: 12_500,
                };
                limit_rate(&handle, index, rate).await.unwrap();
                let mut tc = std::process::Command::new("tc");
                let output = tc.args(["qdisc", "show", "dev", "end0"]).output().unwrap();
                let output = String::from_utf8(output.stdout).unwrap();
                assert!(output.contains(shown), "{output}");
            }
            assert_eq!(limited_devices(&handle).await.unwrap(), [index]);
            let rate = Rate {
                bytes_per_second: 1,
                burst_bytes: 1,
            };
            let error = limit_rate(&handle, 9_999, rate).await.unwrap_err();
            assert_eq!(error.errno(), Some(nix::libc::ENODEV), "{error}");
        });
    }

    #[test]
    fn a_burst_is_a_packet_at_least_and_a_part_of_a_second_at_most() {
        for (bytes_per_second, burst_bytes, expected) in [
            (125_000, 12_500, 16 << 10),
            (125_000, 1 << 29, 31_250),
            (12_500_000, 1 << 20, 1 << 20),
        ] {
            let rate = Rate {
                bytes_per_second,
                burst_bytes,
            };
            assert_eq!(rate.burst_bytes(), expected);
        }
    }
}

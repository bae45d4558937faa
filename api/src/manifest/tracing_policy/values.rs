//! Parses the values of conditions. Each error says what a value must be.

use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use super::tracing::{MAX_VALUE_BYTES, Request, TextMatch};
use crate::names::check_dns_subdomain;

pub(super) type Range = RangeInclusive<u128>;

/// IPv4 within IPv6.
const MAPPED: Range = 0xffff_0000_0000..=0xffff_ffff_ffff;

/// Constants of the kernel: their prefix, and their names. They count up as in a C enum, and `NAME=7` sets the count.
#[derive(Clone, Copy, Debug)]
pub struct Symbols(&'static str, &'static str);

/// Address families.
pub const FAMILIES: Symbols = Symbols(
    "AF_",
    "UNSPEC UNIX INET INET6=10 NETLINK=16 PACKET ALG=38 VSOCK=40 XDP=44",
);
/// Types of sockets.
pub const SOCKET_TYPES: Symbols = Symbols("SOCK_", "STREAM=1 DGRAM RAW RDM SEQPACKET");
/// IP protocols.
pub const PROTOCOLS: Symbols = Symbols(
    "IPPROTO_",
    "IP ICMP TCP=6 UDP=17 ICMPV6=58 SCTP=132 RAW=255",
);
/// States of sockets.
pub const STATES: Symbols = Symbols(
    "TCP_",
    "ESTABLISHED=1 SYN_SENT SYN_RECV FIN_WAIT1 FIN_WAIT2 TIME_WAIT CLOSE CLOSE_WAIT LAST_ACK LISTEN CLOSING NEW_SYN_RECV",
);
/// Capabilities.
pub const CAPABILITIES: Symbols = Symbols(
    "CAP_",
    "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE \
     NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN \
     SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE \
     MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE",
);
/// Types of eBPF programs.
pub const PROGRAM_TYPES: Symbols = Symbols(
    "BPF_PROG_TYPE_",
    "UNSPEC SOCKET_FILTER KPROBE SCHED_CLS SCHED_ACT TRACEPOINT XDP PERF_EVENT CGROUP_SKB CGROUP_SOCK LWT_IN LWT_OUT LWT_XMIT \
     SOCK_OPS SK_SKB CGROUP_DEVICE SK_MSG RAW_TRACEPOINT CGROUP_SOCK_ADDR LWT_SEG6LOCAL LIRC_MODE2 SK_REUSEPORT FLOW_DISSECTOR \
     CGROUP_SYSCTL RAW_TRACEPOINT_WRITABLE CGROUP_SOCKOPT TRACING STRUCT_OPS EXT LSM SK_LOOKUP SYSCALL NETFILTER",
);
/// Types of eBPF maps.
pub const MAP_TYPES: Symbols = Symbols(
    "BPF_MAP_TYPE_",
    "UNSPEC HASH ARRAY PROG_ARRAY PERF_EVENT_ARRAY PERCPU_HASH PERCPU_ARRAY STACK_TRACE CGROUP_ARRAY LRU_HASH LRU_PERCPU_HASH \
     LPM_TRIE ARRAY_OF_MAPS HASH_OF_MAPS DEVMAP SOCKMAP CPUMAP XSKMAP SOCKHASH CGROUP_STORAGE REUSEPORT_SOCKARRAY \
     PERCPU_CGROUP_STORAGE QUEUE STACK SK_STORAGE DEVMAP_HASH STRUCT_OPS RINGBUF INODE_STORAGE TASK_STORAGE BLOOM_FILTER \
     USER_RINGBUF CGRP_STORAGE ARENA",
);
/// Types of perf events. Those of kprobes and uprobes get their numbers at boot.
pub const PERF_TYPES: Symbols = Symbols(
    "PERF_TYPE_",
    "HARDWARE SOFTWARE TRACEPOINT HW_CACHE RAW BREAKPOINT",
);
pub(super) const NAMESPACES: Symbols = Symbols(
    "",
    "Uts Ipc Mnt Pid PidForChildren Net Time TimeForChildren Cgroup User",
);

impl Symbols {
    fn all(self) -> impl Iterator<Item = (&'static str, u8)> {
        self.1.split(' ').scan(0u8, |next, entry| {
            let (name, number) = entry.split_once('=').unwrap_or((entry, ""));
            let number = number.parse().unwrap_or(*next);
            *next = number.wrapping_add(1);
            Some((name, number))
        })
    }

    /// Returns the name of a number, or else its digits.
    #[must_use]
    pub fn name(self, number: u32) -> String {
        let found = self.all().find(|(_, known)| u32::from(*known) == number);
        found.map_or_else(
            || number.to_string(),
            |(name, _)| format!("{}{name}", self.0),
        )
    }

    pub(super) fn number(self, text: &str) -> Result<u8, String> {
        let short = text.strip_prefix(self.0).unwrap_or(text);
        let found = self
            .all()
            .find(|(name, _)| name.eq_ignore_ascii_case(short));
        found.map(|(_, number)| number).ok_or_else(|| {
            let names = self.all().map(|(name, _)| format!("{}{name}", self.0));
            format!("must be one of {}", Vec::from_iter(names).join(", "))
        })
    }

    pub(super) fn range(self, text: &str) -> Result<Vec<Range>, String> {
        let number = text
            .parse::<u16>()
            .or_else(|_| self.number(text).map(u16::from))?;
        Ok(std::iter::once(number.into()..=number.into()).collect())
    }
}

/// An integer type of the kernel.
#[derive(Clone, Copy)]
pub(super) struct Integers {
    pub bytes: u8,
    pub is_signed: bool,
}

impl Integers {
    pub const fn unsigned(bytes: u8) -> Self {
        Self {
            bytes,
            is_signed: false,
        }
    }

    const fn count(self) -> i128 {
        1 << (8 * self.bytes)
    }

    const fn bounds(self) -> (i128, i128) {
        let least = if self.is_signed { -self.count() / 2 } else { 0 };
        (least, least + self.count() - 1)
    }

    /// As in C, `0x` begins a hexadecimal number and `0` an octal one.
    pub fn parse(self, text: &str) -> Result<i128, String> {
        let number = match text.strip_prefix("0x") {
            Some(digits) => i128::from_str_radix(digits, 16),
            None if text.starts_with('0') => i128::from_str_radix(text, 8),
            None => text.parse(),
        };
        let (least, most) = self.bounds();
        let number = number.ok().filter(|number| (least..=most).contains(number));
        number.ok_or_else(|| format!("must be a number from {least} to {most}"))
    }

    pub fn bits(self, text: &str) -> Result<u64, String> {
        let bits = Self::unsigned(self.bytes).parse(text)?;
        u64::try_from(bits).map_err(|error| error.to_string())
    }

    /// Parses a number, or `FIRST:LAST`.
    pub fn range(self, text: &str) -> Result<Vec<Range>, String> {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        let (first, last) = (self.parse(first)?, self.parse(last)?);
        Ok(self.between(first.min(last), first.max(last)))
    }

    /// In two's complement, the negative numbers come after the others.
    pub fn between(self, first: i128, last: i128) -> Vec<Range> {
        let (least, most) = self.bounds();
        let halves = [
            (first.max(0), last.min(most)),
            (first.max(least), last.min(-1)),
        ];
        let unsigned = |number: i128| number.rem_euclid(self.count()).cast_unsigned();
        let halves = halves.into_iter().filter(|(first, last)| first <= last);
        halves
            .map(|(first, last)| unsigned(first)..=unsigned(last))
            .collect()
    }
}

/// Older policies spell out the NUL that ends a string. It matters only in a prefix, which then matches the whole string.
pub(super) fn text(value: &str, test: TextMatch) -> Result<String, String> {
    let plain = value.trim_suffix('\0');
    let fits = (1..=MAX_VALUE_BYTES).contains(&plain.len()) && !plain.contains('\0');
    let kept = if test == TextMatch::Prefix {
        value
    } else {
        plain
    };
    fits.then(|| kept.to_owned()).ok_or_else(|| {
        format!("must be a text of 1 to {MAX_VALUE_BYTES} bytes, with NUL only at its end")
    })
}

/// Parses a number, or names with commas between them.
pub(super) fn capabilities(text: &str) -> Result<u64, String> {
    Integers::unsigned(8).bits(text).or_else(|_| {
        let mut names = text.split(',');
        names.try_fold(0, |all, name| {
            Ok(all | 1 << CAPABILITIES.number(name.trim())?)
        })
    })
}

pub(super) fn addresses(text: &str) -> Result<Vec<Range>, String> {
    let (address, prefix) = match text.parse() {
        Ok(IpNetwork::V4(network)) => (network.ip().to_ipv6_mapped(), network.prefix() + 96),
        Ok(IpNetwork::V6(network)) => (network.ip(), network.prefix()),
        Err(_) => return Err("must be an IP address or a CIDR".to_owned()),
    };
    let hosts = u128::MAX.checked_shr(prefix.into()).unwrap_or(0);
    let (first, last) = (address.to_bits() & !hosts, address.to_bits() | hosts);
    // `::/0` does not include IPv4.
    if first < *MAPPED.start() && last >= *MAPPED.end() {
        return Ok(vec![first..=MAPPED.start() - 1, MAPPED.end() + 1..=last]);
    }
    Ok(std::iter::once(first..=last).collect())
}

pub(super) fn is_host(text: &str) -> bool {
    check_dns_subdomain(&text.trim_suffix('.').to_ascii_lowercase()).is_ok()
}

pub(super) fn url(text: &str) -> Option<Request> {
    let rest = text.strip_prefix("http://")?;
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
    let request = Request::Get {
        host: host.to_owned(),
        port: port.parse().ok()?,
        path: format!("/{path}"),
    };
    (is_host(host) && path.bytes().all(|byte| byte.is_ascii_graphic())).then_some(request)
}

pub(super) fn seconds(text: &str) -> Option<u32> {
    if text.is_empty() {
        return Some(0);
    }
    let mut units = [("h", 3_600), ("m", 60), ("s", 1), ("", 1)].into_iter();
    let (digits, unit) =
        units.find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)))?;
    digits.parse::<u32>().ok()?.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn signed_ranges_hold_the_bytes_of_their_numbers(first in -200..200i128, last in -200..200i128, number: i8) {
            let ranges = Integers { bytes: 1, is_signed: true }.between(first, last);
            let is_in = ranges.iter().any(|range| range.contains(&u128::from(number.cast_unsigned())));
            prop_assert_eq!(is_in, (first..=last).contains(&i128::from(number)));
        }
    }

    #[test]
    fn each_family_has_its_own_default_route() {
        assert_eq!(addresses("0.0.0.0/0").unwrap(), [MAPPED]);
        let of_v6 = addresses("::/0").unwrap();
        let has = |address| of_v6.iter().any(|range| range.contains(&address));
        assert!(has(1) && has(u128::MAX) && !has(*MAPPED.end()));
    }
}

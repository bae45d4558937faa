//! Rules. Each method's comment shows the same in the syntax of `nft`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use crate::expression::{
    self as op, Cmp, Ct, Expression, Header, Meta, Nat, NatPorts, REG_1, REG_2, REG_3, REG32_0,
    Verdict,
};
use crate::set::{Set, Type, full_name};
use crate::{Ip, octets};

/// Bits of a connection's state and status.
pub mod ct {
    /// State: the packet fits no connection.
    pub const INVALID: u32 = 0x1;
    /// State: both sides have sent packets.
    pub const ESTABLISHED: u32 = 0x2;
    /// State: the packet belongs to another connection, as an ICMP error does.
    pub const RELATED: u32 = 0x4;
    /// State: only one side has sent packets.
    pub const NEW: u32 = 0x8;
    /// State: a rule has exempted the packet from conntrack.
    pub const UNTRACKED: u32 = 0x40;
    /// Status: a helper has expected the connection.
    pub const EXPECTED: u32 = 0x1;
    /// Status: the connection is in the conntrack table.
    pub const CONFIRMED: u32 = 0x8;
    /// Status: SNAT applies to the connection.
    pub const SNAT: u32 = 0x10;
    /// Status: DNAT applies to the connection.
    pub const DNAT: u32 = 0x20;
}

/// TCP flags.
pub mod tcp {
    /// Opens a connection.
    pub const SYN: u8 = 0x02;
    /// Acknowledges data or a SYN.
    pub const ACK: u8 = 0x10;
}

const IFNAMSIZ: usize = 16;

/// One of a packet's two addresses or ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// `saddr`, `sport`.
    Source,
    /// `daddr`, `dport`.
    Destination,
}

/// The direction of a packet in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the side that opened it.
    Original = 0,
    /// From the other side.
    Reply = 1,
}

/// A transport protocol with ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// SCTP.
    Sctp = 132,
}

/// Matches and statements, which the kernel evaluates in the order of the calls.
///
/// A match on an empty list, or matches for both IP versions, make a rule that no packet can match. Chains leave it out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule {
    pub(crate) expressions: Vec<Expression>,
    /// The IP version that the rule has matched so far.
    ip: Option<Ip>,
    is_void: bool,
}

/// Matches.
impl Rule {
    /// Matches every packet.
    pub fn new() -> Self {
        Self::default()
    }

    /// `iifname NAME`. A final `*` matches any rest.
    pub fn iif(self, name: &str) -> Self {
        self.device(op::meta(Meta::Iifname, REG_1), Cmp::Equal, name)
    }

    /// `iifname != NAME`
    pub fn not_iif(self, name: &str) -> Self {
        self.device(op::meta(Meta::Iifname, REG_1), Cmp::NotEqual, name)
    }

    /// `iifname { NAMES }`, without wildcards.
    pub fn iif_in(self, names: &[String]) -> Self {
        let names = names.iter().map(|name| ifname(name));
        self.then(op::meta(Meta::Iifname, REG_1))
            .one_of(Type::IFNAME, names)
    }

    /// `meta iifkind KIND`, as `ip link add type KIND` names it.
    pub fn iif_kind(self, kind: &str) -> Self {
        self.device(op::meta(Meta::Iifkind, REG_1), Cmp::Equal, kind)
    }

    /// `oifname NAME`
    pub fn oif(self, name: &str) -> Self {
        self.device(op::meta(Meta::Oifname, REG_1), Cmp::Equal, name)
    }

    /// `oifname != NAME`
    pub fn not_oif(self, name: &str) -> Self {
        self.device(op::meta(Meta::Oifname, REG_1), Cmp::NotEqual, name)
    }

    /// `meta nfproto IP`. Matches on addresses and ICMP include it.
    pub fn ip(mut self, ip: Ip) -> Self {
        match self.ip.replace(ip) {
            None => self.equals(op::meta(Meta::Nfproto, REG_1), &[ip.nfproto()]),
            Some(before) if before == ip => self,
            Some(_) => self.void(),
        }
    }

    /// `ip saddr NETWORK`
    pub fn address(self, end: End, network: impl Into<IpNetwork>) -> Self {
        let network = network.into();
        self.address_in(end, Ip::of(network.ip()), [network])
    }

    /// `ip saddr { NETWORKS }`, with those of that IP version.
    pub fn address_in(
        self,
        end: End,
        ip: Ip,
        networks: impl IntoIterator<Item = impl Into<IpNetwork>>,
    ) -> Self {
        self.networks(end, ip, Cmp::Equal, networks)
    }

    /// `ip saddr != { NETWORKS }`, with those of that IP version.
    pub fn address_not_in(
        self,
        end: End,
        ip: Ip,
        networks: impl IntoIterator<Item = impl Into<IpNetwork>>,
    ) -> Self {
        self.networks(end, ip, Cmp::NotEqual, networks)
    }

    /// `ip saddr @SET_ip`
    pub fn in_set(self, end: End, ip: Ip, set: &str) -> Self {
        let lookup = op::lookup(Cmp::Equal, &full_name(set, ip));
        self.ip(ip).then(address(end, ip, REG_1)).then(lookup)
    }

    /// `ip saddr != @SET_ip`
    pub fn not_in_set(self, end: End, ip: Ip, set: &str) -> Self {
        let lookup = op::lookup(Cmp::NotEqual, &full_name(set, ip));
        self.ip(ip).then(address(end, ip, REG_1)).then(lookup)
    }

    /// `meta l4proto { PROTOCOLS } ip saddr . meta l4proto . ip daddr . th dport @SET_ip`, for [`Set::flows`].
    pub fn in_flows(self, protocols: &[Protocol], ip: Ip, set: &str) -> Self {
        let words = u32::from(ip.address_bytes()) / 4;
        self.protocols(protocols)
            .ip(ip)
            .then(address(End::Source, ip, REG32_0))
            .then(op::meta(Meta::L4proto, REG32_0 + words))
            .then(address(End::Destination, ip, REG32_0 + words + 1))
            .then(port(End::Destination, REG32_0 + 2 * words + 1))
            .then(op::lookup(Cmp::Equal, &full_name(set, ip)))
    }

    /// `meta l4proto { PROTOCOLS } th dport { PORTS }`
    pub fn ports(self, protocols: &[Protocol], end: End, ports: &[u16]) -> Self {
        let ports = ports.iter().map(|port| port.to_be_bytes().into());
        self.protocols(protocols)
            .then(port(end, REG_1))
            .one_of(Type::PORT, ports)
    }

    /// `meta l4proto { NUMBERS }`
    pub fn ip_protocols(self, numbers: impl IntoIterator<Item = u8>) -> Self {
        let numbers = numbers.into_iter().map(|number| vec![number]);
        self.then(op::meta(Meta::L4proto, REG_1))
            .one_of(Type::PROTOCOL, numbers)
    }

    /// `meta l4proto { PROTOCOLS } th dport FIRST-LAST`
    pub fn port_range(self, protocols: &[Protocol], end: End, ports: RangeInclusive<u16>) -> Self {
        let (first, last) = ports.into_inner();
        if first == last {
            return self.ports(protocols, end, &[first]);
        }
        self.protocols(protocols)
            .then(port(end, REG_1))
            .between(first, last)
    }

    /// `meta l4proto { PROTOCOLS } ct original proto-dst FIRST-LAST`: the port before DNAT.
    pub fn original_port_range(self, protocols: &[Protocol], ports: RangeInclusive<u16>) -> Self {
        let port = op::directed(op::ct(Ct::DestinationPort), Direction::Original);
        self.protocols(protocols)
            .then(port)
            .between(*ports.start(), *ports.end())
    }

    /// `tcp flags & MASK == FLAGS`
    pub fn tcp_flags(self, mask: u8, flags: u8) -> Self {
        self.masked_tcp_flags(mask)
            .then(op::cmp(Cmp::Equal, &[flags]))
    }

    /// `tcp flags & MASK != FLAGS`
    pub fn not_tcp_flags(self, mask: u8, flags: u8) -> Self {
        self.masked_tcp_flags(mask)
            .then(op::cmp(Cmp::NotEqual, &[flags]))
    }

    /// `icmp type { TYPES }` or `icmpv6 type { TYPES }`
    pub fn icmp(self, ip: Ip, types: &[u8]) -> Self {
        let protocol = match ip {
            Ip::V4 => 1,
            Ip::V6 => 58,
        };
        self.ip(ip)
            .equals(op::meta(Meta::L4proto, REG_1), &[protocol])
            .then(op::payload(Header::Transport, 0, 1, REG_1))
            .one_of(Type::icmp_type(ip), types.iter().map(|kind| vec![*kind]))
    }

    /// `arp operation request arp daddr ip { ADDRESSES }`, in a table for ARP. IPv6 addresses are left out.
    pub fn arp_request_for(self, addresses: &[IpAddr]) -> Self {
        let addresses = addresses.iter().copied().filter(IpAddr::is_ipv4);
        self.equals(op::payload(Header::Network, 6, 2, REG_1), &[0, 1])
            .then(op::payload(Header::Network, 24, 4, REG_1))
            .one_of(Type::address(Ip::V4), addresses.map(octets))
    }

    /// `@th,OFFSET,LENGTH VALUE`, but the offset counts bytes. It belongs after a match on the protocol.
    pub fn transport_bytes<const N: usize>(self, offset: u8, value: [u8; N]) -> Self {
        let bytes = u8::try_from(N).unwrap_or(u8::MAX);
        self.equals(op::payload(Header::Transport, offset, bytes, REG_1), &value)
    }

    /// `meta mark & MASK == { MARKS }`
    pub fn mark(self, mask: u32, marks: &[u32]) -> Self {
        let marks = marks.iter().map(|mark| mark.to_ne_bytes().into());
        self.then(op::meta(Meta::Mark, REG_1))
            .masked(&mask.to_ne_bytes())
            .one_of(Type::MARK, marks)
    }

    /// `ct mark & MASK == MARK`
    pub fn ct_mark(self, mask: u32, mark: u32) -> Self {
        self.then(op::ct(Ct::Mark))
            .masked(&mask.to_ne_bytes())
            .then(op::cmp(Cmp::Equal, &mark.to_ne_bytes()))
    }

    /// `ct state STATES`: any of these bits of [`ct`].
    pub fn ct_state(self, states: u32) -> Self {
        self.any_bit(Ct::State, states)
    }

    /// `ct status STATUS`: any of these bits of [`ct`].
    pub fn ct_status(self, status: u32) -> Self {
        self.any_bit(Ct::Status, status)
    }

    /// `ct status & STATUS == 0`. No packet without a conntrack entry matches.
    pub fn not_ct_status(self, status: u32) -> Self {
        self.then(op::ct(Ct::Status))
            .masked(&status.to_ne_bytes())
            .then(op::cmp(Cmp::Equal, &[0; 4]))
    }

    /// `ct direction DIRECTION`
    pub fn ct_direction(self, direction: Direction) -> Self {
        self.equals(op::ct(Ct::Direction), &[direction as u8])
    }

    /// `ct original ip daddr NETWORK`: the destination before DNAT.
    pub fn original_destination(self, network: impl Into<IpNetwork>) -> Self {
        self.ct_destination(Direction::Original, network)
    }

    /// `ct DIRECTION ip daddr NETWORK`: the destination with which packets of that direction arrive.
    pub fn ct_destination(self, direction: Direction, network: impl Into<IpNetwork>) -> Self {
        let network = network.into();
        let (ip, key) = match network {
            IpNetwork::V4(_) => (Ip::V4, Ct::DestinationV4),
            IpNetwork::V6(_) => (Ip::V6, Ct::DestinationV6),
        };
        // The expression checks the IP version itself.
        if self.ip.is_some_and(|before| before != ip) {
            return self.void();
        }
        self.then(op::directed(op::ct(key), direction))
            .prefix(Cmp::Equal, network)
    }

    /// `socket transparent 0`: an ordinary local socket would get the packet.
    pub fn has_socket(self) -> Self {
        self.equals(op::socket_transparent(), &[0])
    }
}

/// Statements.
impl Rule {
    /// `accept`
    pub fn accept(self) -> Self {
        self.then(op::verdict(Verdict::Accept, None))
    }

    /// `drop`
    pub fn drop(self) -> Self {
        self.then(op::verdict(Verdict::Drop, None))
    }

    /// `return`
    pub fn ret(self) -> Self {
        self.then(op::verdict(Verdict::Return, None))
    }

    /// `jump CHAIN`
    pub fn jump(self, chain: &str) -> Self {
        self.then(op::verdict(Verdict::Jump, Some(chain)))
    }

    /// `goto CHAIN`
    pub fn goto(self, chain: &str) -> Self {
        self.then(op::verdict(Verdict::Goto, Some(chain)))
    }

    /// `counter`
    pub fn counter(self) -> Self {
        self.then(op::counter())
    }

    /// `notrack`
    pub fn notrack(self) -> Self {
        self.then(op::notrack())
    }

    /// `meta mark set meta mark & ~MASK | MARK`
    pub fn set_mark(self, mask: u32, mark: u32) -> Self {
        self.then(op::meta(Meta::Mark, REG_1))
            .then(replace_bits(mask, mark))
            .then(op::meta_set(Meta::Mark))
    }

    /// `ct mark set ct mark & ~MASK | MARK`
    pub fn set_ct_mark(self, mask: u32, mark: u32) -> Self {
        self.then(op::ct(Ct::Mark))
            .then(replace_bits(mask, mark))
            .then(op::ct_set(Ct::Mark))
    }

    /// `ct original zone set ZONE`
    pub fn set_original_zone(self, zone: u16) -> Self {
        self.then(op::immediate(REG_1, &zone.to_ne_bytes()))
            .then(op::directed(op::ct_set(Ct::Zone), Direction::Original))
    }

    /// `tcp option maxseg size set BYTES`. The kernel only ever lowers the MSS.
    pub fn clamp_mss(self, bytes: u16) -> Self {
        const TCPOPT_MSS: u8 = 2;
        self.then(op::immediate(REG_1, &bytes.to_be_bytes()))
            .then(op::exthdr_set(TCPOPT_MSS, 2, 2))
    }

    /// `meta l4proto tcp tproxy to :PORT`
    pub fn tproxy(self, port: u16) -> Self {
        self.protocols(&[Protocol::Tcp])
            .then(op::immediate(REG_1, &port.to_be_bytes()))
            .then(op::tproxy())
    }

    /// `queue flags bypass to NUMBER`
    pub fn queue(self, number: u16) -> Self {
        self.then(op::queue(number))
    }

    /// The same for kernels that have `xt_NFQUEUE` and no `nft_queue`.
    pub fn xt_queue(self, number: u16) -> Self {
        self.then(op::xt_queue(number))
    }

    /// `reject with tcp reset`
    pub fn reset(self) -> Self {
        self.protocols(&[Protocol::Tcp]).then(op::reject())
    }

    /// `limit rate RATE/second burst RATE packets log prefix PREFIX group GROUP`
    pub fn log(self, per_second: u32, prefix: &str, group: u16) -> Self {
        self.then(op::limit(per_second))
            .then(op::log(group, prefix))
    }

    /// `ether saddr set ADDRESS`
    pub fn set_ether_source(self, address: [u8; 6]) -> Self {
        const ARPHRD_ETHER: u16 = 1;
        self.equals(op::meta(Meta::Iftype, REG_1), &ARPHRD_ETHER.to_ne_bytes())
            .then(op::immediate(REG_1, &address))
            .then(op::payload_set(Header::Link, 6, 6))
    }

    /// `ip saddr set ADDRESS`, without conntrack. Only IPv4 packets match.
    pub fn set_address(self, end: End, to: Ipv4Addr) -> Self {
        let offset = match end {
            End::Source => 12,
            End::Destination => 16,
        };
        self.ip(Ip::V4)
            .then(op::immediate(REG_1, &to.octets()))
            .then(op::ipv4_address_set(offset))
    }

    /// `masquerade to :PORTS fully-random`. `None`: any port.
    pub fn masquerade(self, ports: Option<&RangeInclusive<u16>>) -> Self {
        let (rule, ports) = self.random_ports(ports);
        rule.then(op::masq(ports))
    }

    /// `snat ip to ADDRESS`, which keeps the port if it can. Only packets of the address's IP version match.
    pub fn snat(self, to: IpAddr) -> Self {
        let ports = NatPorts {
            registers: None,
            is_random: false,
        };
        self.ip(Ip::of(to)).source_nat(to, ports)
    }

    /// `snat ip to ADDRESS:PORTS fully-random`. `None`: any port. Only packets of the address's IP version match.
    pub fn snat_random(self, to: IpAddr, ports: Option<&RangeInclusive<u16>>) -> Self {
        let (rule, ports) = self.ip(Ip::of(to)).random_ports(ports);
        rule.source_nat(to, ports)
    }

    /// `dnat ip to ADDRESS:PORT`. Only packets of the address's IP version match.
    pub fn dnat(self, to: SocketAddr) -> Self {
        let ip = Ip::of(to.ip());
        self.ip(ip)
            .then(op::immediate(REG_1, &octets(to.ip())))
            .destination_nat(ip, to.port())
    }

    /// `dnat ip to numgen random mod COUNT map { ADDRESSES } : PORT`, with those of that IP version.
    pub fn dnat_random(self, ip: Ip, addresses: &[IpAddr], port: u16) -> Self {
        let addresses = addresses.iter().copied().filter(|of| Ip::of(*of) == ip);
        let addresses: Vec<_> = addresses.collect();
        let Ok(count @ 1..) = u32::try_from(addresses.len()) else {
            return self.void();
        };
        let map = Set::anonymous_map(ip, &addresses);
        self.ip(ip)
            .then(op::numgen(count))
            .then(op::lookup_anonymous(Cmp::Equal, map))
            .destination_nat(ip, port)
    }
}

impl Rule {
    pub(crate) const fn can_match(&self) -> bool {
        !self.is_void
    }

    const fn void(mut self) -> Self {
        self.is_void = true;
        self
    }

    fn then(mut self, expression: Expression) -> Self {
        self.expressions.push(expression);
        self
    }

    fn equals(self, load: Expression, value: &[u8]) -> Self {
        self.then(load).then(op::cmp(Cmp::Equal, value))
    }

    fn between(self, first: u16, last: u16) -> Self {
        self.then(op::cmp(Cmp::AtLeast, &first.to_be_bytes()))
            .then(op::cmp(Cmp::AtMost, &last.to_be_bytes()))
    }

    fn masked(self, mask: &[u8]) -> Self {
        match mask.iter().all(|byte| *byte == u8::MAX) {
            true => self,
            false => self.then(op::bitwise(mask, &vec![0; mask.len()])),
        }
    }

    fn one_of(self, kind: Type, values: impl Iterator<Item = Vec<u8>>) -> Self {
        let values: BTreeSet<_> = values.collect();
        match values.first() {
            None => self.void(),
            Some(value) if values.len() == 1 => self.then(op::cmp(Cmp::Equal, value)),
            Some(_) => {
                let set = Set::anonymous(kind, &values);
                self.then(op::lookup_anonymous(Cmp::Equal, set))
            }
        }
    }

    fn device(self, load: Expression, cmp: Cmp, name: &str) -> Self {
        let start = name.strip_suffix('*');
        let value = start.map_or_else(|| ifname(name), |start| start.as_bytes().into());
        self.then(load).then(op::cmp(cmp, &value))
    }

    fn prefix(self, cmp: Cmp, network: IpNetwork) -> Self {
        self.masked(&octets(network.mask()))
            .then(op::cmp(cmp, &octets(network.network())))
    }

    fn networks(
        self,
        end: End,
        ip: Ip,
        cmp: Cmp,
        networks: impl IntoIterator<Item = impl Into<IpNetwork>>,
    ) -> Self {
        let networks = networks.into_iter().map(Into::into);
        let networks: Vec<IpNetwork> = networks.filter(|of| Ip::of(of.ip()) == ip).collect();
        if networks.is_empty() {
            return match cmp {
                Cmp::NotEqual => self.ip(ip),
                _ => self.void(),
            };
        }
        let rule = self.ip(ip).then(address(end, ip, REG_1));
        if let [network] = networks[..] {
            return rule.prefix(cmp, network);
        }
        let is_host = |network: &IpNetwork| network.prefix() == 8 * ip.address_bytes();
        let set = if networks.iter().all(is_host) {
            let addresses = networks.iter().map(|host| octets(host.ip()));
            Set::anonymous(Type::address(ip), &addresses.collect())
        } else {
            Set::anonymous_networks(ip, networks)
        };
        rule.then(op::lookup_anonymous(cmp, set))
    }

    fn protocols(self, protocols: &[Protocol]) -> Self {
        self.ip_protocols(protocols.iter().map(|protocol| *protocol as u8))
    }

    fn masked_tcp_flags(self, mask: u8) -> Self {
        self.protocols(&[Protocol::Tcp])
            .then(op::payload(Header::Transport, 13, 1, REG_1))
            .masked(&[mask])
    }

    fn any_bit(self, key: Ct, bits: u32) -> Self {
        self.then(op::ct(key))
            .masked(&bits.to_ne_bytes())
            .then(op::cmp(Cmp::NotEqual, &[0; 4]))
    }

    fn random_ports(mut self, ports: Option<&RangeInclusive<u16>>) -> (Self, NatPorts) {
        if let Some(ports) = ports {
            self = self
                .then(op::immediate(REG_2, &ports.start().to_be_bytes()))
                .then(op::immediate(REG_3, &ports.end().to_be_bytes()));
        }
        let ports = NatPorts {
            registers: ports.map(|_| (REG_2, REG_3)),
            is_random: true,
        };
        (self, ports)
    }

    fn destination_nat(self, ip: Ip, port: u16) -> Self {
        let ports = NatPorts {
            registers: Some((REG_2, REG_2)),
            is_random: false,
        };
        self.then(op::immediate(REG_2, &port.to_be_bytes()))
            .then(op::nat(Nat::Destination, ip, ports))
    }

    fn source_nat(self, to: IpAddr, ports: NatPorts) -> Self {
        self.then(op::immediate(REG_1, &octets(to)))
            .then(op::nat(Nat::Source, Ip::of(to), ports))
    }
}

/// A name that is too long loses its terminator, so it matches no device.
fn ifname(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(IFNAMSIZ, 0);
    bytes
}

pub(crate) fn address(end: End, ip: Ip, register: u32) -> Expression {
    let offset = match (ip, end) {
        (Ip::V4, End::Source) => 12,
        (Ip::V4, End::Destination) => 16,
        (Ip::V6, End::Source) => 8,
        (Ip::V6, End::Destination) => 24,
    };
    op::payload(Header::Network, offset, ip.address_bytes(), register)
}

pub(crate) fn port(end: End, register: u32) -> Expression {
    let offset = match end {
        End::Source => 0,
        End::Destination => 2,
    };
    op::payload(Header::Transport, offset, 2, register)
}

fn replace_bits(mask: u32, bits: u32) -> Expression {
    op::bitwise(&(!(mask | bits)).to_ne_bytes(), &bits.to_ne_bytes())
}

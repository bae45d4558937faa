//! Protocols, ports and flags of flows.

use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{IcmPv4, IcmPv6, Layer4, Sctp, Tcp, TcpFlags, Udp};
use clustermesh_ebpf_abi::FlowRecord;

/// A flag of TCP, by its bit in the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TcpFlag {
    /// The sender has nothing more to say.
    Fin = 0x01,
    /// The connection begins.
    Syn = 0x02,
    /// The connection is cut off.
    Rst = 0x04,
    /// The receiver should not wait for more.
    Psh = 0x08,
    /// Something is acknowledged.
    Ack = 0x10,
    /// There is urgent data.
    Urg = 0x20,
    /// Congestion was seen, or is understood.
    Ece = 0x40,
    /// The sender has slowed down.
    Cwr = 0x80,
}

impl TcpFlag {
    /// In the order in which Hubble names them.
    const ALL: [(Self, &'static str); 8] = [
        (Self::Syn, "SYN"),
        (Self::Ack, "ACK"),
        (Self::Fin, "FIN"),
        (Self::Rst, "RST"),
        (Self::Psh, "PSH"),
        (Self::Urg, "URG"),
        (Self::Ece, "ECE"),
        (Self::Cwr, "CWR"),
    ];

    /// True if the packet of `record` has it.
    #[must_use]
    pub fn is_in(self, record: &FlowRecord) -> bool {
        record.protocol == 6 && record.flags_or_type & self as u8 != 0
    }
}

/// As Hubble names it; `None` for those without a name there.
#[must_use]
pub const fn protocol_name(number: u8) -> Option<&'static str> {
    match number {
        1 => Some("ICMPv4"),
        6 => Some("TCP"),
        17 => Some("UDP"),
        58 => Some("ICMPv6"),
        132 => Some("SCTP"),
        _ => None,
    }
}

pub(super) fn layer4(record: &FlowRecord) -> Option<Layer4> {
    let source_port = u16::from_be_bytes(record.source_port_be).into();
    let destination_port = u16::from_be_bytes(record.destination_port_be).into();
    let r#type = record.flags_or_type.into();
    let has = |flag: TcpFlag| flag.is_in(record);
    let protocol = match record.protocol {
        1 => Protocol::IcmPv4(IcmPv4 { r#type }),
        6 => Protocol::Tcp(Tcp {
            source_port,
            destination_port,
            // Packets whose header was not parsed have none.
            flags: (record.flags_or_type != 0).then(|| TcpFlags {
                fin: has(TcpFlag::Fin),
                syn: has(TcpFlag::Syn),
                rst: has(TcpFlag::Rst),
                psh: has(TcpFlag::Psh),
                ack: has(TcpFlag::Ack),
                urg: has(TcpFlag::Urg),
                ece: has(TcpFlag::Ece),
                cwr: has(TcpFlag::Cwr),
                ns: false,
            }),
        }),
        17 => Protocol::Udp(Udp {
            source_port,
            destination_port,
        }),
        58 => Protocol::IcmPv6(IcmPv6 { r#type }),
        132 => Protocol::Sctp(Sctp {
            source_port,
            destination_port,
        }),
        _ => return None,
    };
    Some(Layer4 {
        protocol: Some(protocol),
    })
}

/// Returns the text that `hubble observe` shows in brackets for a packet.
pub(super) fn summary(record: &FlowRecord) -> String {
    let Some(name) = protocol_name(record.protocol) else {
        return format!("IP protocol {}", record.protocol);
    };
    match (record.protocol, record.flags_or_type) {
        (6, 0) => name.to_owned(),
        (6, _) => {
            let flags = TcpFlag::ALL.iter().filter(|(flag, _)| flag.is_in(record));
            let names: Vec<&str> = flags.map(|(_, name)| *name).collect();
            format!("TCP Flags: {}", names.join(", "))
        }
        (1, 8) | (58, 128) => format!("{name} EchoRequest"),
        (1, 0) | (58, 129) => format!("{name} EchoReply"),
        (1 | 58, kind) => format!("{name} type {kind}"),
        _ => name.to_owned(),
    }
}

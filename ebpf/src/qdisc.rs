//! Queueing disciplines and filters of an interface, as the kernel lists them.

use std::io;

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_DUMP, NLM_F_ECHO, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcFilterBpfOption, TcHandle, TcMessage, TcOption};
use netlink_sys::{Socket, SocketAddr};

/// A filter on clsact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    /// Its number among those of its priority.
    pub(crate) handle: u32,
    /// Name of its program; its kind, if it has none.
    pub(crate) name: String,
}

/// Whether the interface has a plain `ingress` discipline. It takes the place of clsact, and its filters for the way
/// out would run on the way in.
///
/// # Errors
/// The kernel's error.
pub(crate) fn is_plain_ingress(ifindex: u32) -> io::Result<bool> {
    let question = question(ifindex, TcHandle::INGRESS)?;
    let mut is_plain = false;
    // Without ECHO, kernels before 6.8 send the answer to listeners only. Without ACK, we would wait for a kernel that
    // does not answer.
    let asked = ask(
        RouteNetlinkMessage::GetQdisc(question),
        NLM_F_ECHO | NLM_F_ACK,
        |message| {
            if let RouteNetlinkMessage::NewQdisc(found) = message {
                let plain = TcAttribute::Kind("ingress".to_owned());
                is_plain |= found.attributes.contains(&plain);
            }
        },
    );
    match asked {
        // There is neither of them.
        Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
        _ => Ok(is_plain),
    }
}

/// Filters on clsact in the order in which they run; none where there is no clsact.
///
/// # Errors
/// The kernel's error.
pub(crate) fn filters(ifindex: u32, is_egress: bool) -> io::Result<Vec<Filter>> {
    let minor = if is_egress {
        TcHandle::MIN_EGRESS
    } else {
        TcHandle::MIN_INGRESS
    };
    let place = TcHandle::new(TcHandle::CLSACT.major, minor);
    let question = question(ifindex, place)?;
    let mut filters = Vec::new();
    ask(
        RouteNetlinkMessage::GetFilter(question),
        NLM_F_DUMP,
        |message| {
            if let RouteNetlinkMessage::NewFilter(found) = message {
                filters.extend(filter(&found));
            }
        },
    )?;
    Ok(filters)
}

/// `None` for what only stands for all filters of a priority.
fn filter(message: &TcMessage) -> Option<Filter> {
    let mut kind = None;
    let mut program = None;
    let mut has_options = false;
    for attribute in &message.attributes {
        match attribute {
            TcAttribute::Kind(name) => kind = Some(name.clone()),
            TcAttribute::Options(options) => {
                has_options = true;
                program = options.iter().find_map(|option| match option {
                    TcOption::Bpf(TcFilterBpfOption::ProgName(name)) => Some(name.clone()),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let handle = u32::from(message.header.handle);
    (has_options || handle != 0).then_some(Filter {
        handle,
        name: program.or(kind).unwrap_or_default(),
    })
}

fn question(ifindex: u32, parent: TcHandle) -> io::Result<TcMessage> {
    let mut question = TcMessage::default();
    question.header.index = i32::try_from(ifindex).map_err(io::Error::other)?;
    question.header.parent = parent;
    Ok(question)
}

/// Sends a question and hands on what comes back until the end.
fn ask(
    question: RouteNetlinkMessage,
    flags: u16,
    mut take: impl FnMut(RouteNetlinkMessage),
) -> io::Result<()> {
    let mut message = NetlinkMessage::new(NetlinkHeader::default(), question.into());
    message.header.flags = NLM_F_REQUEST | flags;
    let mut bytes = Vec::new();
    message.emit(&mut bytes).map_err(io::Error::other)?;
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&bytes, 0)?;
    loop {
        let (answer, _) = socket.recv_from_full()?;
        let mut rest = answer.as_slice();
        while !rest.is_empty() {
            let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest)
                .map_err(io::Error::other)?;
            match message.payload {
                NetlinkPayload::InnerMessage(inner) => take(inner),
                NetlinkPayload::Error(end) if !end.is_ack() => return Err(end.to_io()),
                NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(()),
                _ => {}
            }
            let length = usize::try_from(message.header.length).map_err(io::Error::other)?;
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

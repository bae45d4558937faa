//! Relays the datagrams of a UDP listener. Each flow has a socket of its own towards its backend.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::manifest::Protocol;
use clustermesh_process::permits::{Permit, Permits};
use clustermesh_proxy_core::balance::token;
use clustermesh_proxy_core::route::{GatewayPolicy, Sender, udp_key};
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::debug;

use super::{Shared, policy, wildcard};
use crate::telemetry::{Events, Fault};

/// A flow ends after one to two such periods without a datagram from its client.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// So many new flows end a period early. A busy DNS port thus replaces its old flows, and refuses no new ones.
const PERIOD_FLOWS_MAX: usize = 2048;
/// Limit of the flows of all ports.
pub(super) const FLOWS_MAX: usize = 16_384;
/// A flow follows its route and its Service's backends within this time.
const CHECKED_EVERY: Duration = Duration::from_secs(1);
const DATAGRAM_BYTES_MAX: usize = 65_535;

thread_local! {
    /// One for all flows of a thread.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; DATAGRAM_BYTES_MAX]);
}

/// The client, and the node's address to which it has sent. Replies must come from that one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Ends {
    client: SocketAddr,
    local: IpAddr,
}

struct Flow {
    backend: SocketAddr,
    socket: Arc<UdpSocket>,
    checked: Instant,
    sender: Option<Sender>,
    replies: AbortHandle,
    _permit: Permit,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

pub(super) fn listen(port: u16) -> io::Result<OwnedFd> {
    let (socket, address) = wildcard(Type::DGRAM, port)?;
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// One port. Flows that were used in this period are `young`.
struct Relay {
    listener: Arc<UdpSocket>,
    port: u16,
    mark: u32,
    state: Shared,
    permits: Permits,
    events: Events,
    young: HashMap<Ends, Flow>,
    old: HashMap<Ends, Flow>,
}

/// Serves a socket from [`listen`] for ever. `mark` is that of the sockets towards backends.
pub(super) async fn serve(
    socket: OwnedFd,
    mark: u32,
    state: Shared,
    permits: Permits,
    events: Events,
) -> io::Result<()> {
    let listener = Arc::new(UdpSocket::from_std(socket.into())?);
    let mut relay = Relay {
        port: listener.local_addr()?.port(),
        listener: listener.clone(),
        mark,
        state,
        permits,
        events,
        young: HashMap::new(),
        old: HashMap::new(),
    };
    let mut periods = interval(IDLE_PERIOD);
    periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next = || BUFFER.with_borrow_mut(|buffer| relay.pass_on(buffer));
        let passed = tokio::select! {
            _ = periods.tick() => None,
            passed = listener.async_io(Interest::READABLE, next) => Some(passed),
        };
        match passed {
            None => relay.old = std::mem::take(&mut relay.young),
            Some(Ok(())) => {}
            Some(Err(error)) => debug!(%error, port = relay.port, "a datagram is dropped"),
        }
    }
}

impl Relay {
    /// Passes one datagram on. Only an empty listener gives `WouldBlock`.
    fn pass_on(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let (ends, length) = receive(&self.listener, buffer)?;
        let known = self.young.remove(&ends).or_else(|| self.old.remove(&ends));
        let flow = match known {
            Some(flow) if flow.checked.elapsed() < CHECKED_EVERY => flow,
            known => self.route(ends, known)?,
        };
        // tokio's own call would refuse until its event loop has polled a new socket.
        let sent = SockRef::from(&*flow.socket).send(&buffer[..length]);
        self.young.insert(ends, flow);
        if self.young.len() >= PERIOD_FLOWS_MAX {
            (0..self.old.len()).for_each(|_| Fault::FlowLimit.count());
            self.old = std::mem::take(&mut self.young);
        }
        sent.inspect_err(|_| Fault::BackendFailed.count())
            .map(drop)
            .map_err(io::Error::other)
    }

    /// Keeps a flow while its backend is among those of its Service, and otherwise opens one.
    fn route(&self, ends: Ends, known: Option<Flow>) -> io::Result<Flow> {
        let refusal = |fault: Fault, text: &'static str| {
            fault.count();
            io::Error::other(text)
        };
        // A flow that has expired, or has moved to the next proxy, mostly gets the same backend again.
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one(ends.client);
        let deny = |to| {
            policy::report(&self.events, [ends.client, to], Protocol::Udp);
            io::Error::other("a network policy denies it")
        };
        let (state, port) = (self.state.read(), (self.port, Protocol::Udp));
        if !state.router.admits(port, ends.client.ip()) {
            return Err(deny(SocketAddr::new(ends.local, self.port)));
        }
        let rules = state.router.policy(port).cloned();
        let allows = |to| rules.as_ref().is_none_or(|of| of.allows(to, Protocol::Udp));
        let to = state.router.stream(port, "", random);
        let to =
            to.ok_or_else(|| refusal(Fault::NoRoute, "no route has a valid backend for it"))?;
        let key = udp_key(&to.backends);
        let balancer = state.router.balancer(&key).cloned().unwrap_or_default();
        drop(state);
        let sender = rules
            .as_ref()
            .map(|of| of.sender.clone())
            .filter(|of| *of != Sender::Ingress);
        let stays = |flow: &Flow| {
            flow.sender == sender
                && balancer
                    .with(|all| all.of_token(token(&key, flow.backend)))
                    .is_some_and(allows)
        };
        if let Some(mut flow) = known.filter(stays) {
            flow.checked = Instant::now();
            return Ok(flow);
        }
        // Nothing measures these backends, so the time has no effect.
        let backend = balancer.with(|all| {
            let allowed = all.choose_among(Duration::ZERO, random, allows);
            allowed.or_else(|| all.choose(Duration::ZERO, random, &[]))
        });
        let backend = backend
            .ok_or_else(|| refusal(Fault::BackendUnreachable, "the Service has no backend"))?;
        if !allows(backend) {
            return Err(deny(backend));
        }
        let permit = self.permits.take(None);
        let permit =
            permit.map_err(|_| refusal(Fault::FlowLimit, "the node has too many flows"))?;
        let socket = self
            .connect(backend, rules.as_deref())
            .inspect_err(|_| Fault::BackendUnreachable.count());
        let socket = Arc::new(socket.map_err(io::Error::other)?);
        let replies = tokio::spawn(pass_replies(socket.clone(), self.listener.clone(), ends));
        Ok(Flow {
            backend,
            socket,
            checked: Instant::now(),
            sender,
            replies: replies.abort_handle(),
            _permit: permit,
        })
    }

    fn connect(&self, backend: SocketAddr, rules: Option<&GatewayPolicy>) -> io::Result<UdpSocket> {
        let open = || {
            Socket::new(
                Domain::for_address(backend),
                Type::DGRAM.nonblocking(),
                None,
            )
        };
        let pod = policy::identity_pod(rules).map_err(io::Error::other)?;
        let socket = pod.as_ref().map_or_else(open, |pod| pod.enter(open))?;
        if self.mark != 0 && pod.is_none() {
            socket.set_mark(self.mark)?;
        }
        socket.connect(&backend.into())?;
        UdpSocket::from_std(socket.into())
    }
}

async fn pass_replies(backend: Arc<UdpSocket>, listener: Arc<UdpSocket>, ends: Ends) {
    let pass_on = |buffer: &mut Vec<u8>| {
        let length = backend.try_recv(buffer)?;
        send(&listener, ends, &buffer[..length]).map_err(io::Error::other)
    };
    loop {
        if let Err(error) = backend
            .async_io(Interest::READABLE, || BUFFER.with_borrow_mut(pass_on))
            .await
        {
            debug!(%error, client = %ends.client, "a reply is dropped");
        }
    }
}

fn receive(listener: &UdpSocket, buffer: &mut [u8]) -> io::Result<(Ends, usize)> {
    let (mut parts, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(in6_pktinfo));
    let message = recvmsg::<SockaddrStorage>(
        listener.as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(Ipv4Addr::from_bits(u32::from_be(info.ipi_addr.s_addr)).into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });
    let client = message.address.and_then(|of| {
        let v4 = of.as_sockaddr_in().map(|of| SocketAddr::from(*of));
        v4.or_else(|| of.as_sockaddr_in6().map(|of| SocketAddr::from(*of)))
    });
    let (client, local) = client.zip(local).ok_or(io::ErrorKind::AddrNotAvailable)?;
    Ok((Ends { client, local }, message.bytes))
}

fn send(listener: &UdpSocket, ends: Ends, datagram: &[u8]) -> nix::Result<()> {
    let (socket, to) = (listener.as_raw_fd(), SockaddrStorage::from(ends.client));
    let with = |source: ControlMessage<'_>| {
        sendmsg(
            socket,
            &[IoSlice::new(datagram)],
            &[source],
            MsgFlags::empty(),
            Some(&to),
        )
        .map(drop)
    };
    match ends.local {
        IpAddr::V4(local) => with(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr {
                s_addr: local.to_bits().to_be(),
            },
            ipi_addr: in_addr { s_addr: 0 },
        })),
        IpAddr::V6(local) => with(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: in6_addr {
                s6_addr: local.octets(),
            },
        })),
    }
}

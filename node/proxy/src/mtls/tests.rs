//! Two proxies on loopback addresses, with the real TLS and HTTP/2 between them.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};

use clustermesh_ebpf_abi::MTLS_PORT;
use clustermesh_process::permits::Permits;
use clustermesh_process::{DrainTrigger, Tasks, drain};
use clustermesh_proxy_core::mtls::Svid;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::handover::Sockets;
use crate::http::Ending;
use crate::limits::{Limits, Shares};
use crate::telemetry::Events;
use crate::workers::Workers;

const CLIENT: usize = 0;
const SERVER: usize = 1;
const IDS: [&str; 2] = ["spiffe://a/ns/shop/sa/web", "spiffe://b/ns/shop/sa/api"];
const DOMAINS: [&str; 2] = ["a", "b"];
const IDENTITIES: [u32; 2] = [65_900, 131_400];

struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    root: Vec<u8>,
    /// Empty for a root.
    chain: Vec<u8>,
}

impl Authority {
    fn params() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let name = format!("ca-{}", rand::random::<u64>());
        params.distinguished_name.push(DnType::CommonName, name);
        params
    }

    fn new() -> Self {
        let issuer = CertifiedIssuer::self_signed(
            Self::params(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let issuer = issuer.unwrap();
        Self {
            root: issuer.der().to_vec(),
            chain: Vec::new(),
            issuer,
        }
    }

    fn intermediate(&self) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let issuer = CertifiedIssuer::signed_by(Self::params(), key, &self.issuer).unwrap();
        Self {
            root: self.root.clone(),
            chain: issuer.der().to_vec(),
            issuer,
        }
    }

    fn issue_with(&self, id: &str, change: impl FnOnce(&mut CertificateParams)) -> Svid {
        let (key, mut params) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            CertificateParams::default(),
        );
        params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
        change(&mut params);
        let leaf = params.signed_by(&key, &self.issuer).unwrap();
        Svid {
            id: id.to_owned(),
            chain: [&leaf.der()[..], &self.chain[..]].concat(),
            key: key.serialize_der(),
        }
    }

    fn issue(&self, id: &str) -> Svid {
        self.issue_with(id, |_| {})
    }
}

/// One proxy, and the entries that its agent would give it.
struct Side {
    mtls: Mtls,
    workload: Workload,
    bundles: HashMap<&'static str, Vec<u8>>,
    cutoff_seconds: Option<u64>,
    members: HashMap<u32, &'static str>,
    events: mpsc::Receiver<Event>,
}

impl Side {
    fn change(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        let mut items = vec![mtls::Item::Workload(self.workload.clone())];
        items.extend(
            self.bundles
                .iter()
                .map(|(domain, roots)| mtls::Item::Bundle {
                    domain: (*domain).to_owned(),
                    roots: roots.clone(),
                    cutoff_seconds: self.cutoff_seconds,
                }),
        );
        items.extend(
            self.members
                .iter()
                .map(|(identity, id)| mtls::Item::Member {
                    identity: *identity,
                    id: (*id).to_owned(),
                }),
        );
        self.mtls.set(items.iter());
    }

    async fn outcome(&mut self) -> Result<[String; 2], String> {
        match self.events.recv().await {
            Some(Event::Mtls(report)) => report.outcome,
            other => panic!("{other:?}"),
        }
    }
}

struct Pair {
    sides: [Side; 2],
    authorities: [Authority; 2],
    /// The client's proxy takes connections here, as if the eBPF programs had redirected them.
    front: SocketAddr,
    server: TcpListener,
    tunnels: Arc<AtomicUsize>,
    _running: DrainTrigger,
}

impl Pair {
    async fn start() -> Self {
        // The tunnel's port is fixed, so each test has addresses of its own.
        let (addresses, back) = loop {
            let [a, b]: [u8; 2] = rand::random();
            let addresses = [1, 2].map(|host| IpAddr::from([127, a | 1, b, host]));
            match TcpListener::bind((addresses[SERVER], MTLS_PORT)).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                back => break (addresses, back.unwrap()),
            }
        };
        let authorities = [Authority::new(), Authority::new()];
        let (trigger, drain) = drain();
        let server = TcpListener::bind((addresses[SERVER], 0)).await.unwrap();
        let destination = server.local_addr().unwrap();
        let front = TcpListener::bind((addresses[CLIENT], 0)).await.unwrap();
        let front_address = front.local_addr().unwrap();
        let (tunnels, all) = (Arc::new(AtomicUsize::new(0)), usize::MAX);
        let sides = [(CLIENT, front), (SERVER, back)].map(|(own, listener)| {
            let (events, queued) = Events::new();
            let shares = Shares {
                all,
                client: all,
                workload: all,
            };
            let context = Context {
                workers: Workers::start(NonZeroUsize::MIN, Permits::new(all, all)).unwrap(),
                events,
                limits: Limits::new(shares, all),
                sockets: Sockets::default(),
                ending: Ending {
                    tasks: Tasks::clone(&drain),
                    has_successor: Arc::default(),
                },
            };
            let bundles = [CLIENT, SERVER].map(|of| (DOMAINS[of], authorities[of].root.clone()));
            let mut side = Side {
                mtls: Mtls::default(),
                workload: Workload {
                    ifindex: 7,
                    identity: IDENTITIES[own],
                    addresses: [addresses[own]].into(),
                    svid: Some(authorities[own].issue(IDS[own])),
                },
                bundles: bundles.into(),
                cutoff_seconds: None,
                members: IDENTITIES.into_iter().zip(IDS).collect(),
                events: queued,
            };
            side.change(|_| {});
            let (mtls, tunnels) = (side.mtls.clone(), Arc::clone(&tunnels));
            let workers = context.workers.clone();
            tokio::spawn(workers.accept(listener, move |io, source: SocketAddr| {
                let (mtls, context) = (mtls.clone(), context.clone());
                tunnels.fetch_add(usize::from(own == SERVER), Ordering::Relaxed);
                async move {
                    let call = Call {
                        mtls: &mtls,
                        connection: Connection {
                            source: SocketAddr::new(addresses[CLIENT], source.port()),
                            destination,
                            is_egress: own == CLIENT,
                            identity: IDENTITIES[1 - own],
                        },
                        context: &context,
                        namespace: None,
                    };
                    if own == CLIENT {
                        call.send(io, None).await;
                    } else {
                        call.receive(io).await;
                    }
                }
            }));
            side
        });
        Self {
            sides,
            authorities,
            front: front_address,
            server,
            tunnels,
            _running: trigger,
        }
    }

    /// Both ends of a new connection, or the client's error.
    async fn connect(&self) -> io::Result<(TcpStream, TcpStream)> {
        let mut client = TcpStream::connect(self.front).await?;
        let server = tokio::select! {
            accepted = self.server.accept() => accepted?.0,
            read = client.read_u8() => return Err(read.unwrap_err()),
        };
        let mut ends = (client, server);
        exchange(&mut ends).await?;
        Ok(ends)
    }

    fn tunnels(&self) -> usize {
        self.tunnels.load(Ordering::Relaxed)
    }
}

/// The server speaks first.
async fn exchange((client, server): &mut (TcpStream, TcpStream)) -> io::Result<()> {
    server.write_u8(1).await?;
    assert_eq!(client.read_u8().await?, 1);
    client.write_u8(2).await?;
    assert_eq!(server.read_u8().await?, 2);
    Ok(())
}

async fn assert_reset(socket: &mut TcpStream) {
    let error = socket.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn connections_share_a_tunnel_and_behave_as_tcp_does() {
    clustermesh_process::raise_file_limit().unwrap();
    let mut pair = Pair::start().await;
    let (mut client, mut server) = pair.connect().await.unwrap();
    for side in &mut pair.sides {
        assert_eq!(side.outcome().await, Ok(IDS.map(str::to_owned)));
    }
    assert_eq!(server.peer_addr().unwrap().ip(), pair.front.ip());

    // A reader that stalls holds up no other connection.
    let sent: Vec<u8> = (0..=250).cycle().take(24 << 20).collect();
    let upload = async {
        client.write_all(&sent).await.unwrap();
        client.shutdown().await.unwrap();
    };
    let others = async {
        let mut open = Vec::new();
        for _ in 1..STREAMS_MAX {
            open.push(pair.connect().await.unwrap());
        }
        assert_eq!(pair.tunnels(), 1);
        open.push(pair.connect().await.unwrap());
        assert_eq!(pair.tunnels(), 2);
        let mut got = Vec::new();
        server.read_to_end(&mut got).await.unwrap();
        assert!(got == sent, "{} bytes", got.len());
    };
    tokio::join!(upload, others);
    server.write_all(b"after the client's FIN").await.unwrap();
    drop(server);
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert_eq!(answer, "after the client's FIN");

    for resetting in [CLIENT, SERVER] {
        let mut ends = Vec::from(<[TcpStream; 2]>::from(pair.connect().await.unwrap()));
        ends[resetting].set_nodelay(true).unwrap();
        ends[resetting].write_u8(3).await.unwrap();
        reset(&SockRef::from(&ends.remove(resetting)));
        assert_eq!(ends[0].read_u8().await.unwrap(), 3, "sent before the reset");
        assert_reset(&mut ends[0]).await;
    }
}

#[tokio::test]
async fn each_end_refuses_a_bad_peer_with_its_reason() {
    /// Gets the pair, the side that is to refuse, and the other one.
    type Case = fn(&mut Pair, usize, usize);
    fn give(pair: &mut Pair, side: usize, svid: Svid) {
        pair.sides[side].change(|side| side.workload.svid = Some(svid));
    }
    let cases: [(Refusal, Case); 7] = [
        (Refusal::Expired, |pair, _, peer| {
            let expire = |of: &mut CertificateParams| of.not_after = date_time_ymd(2001, 1, 1);
            give(
                pair,
                peer,
                pair.authorities[peer].issue_with(IDS[peer], expire),
            );
        }),
        (Refusal::UnknownDomain, |pair, _, peer| {
            give(
                pair,
                peer,
                Authority::new().issue("spiffe://c/ns/shop/sa/web"),
            );
        }),
        (Refusal::UnknownDomain, |pair, own, peer| {
            pair.sides[own].change(|side| drop(side.bundles.remove(DOMAINS[peer])));
        }),
        // A connected cluster signs for another one's domain.
        (Refusal::Untrusted, |pair, own, peer| {
            give(pair, peer, pair.authorities[own].issue(IDS[peer]));
        }),
        // The address is a later pod's, and its node still shows the earlier one's SVID.
        (Refusal::Mismatch, |pair, _, peer| {
            give(
                pair,
                peer,
                pair.authorities[peer].issue(&format!("{}-old", IDS[peer])),
            );
        }),
        (Refusal::NoMember, |pair, own, _| {
            pair.sides[own].change(|side| side.members.clear());
        }),
        (Refusal::NoSvid, |pair, own, _| {
            pair.sides[own].change(|side| side.workload.svid = None);
        }),
    ];
    let run = async |(refusal, case): (Refusal, Case), own: usize| {
        let mut pair = Pair::start().await;
        case(&mut pair, own, 1 - own);
        let error = pair.connect().await.unwrap_err();
        assert_eq!(
            error.kind(),
            io::ErrorKind::ConnectionReset,
            "{refusal} {own}"
        );
        let outcome = pair.sides[own].outcome().await;
        assert_eq!(outcome, Err(refusal.to_string()), "side {own}");
    };
    let all = cases
        .into_iter()
        .flat_map(|case| [CLIENT, SERVER].map(|own| run(case, own)));
    futures_util::future::join_all(all).await;
}

#[test]
fn a_ca_or_a_certificate_with_two_ids_is_no_svid() {
    let authority = Authority::new();
    let read = |change: fn(&mut CertificateParams)| {
        read_svid(&authority.issue_with(IDS[CLIENT], change).chain).map(|(id, _)| id)
    };
    assert_eq!(read(|_| {}).as_deref(), Some(IDS[CLIENT]));
    assert_eq!(read(|of| of.is_ca = Authority::params().is_ca), None);
    assert_eq!(read(|of| of.subject_alt_names.extend_from_within(..)), None);
}

#[tokio::test]
async fn no_connection_fails_while_svids_renew_and_roots_rotate() {
    let mut pair = Pair::start().await;
    let mut open = pair.connect().await.unwrap();
    let mut step = async |pair: &mut Pair, side: usize, change: &dyn Fn(&mut Side)| {
        pair.sides[side].change(change);
        pair.connect().await.unwrap();
        exchange(&mut open).await.unwrap();
    };
    for rotating in [CLIENT, SERVER] {
        let (domain, id) = (DOMAINS[rotating], IDS[rotating]);
        let next = Authority::new().intermediate();
        let renewed = Some(pair.authorities[rotating].issue(id));
        step(&mut pair, rotating, &|of| {
            of.workload.svid = renewed.clone()
        })
        .await;
        let both = [&pair.authorities[rotating].root[..], &next.root[..]].concat();
        for side in [SERVER, CLIENT] {
            step(&mut pair, side, &|of| {
                drop(of.bundles.insert(domain, both.clone()))
            })
            .await;
        }
        step(&mut pair, rotating, &|of| {
            of.workload.svid = Some(next.issue(id))
        })
        .await;
        for side in [SERVER, CLIENT] {
            step(&mut pair, side, &|of| {
                drop(of.bundles.insert(domain, next.root.clone()))
            })
            .await;
        }
    }
}

#[tokio::test]
async fn a_pooled_tunnel_is_not_used_after_its_peer_would_be_refused() {
    for own in [CLIENT, SERVER] {
        let other = 1 - own;
        let mut pair = Pair::start().await;
        pair.connect().await.unwrap();
        let root = Authority::new().root;
        pair.sides[own].change(|side| drop(side.bundles.insert(DOMAINS[other], root)));
        pair.connect().await.unwrap_err();
        pair.sides[own].outcome().await.unwrap();
        assert_eq!(
            pair.sides[own].outcome().await,
            Err(Refusal::Untrusted.to_string())
        );
    }
}

#[tokio::test]
async fn open_connections_end_with_their_pod_or_their_peers_trust_domain() {
    for own in [CLIENT, SERVER] {
        let mut pair = Pair::start().await;
        let (mut client, mut server) = pair.connect().await.unwrap();
        // A later pod gets the address, and a tunnel of its own.
        pair.sides[own].change(|side| side.workload.ifindex += 1);
        assert_reset(&mut client).await;
        assert_reset(&mut server).await;
        let (mut client, mut server) = pair.connect().await.unwrap();
        assert_eq!(pair.tunnels(), 2);

        pair.sides[own].change(|side| drop(side.bundles.remove(DOMAINS[1 - own])));
        assert_reset(&mut client).await;
        assert_reset(&mut server).await;
    }
}

#[tokio::test]
async fn an_expired_svid_counts_until_the_cutoff_passes_it() {
    let end = date_time_ymd(2001, 1, 1);
    let end_seconds = end.unix_timestamp().cast_unsigned();
    for own in [CLIENT, SERVER] {
        let (mut pair, other) = (Pair::start().await, 1 - own);
        let expired =
            pair.authorities[other].issue_with(IDS[other], |params| params.not_after = end);
        pair.sides[other].change(|side| side.workload.svid = Some(expired));
        for cutoff_seconds in [end_seconds - 1, end_seconds] {
            pair.sides[own].change(|side| side.cutoff_seconds = Some(cutoff_seconds));
            pair.connect().await.unwrap();
            pair.sides[own].outcome().await.unwrap();
        }
        assert_eq!(pair.tunnels(), 1);
        pair.sides[own].change(|side| side.cutoff_seconds = Some(end_seconds + 1));
        pair.connect().await.unwrap_err();
        assert_eq!(
            pair.sides[own].outcome().await,
            Err(Refusal::Expired.to_string())
        );
    }
}

//! A speaker that has 10,000 host routes announces them in a new eBGP session.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_api::bgp::{Neighbor, SOCKET, SessionReports, SessionSettings, Transport};
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::host::command_in;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::scenario::announce::{NODE_ASN, ROUTER_ASN};
use clustermesh_integration::scenario::routers::{GoBgp, Scripted};
use clustermesh_integration::scenario::until;
use clustermesh_process::Listener;
use clustermesh_process::feed::Feed;
use tokio::net::UnixListener;

use crate::cpu;
use crate::paired::against;
use crate::site::Site;

pub const IDS: [&str; 3] = ["bgp-time", "bgp-cpu", "bgp-memory"];

const ROUTES: u32 = 10_000;
const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(ROUTER), 179);

/// One value for each of [`IDS`].
type Round = [f64; 3];

fn addresses() -> impl Iterator<Item = [u8; 4]> {
    (0..ROUTES).map(|number| (0x6440_0000 + number).to_be_bytes())
}

pub async fn run(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let (mut own, mut other) = (Vec::new(), Vec::new());
    for round in 1..=rounds {
        progress(&format!("BGP: round {round} of {rounds}"));
        let site = Site::new()?;
        let netns = site.netns("bgp", &[NODE, ROUTER], "192.0.2.0/24").await?;
        own.push(ours(&site, &netns).await?);
        other.push(gobgp(&site, &netns).await?);
        site.remove().await?;
    }
    let rows = [
        (
            "10,000 routes, from the router's OPEN to the last one",
            "ms",
            Target::RatioAtMost(1.0),
        ),
        (
            "the speaker's processor time for that session",
            "ms",
            Target::Report,
        ),
        (
            "its resident memory afterwards",
            "MiB",
            Target::RatioAtMost(0.25),
        ),
    ];
    let figures = rows
        .into_iter()
        .enumerate()
        .map(|(index, (row, unit, target))| {
            let [own, other] =
                [&own, &other].map(|all| Vec::from_iter(all.iter().map(|round| round[index])));
            against(
                Named {
                    id: IDS[index],
                    row,
                    unit,
                },
                &own,
                "GoBGP",
                &other,
                target,
            )
        });
    Ok(figures.collect())
}

async fn receive(netns: &str, speaker: &Process) -> Result<Round> {
    let before = cpu::time(speaker.pid())?;
    let mut router = Scripted::accept(netns, ADDRESS).await?;
    let (start, mut prefixes) = (Instant::now(), Vec::new());
    while prefixes.len() < ROUTES as usize * 5 {
        prefixes.extend(router.announced().await?);
    }
    let (took, used) = (
        start.elapsed(),
        cpu::time(speaker.pid())?.saturating_sub(before),
    );
    let got = BTreeSet::from_iter(prefixes.chunks(5).map(|prefix| prefix[1..].to_vec()));
    ensure!(got.into_iter().eq(addresses()), "other routes have arrived");
    Ok([
        took.as_secs_f64() * 1e3,
        used.as_secs_f64() * 1e3,
        cpu::resident_mib(speaker.pid())?,
    ])
}

/// The benchmark feeds the speaker in place of an agent.
async fn ours(site: &Site, netns: &str) -> Result<Round> {
    let mut neighbor = Neighbor::new(SessionSettings {
        address: ADDRESS,
        asn: ROUTER_ASN,
        local_asn: NODE_ASN,
        router_id: NODE,
        hold_seconds: 30,
        restart_seconds: 0,
        other_next_hop: None,
        keepalive_seconds: None,
        transport: Transport::default(),
        srv6: false,
    });
    neighbor.prefixes = addresses().map(|ip| IpAddr::from(ip).into()).collect();
    let socket = site.folder().join(SOCKET);
    std::fs::create_dir_all(socket.parent().context("the socket's directory")?)?;
    let listener = Listener::queueing("feed", UnixListener::bind(socket)?, 1);
    let feed = Feed::<Neighbor>::default();
    feed.publish([("router".to_owned(), neighbor.into())].into())
        .await;
    let mut command = command_in(
        netns,
        None,
        &std::env::current_exe()?.with_file_name("clustermesh-bgp"),
    );
    command.arg("--run-dir").arg(site.folder());
    let speaker = Process::start("speaker", &mut command, &site.folder().join("bgp.log"))?;
    let measure = async {
        until("the speaker has tried to connect", || async {
            Ok(speaker.log_tail().contains("session is down").then_some(()))
        })
        .await?;
        receive(netns, &speaker).await
    };
    tokio::select! {
        () = feed.serve(listener, drop::<SessionReports>) => bail!("the feed has ended"),
        round = measure => round,
    }
}

async fn gobgp(site: &Site, netns: &str) -> Result<Round> {
    let config = format!(
        "global: {{config: {{as: {NODE_ASN}, router-id: {NODE}, port: -1}}}}\n\
         neighbors: [{{config: {{neighbor-address: {ROUTER}, peer-as: {ROUTER_ASN}}}, timers: {{config: {{connect-retry: 1}}}}}}]"
    );
    let gobgp = GoBgp::start(netns, site.folder(), &config).await?;
    let path = site.folder().join("routes.mrt");
    // The command of GoBGP 3.10 exits before about the last thousand routes have arrived, so those are repetitions.
    std::fs::write(
        &path,
        table_dump(addresses().chain(addresses().take(3_000)))?,
    )?;
    gobgp
        .ask(&format!("mrt inject global {}", path.display()))
        .await?;
    until("GoBGP has the routes", || async {
        let summary = gobgp.ask("global rib summary").await?;
        ensure!(summary.contains(&format!("Path: {ROUTES}")), "{summary}");
        Ok(Some(()))
    })
    .await?;
    receive(netns, &gobgp.process).await
}

/// Host routes as `TABLE_DUMP_V2` (RFC 6396), the only form in which GoBGP's command takes many.
fn table_dump(addresses: impl Iterator<Item = [u8; 4]>) -> Result<Vec<u8>> {
    const PEER_INDEX_TABLE: u8 = 1;
    const RIB_IPV4_UNICAST: u8 = 2;
    let mut dump = Vec::new();
    let mut record = |subtype: u8, parts: &[&[u8]]| {
        let body = parts.concat();
        dump.extend([
            0,
            0,
            0,
            0,
            0,
            13,
            0,
            subtype,
            0,
            0,
            0,
            u8::try_from(body.len())?,
        ]);
        dump.extend(body);
        anyhow::Ok(())
    };
    let node = NODE.octets();
    record(
        PEER_INDEX_TABLE,
        &[&node, &[0, 0, 0, 1, 0], &node, &node, &[0, 0]],
    )?;
    // One entry of that peer, with ORIGIN, an empty AS_PATH, and NEXT_HOP.
    let entry = [
        0, 1, 0, 0, 0, 0, 0, 0, 0, 14, 0x40, 1, 1, 0, 0x40, 2, 0, 0x40, 3, 4,
    ];
    for address in addresses {
        record(
            RIB_IPV4_UNICAST,
            &[&[0, 0, 0, 0, 32], &address, &entry, &node],
        )?;
    }
    Ok(dump)
}

//! Datagrams that a device survives: floods of handshakes, garbage, and packets that come late, in disorder or twice.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use boringtun::noise::{Tunn, TunnResult};
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_encryption_core::message::INITIATION_BYTES;
use clustermesh_integration::encryption::device::Device;
use clustermesh_integration::encryption::{Pair, Version};
use clustermesh_integration::lab::host::{command_in, ip_batch, netns_path, run, sh};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;

use super::{all_answer, counter, end, eventually, two_of_ours};

/// Number of source addresses of a flood.
const FLOOD_SOURCES: u16 = 1_000;
/// Time limit for a handshake under the flood.
const FLOOD_PATIENCE: Duration = Duration::from_secs(300);

/// Sends valid initiations with unknown keys until told to stop. Thousands a second come from a thousand addresses of
/// 198.18.0.0/16.
fn flood(
    netns: &str,
    to: std::net::SocketAddr,
    public_key: &str,
    stop: &Arc<AtomicBool>,
) -> Result<std::thread::JoinHandle<Result<u64>>> {
    let peer = PublicKey::from_base64(public_key)?;
    let messages: Vec<_> = (1..=64_u8)
        .map(|number| {
            let private = [number; 32].into();
            let mut stranger = Tunn::new(private, peer.0.into(), None, None, number.into(), None);
            match stranger.format_handshake_initiation(&mut [0; INITIATION_BYTES], false) {
                TunnResult::WriteToNetwork(message) => Ok(message.to_vec()),
                other => anyhow::bail!("no initiation: {other:?}"),
            }
        })
        .collect::<Result<_>>()?;
    let (netns, stop) = (netns_path(netns), Arc::clone(stop));
    Ok(std::thread::spawn(move || {
        in_netns(&netns, move || {
            let sockets: Vec<std::net::UdpSocket> = (0..FLOOD_SOURCES)
                .map(|number| {
                    let [high, low] = number.to_be_bytes();
                    let socket = std::net::UdpSocket::bind(std::net::SocketAddr::from((
                        [198, 18, high, low],
                        0,
                    )))?;
                    socket.set_read_timeout(Some(Duration::from_millis(1)))?;
                    Ok(socket)
                })
                .collect::<std::io::Result<_>>()?;
            let (mut cookies, mut room) = (0, [0; 256]);
            for turn in 0.. {
                // After 64 in a row there is a pause, in which cookies arrive.
                for (place, message) in messages.iter().enumerate() {
                    let source = (turn * messages.len() + place) % sockets.len();
                    sockets[source].send_to(message, to)?;
                }
                let waits = &sockets[turn * messages.len() % sockets.len()];
                while let Ok(length) = waits.recv(&mut room) {
                    cookies += u64::from(length == 64);
                }
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            Ok(cookies)
        })
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn under_a_flood_of_handshakes_packets_pass_and_a_peer_gets_in_by_its_cookie() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    // The whole range belongs to side 0.
    let own = "route add local 198.18.0.0/16 dev lo\n";
    ip_batch(Some(&pair.netns(0)), own).await.unwrap();
    let way = "route add 198.18.0.0/16 via 192.0.2.1\n";
    ip_batch(Some(&pair.netns(1)), way).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let target = &tunnel.devices[1];
    let to = format!("192.0.2.2:{}", target.port()).parse().unwrap();
    let flood = flood(&pair.netns(0), to, target.public_key(), &stop).unwrap();
    // A new key ends the sessions of side 0. It must make a new handshake while the flood goes on.
    let key = pair.folder().join("another.key");
    std::fs::write(&key, sh("wg", &["genkey"]).await.unwrap()).unwrap();
    let key = key.display().to_string();
    let one = &tunnel.devices[0];
    one.wg(&["private-key", &key]).await.unwrap();
    let public_key = sh("wg", &["show", one.name(), "public-key"]).await.unwrap();
    let address = format!("{}/32", tunnel.address(0, Version::V4));
    target
        .wg(&["peer", public_key.trim(), "allowed-ips", &address])
        .await
        .unwrap();
    let echo = tunnel.address(1, Version::V4);
    // A device that waits for the processor loses most handshakes, and its peer tries only every five seconds.
    let begun = Instant::now();
    while pair.ping(0, &echo, 1).await.unwrap() != 1 {
        assert!(begun.elapsed() < FLOOD_PATIENCE, "no echo under the flood");
    }
    // A socket overflows if it is not read for a moment. So one series of three must pass.
    let mut answered = 0;
    for _ in 0..3 {
        answered = pair.ping(0, &echo, 100).await.unwrap();
        if answered >= 99 {
            break;
        }
    }
    assert!(answered >= 99, "{answered} of 100");
    stop.store(true, Ordering::Relaxed);
    let cookies = flood.join().unwrap().unwrap();
    assert!(cookies > 0, "no cookie was asked for");
    end(pair, tunnel).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_of_every_length_is_counted_and_hinders_nobody() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    let to = format!("192.0.2.2:{}", tunnel.devices[1].port());
    let to: std::net::SocketAddr = to.parse().unwrap();
    let netns = netns_path(&pair.netns(0));
    let sent = std::thread::spawn(move || {
        in_netns(&netns, move || {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
            // Every kind of message in many lengths up to the largest datagram. Most of them are too short or too long.
            for length in (0..300).chain((300..65_507).step_by(977)).chain([65_507]) {
                for kind in 0..6 {
                    let mut datagram = vec![0x5a; length];
                    datagram
                        .iter_mut()
                        .zip([kind, 0, 0, 0])
                        .for_each(|(to, from)| *to = from);
                    socket.send_to(&datagram, to)?;
                }
            }
            Ok(())
        })
    });
    sent.join().unwrap().unwrap();
    all_answer(&pair, &tunnel).await.unwrap();
    // Some may be dropped while they wait. Two of the six kinds are malformed in every length, the others in most.
    let counted = counter(&tunnel.devices[1], "malformed_messages").await;
    assert!(counted.unwrap() > 300);
    let log = tunnel.devices[1].log_tail();
    assert!(!log.contains("panicked"), "{log}");
    end(pair, tunnel).await.unwrap();
}

/// Collects this many datagrams of one length to a port. Then it sends them twice again, the last one first. Each time
/// it waits until a file exists.
const REPEATER: &str = "import os,socket,sys,time\ncount,length,port=map(int,sys.argv[1:4])\n\
     s=socket.socket(socket.AF_PACKET,socket.SOCK_RAW,socket.htons(3))\ns.bind(('eth0',0))\nprint('ready',flush=True)\n\
     seen=[]\nwhile len(seen)<count:\n f,a=s.recvfrom(65535)\n word=lambda at: int.from_bytes(f[at:at+2],'big')\n \
     if a[2]==4 and word(12)==0x800 and f[23]==17 and word(36)==port and word(38)==length+8:\n  \
     seen.append(f[:40]+bytes(2)+f[42:])\nprint('collected',flush=True)\nfor file in sys.argv[4:]:\n \
     while not os.path.exists(file): time.sleep(0.02)\n for f in reversed(seen): s.send(f)";
/// Bytes of an encrypted echo request of ping: 84 bytes padded to 96, header and tag.
const SEALED_ECHO_BYTES: &str = "128";

/// Number of packets that the device has delivered to its machine.
async fn delivered(pair: &Pair, side: usize, device: &Device) -> Result<u64> {
    let mut command = command_in(&pair.netns(side), None, Path::new("ip"));
    let output = run(command.args(["-s", "-j", "link", "show", device.name()])).await?;
    let links: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let packets = links[0]["stats64"]["rx"]["packets"].as_u64();
    packets.with_context(|| links.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_that_come_late_and_in_disorder_are_taken_and_none_is_taken_twice() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    let target = &tunnel.devices[1];
    let nft = async |rules: &str| {
        let mut command = command_in(&pair.netns(1), None, Path::new("nft"));
        run(command.arg(rules)).await.map(drop)
    };
    let port = target.port().to_string();
    let (late, again) = (pair.folder().join("late"), pair.folder().join("again"));
    let mut command = command_in(&pair.netns(0), None, Path::new("python3"));
    command.args(["-c", REPEATER, "20", SEALED_ECHO_BYTES, &port]);
    command.args([&late, &again]);
    let log = pair.folder().join("repeater.log");
    let repeater = Process::start("repeater", &mut command, &log).unwrap();
    let says = |word: &'static str| {
        let log = &log;
        eventually(word, move || async move {
            Ok(std::fs::read_to_string(log)?.contains(word))
        })
    };
    says("ready").await.unwrap();
    nft(&format!(
        "add table inet cut; add chain inet cut in {{ type filter hook input priority 0; }}; \
         add rule inet cut in udp dport {port} drop"
    ))
    .await
    .unwrap();
    let before = delivered(&pair, 1, target).await.unwrap();
    let to = tunnel.address(1, Version::V4);
    // A device that has to wait for the processor sends several requests in one call. The repeater does not take those.
    eventually("collected", || async {
        let mut ping = command_in(&pair.netns(0), None, Path::new("ping"));
        ping.args(["-n", "-c", "20", "-i", "0.01", "-W", "1", &to]);
        assert!(run(&mut ping).await.is_err(), "nothing arrives yet");
        Ok(std::fs::read_to_string(&log)?.contains("collected"))
    })
    .await
    .unwrap();
    nft("delete table inet cut").await.unwrap();
    assert_eq!(delivered(&pair, 1, target).await.unwrap(), before);
    let replayed = counter(target, "replayed").await.unwrap();
    std::fs::write(&late, b"").unwrap();
    eventually("all of them, the last one first", || async {
        Ok(delivered(&pair, 1, target).await? == before + 20)
    })
    .await
    .unwrap();
    assert_eq!(counter(target, "replayed").await.unwrap(), replayed);
    std::fs::write(&again, b"").unwrap();
    eventually("each of them a second time", || async {
        Ok(counter(target, "replayed").await? == replayed + 20)
    })
    .await
    .unwrap();
    assert_eq!(delivered(&pair, 1, target).await.unwrap(), before + 20);
    repeater.wait().await.unwrap();
    all_answer(&pair, &tunnel).await.unwrap();
    end(pair, tunnel).await.unwrap();
}

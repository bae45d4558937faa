//! Our WireGuard device between two machines, and with other makers' devices: handshake, data, new keys, roaming.

mod datagrams;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use clustermesh_integration::encryption::device::{Device, Maker, run_in};
use clustermesh_integration::encryption::{Pair, SIDES, Tunnel, Version};
use clustermesh_integration::lab::host::{command_in, ip_batch, run, sh};
use clustermesh_integration::lab::process::Process;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Longest wait for anything, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes of a file that is sent through a tunnel: some three thousand packets.
const FILE_BYTES: usize = 4 << 20;

/// Five echo requests a second, for some seconds longer than keys live.
const REKEY_ECHOES: &str = "640";

/// Waits until `check` is true.
async fn eventually<F: Future<Output = Result<bool>>>(
    what: &str,
    mut check: impl FnMut() -> F,
) -> Result<()> {
    let begun = tokio::time::Instant::now();
    while !check().await? {
        anyhow::ensure!(
            begun.elapsed() < PATIENCE,
            "{what}: not within {PATIENCE:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// A counter of one of our devices.
async fn counter(device: &Device, name: &str) -> Result<u64> {
    let mut stream = tokio::net::UnixStream::connect(device.socket()).await?;
    stream.write_all(b"get=1\n\n").await?;
    stream.shutdown().await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let line = text.lines().find_map(|line| {
        let (key, value) = line.strip_prefix("counter.")?.split_once('=')?;
        (key == name).then_some(value)
    });
    Ok(line.with_context(|| text.clone())?.parse()?)
}

/// Sends a file from one side to the other and checks that it arrives unchanged.
async fn send_file(pair: &Pair, tunnel: &Tunnel, from: usize, version: Version) -> Result<()> {
    let (sent, received) = (pair.folder().join("sent"), pair.folder().join("received"));
    let mut state = 1_u32;
    let bytes: Vec<u8> = std::iter::repeat_with(|| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    })
    .take(FILE_BYTES)
    .collect();
    std::fs::write(&sent, &bytes)?;
    let _ = std::fs::remove_file(&received);
    let receive = format!(
        "import socket,sys\ns=socket.create_server(('{}',7000),family=socket.{})\nprint('ready',flush=True)\nc,_=s.accept()\n\
         f=open('{}','wb')\nwhile True:\n d=c.recv(1<<20)\n if not d: break\n f.write(d)\nf.close()",
        tunnel.address(1 - from, version),
        if version == Version::V4 {
            "AF_INET"
        } else {
            "AF_INET6"
        },
        received.display()
    );
    let log = pair
        .folder()
        .join(format!("receiver-{from}-{version:?}.log"));
    let _ = std::fs::remove_file(&log);
    let mut command = command_in(&pair.netns(1 - from), None, Path::new("python3"));
    let receiver = Process::start("receiver", command.args(["-c", &receive]), &log)?;
    eventually("receiver", || async {
        Ok(std::fs::read_to_string(&log)?.contains("ready"))
    })
    .await?;
    let send = format!(
        "import socket\ns=socket.create_connection(('{}',7000))\ns.sendall(open('{}','rb').read())\ns.close()",
        tunnel.address(1 - from, version),
        sent.display()
    );
    run_in(&pair.netns(from), "python3", &["-c", &send]).await?;
    receiver.wait().await?;
    anyhow::ensure!(
        std::fs::read(&received)? == bytes,
        "the file changed on its way"
    );
    Ok(())
}

/// Checks ten echo requests in both directions and both versions.
async fn all_answer(pair: &Pair, tunnel: &Tunnel) -> Result<()> {
    for version in [Version::V4, Version::V6] {
        for from in SIDES {
            let to = tunnel.address(1 - from, version);
            let answered = pair.ping(from, &to, 10).await?;
            let logs = tunnel
                .devices
                .iter()
                .map(|device| device.log_tail())
                .collect::<Vec<_>>();
            anyhow::ensure!(
                answered == 10,
                "{to} answered {answered} of 10; logs: {logs:?}"
            );
        }
    }
    Ok(())
}

/// Makes a tunnel between two of our devices, and checks that both sides answer.
async fn two_of_ours() -> Result<(Pair, Tunnel)> {
    let pair = Pair::new().await?;
    let tunnel = pair.tunnel([Maker::Ours, Maker::Ours], Version::V4).await?;
    all_answer(&pair, &tunnel).await?;
    Ok((pair, tunnel))
}

async fn end(pair: Pair, tunnel: Tunnel) -> Result<()> {
    tunnel.stop().await?;
    pair.remove().await
}

async fn works_between(makers: [Maker; 2]) -> Result<()> {
    let pair = Pair::new().await?;
    for outer in [Version::V4, Version::V6] {
        let tunnel = pair.tunnel(makers, outer).await?;
        // Side 1 learns from the first handshake where side 0 is.
        all_answer(&pair, &tunnel).await?;
        for version in [Version::V4, Version::V6] {
            for from in SIDES {
                send_file(&pair, &tunnel, from, version).await?;
            }
        }
        tunnel.stop().await?;
    }
    pair.remove().await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_ours_carry_both_versions_over_both_versions() {
    works_between([Maker::Ours, Maker::Ours]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ours_works_with_wireguard_go_whoever_begins() {
    works_between([Maker::Ours, Maker::WireguardGo])
        .await
        .unwrap();
    works_between([Maker::WireguardGo, Maker::Ours])
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ours_works_with_boringtun_whoever_begins() {
    works_between([Maker::Ours, Maker::Boringtun(1)])
        .await
        .unwrap();
    works_between([Maker::Boringtun(1), Maker::Ours])
        .await
        .unwrap();
}

/// The other machine gets another address and port while a connection is open. The connection goes on.
async fn roams(maker: Maker) -> Result<()> {
    let pair = Pair::new().await?;
    let tunnel = pair.tunnel([Maker::Ours, maker], Version::V4).await?;
    all_answer(&pair, &tunnel).await?;
    let moved = &tunnel.devices[1];
    ip_batch(
        Some(&pair.netns(1)),
        "addr del 192.0.2.2/24 dev eth0\naddr add 192.0.2.77/24 dev eth0\n",
    )
    .await?;
    moved.wg(&["listen-port", "31999"]).await?;
    // The device that moved sends first. Ours must follow it to the new address.
    let to = tunnel.address(0, Version::V4);
    eventually("echo from the new place", || async {
        Ok(pair.ping(1, &to, 1).await? == 1)
    })
    .await?;
    let endpoint = tunnel.devices[0].show("endpoints").await?;
    anyhow::ensure!(endpoint == "192.0.2.77:31999", "endpoint is {endpoint}");
    all_answer(&pair, &tunnel).await?;
    end(pair, tunnel).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ours_follows_a_peer_that_moves() {
    for maker in [Maker::Ours, Maker::WireguardGo, Maker::Boringtun(1)] {
        roams(maker)
            .await
            .with_context(|| format!("{maker:?}"))
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_strangers_handshake_and_a_wrong_source_get_nowhere() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    // Side 1 no longer accepts side 0's IPv4 address.
    let (one, other) = (&tunnel.devices[0], &tunnel.devices[1]);
    let only_v6 = format!("{}/128", tunnel.address(0, Version::V6));
    other
        .wg(&["peer", one.public_key(), "allowed-ips", &only_v6])
        .await
        .unwrap();
    let to = tunnel.address(1, Version::V6);
    assert_eq!(pair.ping(0, &to, 3).await.unwrap(), 3);
    let mut command = command_in(&pair.netns(0), None, Path::new("ping"));
    let to = tunnel.address(1, Version::V4);
    let output = command
        .args(["-n", "-c", "1", "-W", "1", &to])
        .output()
        .await
        .unwrap();
    assert!(!output.status.success());
    // Without the peer there are no answers.
    other
        .wg(&["peer", one.public_key(), "remove"])
        .await
        .unwrap();
    one.wg(&["peer", other.public_key(), "remove"])
        .await
        .unwrap();
    let theirs = format!("{}/128", tunnel.address(1, Version::V6));
    let endpoint = format!("192.0.2.2:{}", other.port());
    let arguments = [
        "peer",
        other.public_key(),
        "endpoint",
        &endpoint,
        "allowed-ips",
        &theirs,
    ];
    one.wg(&arguments).await.unwrap();
    let refused = counter(other, "handshakes_refused").await.unwrap();
    let mut command = command_in(&pair.netns(0), None, Path::new("ping"));
    command.args(["-n", "-c", "1", "-W", "1"]);
    let output = command.arg(tunnel.address(1, Version::V6)).output().await;
    assert!(!output.unwrap().status.success());
    assert_eq!(one.show("latest-handshakes").await.unwrap(), "0");
    eventually("the refusal is counted", || async {
        Ok(counter(other, "handshakes_refused").await? > refused)
    })
    .await
    .unwrap();
    end(pair, tunnel).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_takes_no_long_datagrams_is_still_a_path() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    // The underlay's MTU is smaller than a full segment. So the kernel cannot cut runs, and only fragments pass.
    for side in SIDES {
        ip_batch(Some(&pair.netns(side)), "link set eth0 mtu 1400\n")
            .await
            .unwrap();
    }
    send_file(&pair, &tunnel, 0, Version::V4).await.unwrap();
    // A link without segmentation must work, too.
    for side in SIDES {
        ip_batch(Some(&pair.netns(side)), "link set eth0 mtu 1500\n")
            .await
            .unwrap();
    }
    pair.set_feature("tx-udp-segmentation", "off")
        .await
        .unwrap();
    pair.set_feature("tx-checksum-ip-generic", "off")
        .await
        .unwrap();
    send_file(&pair, &tunnel, 1, Version::V6).await.unwrap();
    end(pair, tunnel).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_device_at_the_same_port_is_refused() {
    let pair = Pair::new().await.unwrap();
    let first = pair
        .tunnel([Maker::Ours, Maker::Ours], Version::V4)
        .await
        .unwrap();
    let second = pair
        .tunnel([Maker::Ours, Maker::Ours], Version::V4)
        .await
        .unwrap();
    let taken = first.devices[0].port().to_string();
    let refused = second.devices[0]
        .wg(&["listen-port", &taken])
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("Address already in use"),
        "{refused:#}"
    );
    first.stop().await.unwrap();
    second.stop().await.unwrap();
    pair.remove().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_is_removed_under_it_ends_the_process_with_its_name() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    let name = tunnel.devices[0].name().to_owned();
    let mut command = command_in(&pair.netns(0), None, Path::new("ip"));
    run(command.args(["link", "del", &name])).await.unwrap();
    eventually("the process ends", || async {
        Ok(tunnel.devices[0]
            .log_tail()
            .contains(&format!("device {name}")))
    })
    .await
    .unwrap();
    assert!(sh("wg", &["show", &name]).await.is_err());
    end(pair, tunnel).await.unwrap();
}

/// Sends echo requests for longer than two minutes, the age at which keys are replaced. None may be lost.
async fn rekeys(makers: [Maker; 2]) -> Result<()> {
    let pair = Pair::new().await?;
    let tunnel = pair.tunnel(makers, Version::V4).await?;
    all_answer(&pair, &tunnel).await?;
    // boringtun reports the age of the last handshake, the others its time.
    let ours = usize::from(makers[0] != Maker::Ours);
    let handshake = || async {
        let text = tunnel.devices[ours].show("latest-handshakes").await?;
        anyhow::Ok(text.parse::<u64>()?)
    };
    let before = handshake().await?;
    let to = tunnel.address(1, Version::V4);
    let mut command = command_in(&pair.netns(0), None, Path::new("ping"));
    let log = pair.folder().join("echoes.log");
    command.args(["-n", "-i", "0.2", "-c", REKEY_ECHOES, "-W", "10", &to]);
    Process::start("ping", &mut command, &log)?.wait().await?;
    let text = std::fs::read_to_string(&log)?;
    anyhow::ensure!(text.contains(" 0% packet loss"), "{text}");
    let after = handshake().await?;
    anyhow::ensure!(
        after >= before + 119,
        "no new handshake: {before}, then {after}"
    );
    end(pair, tunnel).await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_replaced_after_two_minutes_without_loss_whoever_began() {
    let rounds = [
        [Maker::Ours, Maker::Ours],
        [Maker::Ours, Maker::WireguardGo],
        [Maker::WireguardGo, Maker::Ours],
        [Maker::Ours, Maker::Boringtun(1)],
        [Maker::Boringtun(1), Maker::Ours],
    ];
    let all = rounds
        .map(|makers| async move { rekeys(makers).await.with_context(|| format!("{makers:?}")) });
    for result in futures_util::future::join_all(all).await {
        result.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_moves_every_moment_is_followed() {
    let (pair, tunnel) = two_of_ours().await.unwrap();
    let to = tunnel.address(0, Version::V4);
    for host in 80..90 {
        let change = format!(
            "addr flush dev eth0 scope global\naddr add 192.0.2.{host}/24 dev eth0\naddr add 2001:db8::2/64 dev eth0 nodad\n"
        );
        ip_batch(Some(&pair.netns(1)), &change).await.unwrap();
        eventually("an echo from the new place", || async {
            Ok(pair.ping(1, &to, 1).await? == 1)
        })
        .await
        .unwrap();
        let endpoint = tunnel.devices[0].show("endpoints").await.unwrap();
        let expected = format!("192.0.2.{host}:{}", tunnel.devices[1].port());
        assert_eq!(endpoint, expected);
    }
    all_answer(&pair, &tunnel).await.unwrap();
    end(pair, tunnel).await.unwrap();
}

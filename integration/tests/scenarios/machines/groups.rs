//! Groups: one saved line for machines that replace each other.

mod crowd;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, sh};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal::SIGTERM;

use super::joining::{lab, line};
use super::moved_server::STOP;

const GUIDE: &str = "../docs/guides/vm-groups.md";
const CHECK: &str =
    "printf '[machine.check]\\ncommand = [\"true\"]\\n' >> /etc/clustermesh/vm.toml";
/// The agent's process, its configuration, its key and its program.
const FINGERPRINT: &str = "cat /run/clustermesh-vm.pid /etc/clustermesh/vm.toml; \
                           sha256sum /var/lib/clustermesh/vm/tls/node.key; ls -il /usr/local/bin";

async fn until_listed(cluster: &Cluster, name: &str, state: &str) -> Result<()> {
    let listed = until(&format!("{name} is {state}"), || async {
        let machines = cluster.machines().await?;
        let mut all = machines.iter();
        let is_so = all.any(|machine| machine["name"] == name && machine["state"] == state);
        Ok(is_so.then_some(()))
    })
    .await;
    let machines = cluster.machines().await?;
    listed.with_context(|| format!("{machines:?}"))
}

async fn fails(machine: &Machine, line: &str, reason: &str) -> Result<()> {
    let said = machine.paste_in_vain(line).await?;
    ensure!(said.contains(reason), "no {reason:?} in: {said}");
    Ok(())
}

/// The token of a group's line.
fn token(line: &str) -> Result<&str> {
    let (_, rest) = line.split_once("TOKEN=").context("no token")?;
    Ok(rest.split_once(' ').context("no command")?.0)
}

/// The end of a line, for a machine that has the agent already.
fn join_only(line: &str) -> Result<String> {
    let (_, arguments) = line.split_once(" join ").context("no join")?;
    let (arguments, token) = (
        arguments.trim_end_matches(')'),
        token(line).unwrap_or_default(),
    );
    Ok(format!("/lab/clustermesh-vm join {arguments} {token}"))
}

/// Pastes a line while the server is down, and starts that once the line has noticed.
async fn during_restart(cluster: &mut Cluster, machine: &Machine, line: &str) -> Result<String> {
    cluster.stop_server(SIGTERM).await?;
    until("the agent has lost its server", || async {
        let asked = machine.paste("/lab/clustermesh-vm is-member").await;
        Ok(asked.is_err().then_some(()))
    })
    .await?;
    let said = machine.root().join("tmp/said");
    fs::write(&said, "")?;
    let restart = async {
        until("the line misses the server", || async {
            let text = fs::read_to_string(&said)?;
            Ok((text.contains("curl:") || text.contains("waiting:")).then_some(()))
        })
        .await?;
        cluster.restart_server().await
    };
    let line = format!("{line} 2>/tmp/said");
    let both = tokio::try_join!(machine.paste(&line), restart);
    let (printed, ()) = both.with_context(|| fs::read_to_string(&said).unwrap_or_default())?;
    Ok(printed)
}

/// Changes the program that the server offers, as an upgrade does.
fn upgrade(cluster: &Cluster) -> Result<()> {
    let program = cluster.authority()?.join("clustermesh-vm-a");
    let mut file = fs::OpenOptions::new().append(true).open(program)?;
    Ok(file.write_all(b"\n")?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_outlasts_upgrades_restarts_and_a_rotation_but_not_its_revocation() -> Result<()> {
    let mut lab = lab(2).await;
    let a = lab.cluster_mut(0);
    let saved = line(a, &["--group", "db"]).await;
    let first = Machine::boot(a.node(1), "db-1").await?;
    let second = Machine::boot(a.node(2), "db-2").await?;
    a.run_cli(&["ca", "rotate"]).await?;
    upgrade(a)?;

    // Neither curl nor `join` trusts a server with another key.
    let pin = saved
        .get("(k=sha256//".len()..)
        .and_then(|rest| rest.get(..43));
    let other_pin = saved.replace(pin.context("no pin")?, &"A".repeat(43));
    let before = first.state().await?;
    fails(&first, &other_pin, "public key does not match").await?;
    assert_eq!(first.changes_since(&before).await?, [""; 0]);
    let join = join_only(&saved)?;
    let (start, _) = join.rsplit_once('.').context("no token")?;
    let other_pin = format!("{start}.{}", "A".repeat(43));
    fails(&second, &other_pin, "invalid peer certificate").await?;

    for (machine, line) in [(&first, &saved), (&second, &join)] {
        let said = during_restart(a, machine, line).await?;
        assert!(said.contains("is a member of cluster a as"), "{said}");
    }
    assert_eq!(a.machines().await?[0]["group"], "db");

    // A healthy member stays as it is, with any token, also if it has just lost its server.
    until_listed(a, "db-1", "connected").await?;
    first.paste(CHECK).await?;
    let before = first.paste(FINGERPRINT).await?;
    upgrade(a)?;
    let expired = join_only(&line(a, &["--expires", "1s"]).await)?;
    let fresh = join_only(&line(a, &[]).await)?;
    let said = [
        during_restart(a, &first, &fresh).await?,
        during_restart(a, &first, &saved).await?,
        first.paste(&expired).await?,
    ];
    let is_unchanged = |said: &String| said.contains("nothing was changed");
    assert!(said.iter().all(is_unchanged), "{said:?}");
    assert_eq!(first.paste(FINGERPRINT).await?, before);

    // A member that was revoked while it was off returns, with its owner's settings.
    first.paste(STOP).await?;
    a.run_cli(&["vm", "revoke", "db-1"]).await?;
    let said = first.paste(&saved).await?;
    assert!(said.contains("with a new key"), "{said}");
    let after = first.paste(FINGERPRINT).await?;
    assert!(after.contains("[machine.check]"), "{after}");
    let agent = "cd /proc/$(cat /run/clustermesh-vm.pid) && cat cmdline environ";
    assert!(!first.paste(agent).await?.contains(token(&saved)?));

    first.paste("clustermesh-vm leave").await?;
    let next = line(a, &["--group", "db"]).await;
    let id = token(&saved)?.split('.').nth(1).context("no id")?;
    a.run_cli(&["vm", "token", "revoke", id]).await?;
    fails(&first, &saved, "token is not known").await?;
    a.run_cli(&["ca", "rotate", "--force"]).await?;
    fails(&first, &next, "public key does not match").await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_member_joins_under_its_own_name() -> Result<()> {
    let mut lab = lab(2).await;
    let a = lab.cluster_mut(0);
    // The VMs need keys, and the node has none.
    a.set_agent_settings("[encryption]\nmode = \"all\"\nclusters.a = \"off\"\n")
        .await?;
    let saved = line(a, &["--group", "db"]).await;
    let original = Machine::boot(a.node(1), "db-1").await?;
    let copy = Machine::boot(a.node(2), "db-2").await?;
    original.paste(&saved).await?;
    original
        .paste("tar -cf /tmp/image.tar -C / etc/clustermesh var/lib/clustermesh")
        .await?;
    let [from, to] = [&original, &copy].map(|machine| machine.root().join("tmp/image.tar"));
    fs::copy(from, to)?;
    copy.paste("tar -xf /tmp/image.tar -C /; test -e /var/lib/clustermesh/vm/wireguard.key")
        .await?;
    copy.paste(&format!("{} --wait-seconds 8", join_only(&saved)?))
        .await?;
    for name in ["db-1", "db-2"] {
        until_listed(a, name, "connected").await?;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_takes_the_name_or_address_of_a_dead_member_only() -> Result<()> {
    let mut lab = lab(3).await;
    let a = lab.cluster_mut(0);
    a.set_agent_settings("session_ttl_seconds = 5\n").await?;
    let saved = line(a, &["--group", "db"]).await;
    let old = Machine::boot(a.node(1), "db-1").await?;
    let twin = Machine::boot(a.node(2), "db-1").await?;
    old.paste(&saved).await?;

    // Without its agent, it still answers. The leader looks every five seconds.
    old.paste(STOP).await?;
    until_listed(a, "db-1", "stale").await?;
    let brief = format!("{} --wait-seconds 8", join_only(&saved)?);
    fails(&twin, &brief, "another machine of this group").await?;
    for strangers in [&["--uses", "1"], &["--group", "web"]] {
        let stranger = join_only(&line(a, strangers).await)?;
        fails(&twin, &stranger, "exists already").await?;
    }
    until_listed(a, "db-1", "stale").await?;
    old.kill().await?;
    twin.paste(&saved).await?;
    until_listed(a, "db-1", "connected").await?;

    // The cloud gives its address to a machine with another name, which has the group's second line.
    twin.kill().await?;
    let [taken, own] = [2, 3].map(|index| a.node(index).underlay_addresses().0);
    let commands = format!(
        "address del {own}/24 dev eth0\naddress add {taken}/24 dev eth0\nroute replace default via 172.30.1.1\n"
    );
    ip_batch(Some(a.node(3).netns()), &commands).await?;
    let next = Machine::boot(a.node(3), "db-2").await?;
    let second = line(a, &["--group", "db", "--forget-after", "1s"]).await;
    next.paste(&second).await?;
    until_listed(a, "db-1", "revoked").await?;

    // A member that is cut off loses its address, and returns without its line.
    a.apply(&workload("web", "web")).await?;
    let web = a.node(0).add_pod(NAMESPACE, "web").await?;
    let netns = Some(a.node(3).netns());
    ip_batch(netns, "link set eth0 down\n").await?;
    until_listed(a, "db-2", "removed").await?;
    assert!(a.machines().await?[1]["addresses"][0].is_null());
    let repair = "link set eth0 up\nroute replace default via 172.30.1.1\n";
    ip_batch(netns, repair).await?;
    until("a pod reaches it again", || async {
        let listed = a.machines().await?;
        let address = listed[1]["addresses"][0].as_str();
        web.ping(address.context("no address")?).await.map(Some)
    })
    .await
    .with_context(|| next.agent_log())?;

    next.kill().await?;
    until_listed(a, "db-2", "removed").await?;
    for line in [&saved, &second] {
        let id = token(line)?.split('.').nth(1).context("no id")?;
        a.run_cli(&["vm", "token", "revoke", id]).await?;
    }
    until_listed(a, "db-2", "revoked").await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_of_the_guide_join_and_then_change_nothing() -> Result<()> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(std::env::home_dir()?.join(".cache")));
    let cloud_init = cache
        .context("no home")?
        .join("clustermesh/tools/cloud-init");
    ensure!(
        cloud_init.exists(),
        "{cloud_init:?} is missing: make setup-machines"
    );
    let guide = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(GUIDE))?;
    let mut examples = guide.split("```yaml\n").skip(1);

    let lab = lab(2).await;
    let a = lab.cluster(0);
    let saved = line(a, &["--group", "db"]).await;
    for (index, tool, outputs) in [
        (
            1,
            "cloud-init",
            ["is a member of cluster a as", "nothing was changed"],
        ),
        (2, "ansible", ["changed=1", "changed=0"]),
    ] {
        let machine = Machine::boot(a.node(index), tool).await?;
        let folder = machine.root().join("tmp");
        let example = examples.next().and_then(|rest| rest.split("```").next());
        fs::write(folder.join("example.yaml"), example.context("no example")?)?;
        fs::write(folder.join("join-line"), format!("{saved}\n"))?;
        fs::write(
            folder.join("provision.sh"),
            include_str!("groups/provision.sh"),
        )?;
        let [from, to] = [&cloud_init, &folder].map(|path| path.display().to_string());
        sh("cp", &["-a", &from, &to]).await?;
        for expected in outputs {
            let said = machine
                .paste(&format!("sh /tmp/provision.sh {tool}"))
                .await?;
            assert!(said.contains(expected), "{tool}: {said}");
            until_listed(a, tool, "connected").await?;
        }
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_files_are_roots_and_its_revocation_names_the_line() -> Result<()> {
    let lab = lab(1).await;
    let a = lab.cluster(0);
    let saved = line(a, &["--group", "db"]).await;
    let member = Machine::boot(a.node(1), "db-1").await?;
    member.paste(&format!("umask 0; {saved}")).await?;
    let writable = "find /etc/clustermesh /var/lib/clustermesh -perm /022 ! -type l";
    assert_eq!(member.paste(writable).await?, "");

    let id = token(&saved)?.split('.').nth(1).context("no id")?;
    let said = a.try_cli(&["vm", "revoke", "db-1"]).await?.stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains(&format!("vm token revoke {id}")), "{said}");
    let said = member.paste("clustermesh-vm leave 2>&1").await?;
    assert!(
        said.contains("has left") && !said.contains("vm revoke"),
        "{said}"
    );
    drop(member);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! Sends the connections of a machine's own programs to its egress gateways. Table and routes stay while no agent runs.
//!
//! [`clustermesh_node_core::egress::own`] makes the rules, and says how they work.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::abi::{MARK_MASK, PROBE_MARK};
use clustermesh_node_core::decode::PROTOCOL_UDP;
use clustermesh_node_core::egress::own::{Machine, PACKET_BYTES_MAX, TABLE, TO_GATEWAY_MARK, Ways};
use clustermesh_node_core::mesh_prefixes::PrefixKind;
use clustermesh_process::Drain;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::context::Node;
use crate::endpoints::is_machine;
use crate::host::HOST_DEVICE;
use crate::netlink::{self, Route, Table, Tracked};
use crate::state_files::StoredEndpoint;
use crate::{dns, encryption, ticks};

/// Mark of a machine's connections to servers and relays. They take no gateway, or nobody could tell it of a new one.
pub const CONTROL_MARK: u32 = 0x1d3;
/// Interval of checks that table and routes still exist. Firewalls and network managers may remove them.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The state of the kernel.
#[derive(Default)]
struct Written {
    /// The table; empty = there is none. `None`: an earlier run may have left one.
    rules: Option<String>,
    ways: Ways,
}

/// Follows the policies until the drain. The machine itself is among the `endpoints`.
pub async fn run(
    node: Node,
    mut endpoints: watch::Receiver<Arc<Vec<StoredEndpoint>>>,
    netlink: Handle,
    drain: Drain,
) {
    let mut entries = node.reconciler.egress.written.subscribe();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut written = Written::default();
    let mut ways = Ways::default();
    let mut last_fault = String::new();
    entries.mark_changed();
    loop {
        let has_news = tokio::select! {
            biased;
            () = drain.draining() => return,
            Ok(()) = entries.changed() => true,
            Ok(()) = endpoints.changed() => true,
            _ = looks.tick() => false,
        };
        let own = endpoints.borrow().iter().find(|of| is_machine(of)).cloned();
        let has_looked = &node.signals.has_own_egress;
        let Some(own) = own else {
            has_looked.send_replace(true);
            continue;
        };
        if has_news {
            ways = Ways::of(own.identity, &node.reconciler.egress.lock().entries);
        }
        let kept = keep(&node, &netlink, &own, &ways, &mut written).await;
        has_looked.send_replace(true);
        node.metrics.egress.own_fault.set(kept.is_err().into());
        let fault = kept.err().map(|error| format!("{error:#}"));
        let fault = fault.unwrap_or_default();
        if fault != last_fault {
            if fault.is_empty() {
                info!("egress policies are in force for this machine again");
            } else {
                warn!(
                    fault,
                    "cannot send this machine's connections to its egress gateways; they may fail, or leave under its own \
                     address; retrying"
                );
            }
            last_fault = fault;
        }
    }
}

/// Writes what differs from the wanted state, or is gone.
async fn keep(
    node: &Node,
    netlink: &Handle,
    own: &StoredEndpoint,
    ways: &Ways,
    written: &mut Written,
) -> anyhow::Result<()> {
    if ways.are_plain() {
        if written.rules.as_deref() == Some("") {
            return Ok(());
        }
        // An earlier call may have removed the table and then failed to end the connections.
        let had_table = netlink::has_table(TABLE)? || written.rules.is_some();
        remove(netlink).await?;
        if had_table {
            forget_others(ways)?;
        }
        written.rules = Some(String::new());
        written.ways = Ways::default();
        return Ok(());
    }
    let has_programs = node.signals.reduced.borrow().is_none();
    // Without the routes the table drops what it marks, so it is written in any case.
    let routed = match has_programs {
        true => keep_routes(netlink, own).await,
        false => Ok(()),
    };
    let nodes = other_nodes(node);
    if nodes.is_none() && netlink::has_table(TABLE)? {
        // The table of an earlier run knows more.
        return routed;
    }
    let numbers = node.reconciler.egress.lock().service.numbers.clone();
    let rules = ways.table(&Machine {
        device: has_programs.then_some(HOST_DEVICE),
        addresses: &own.addresses,
        numbers: &numbers,
        nodes: &nodes.unwrap_or_default(),
        resolvers: dns::machines_resolvers(&node.config.dns).as_ref(),
        own_marks: &[CONTROL_MARK, encryption::MARK, PROBE_MARK],
    });
    if written.rules.as_ref() != Some(&rules) || !netlink::has_table(TABLE)? {
        netlink::nft(&rules).await?;
        written.rules = Some(rules);
    }
    if written.ways != *ways {
        forget_others(ways)?;
        written.ways.clone_from(ways);
    }
    routed
}

/// Makes connections choose again that would go the wrong way for as long as their socket sends. Those are the ones that must not
/// take a gateway any more, and streams of datagrams that nobody answers, such as syslog's.
fn forget_others(ways: &Ways) -> anyhow::Result<()> {
    let is_wrong = |found: &Tracked| {
        let is_wanted = ways.lead_to_gateway(found.to.ip());
        if found.mark & MARK_MASK == TO_GATEWAY_MARK {
            !is_wanted
        } else {
            is_wanted && found.protocol == PROTOCOL_UDP && !found.is_answered
        }
    };
    Ok(tokio::task::block_in_place(|| {
        netlink::forget_connections(is_wrong)
    })?)
}

/// Returns the addresses of the other nodes; `None` until they have been listed.
fn other_nodes(node: &Node) -> Option<BTreeSet<IpNetwork>> {
    let model = node.reconciler.model();
    let all = model
        .as_ref()
        .filter(|model| model.is_listed())?
        .mesh_prefixes();
    let nodes = all
        .into_iter()
        .filter(|found| found.kind == PrefixKind::Node);
    Some(nodes.map(|found| found.prefix).collect())
}

/// Leads marked packets to the kernel programs.
async fn keep_routes(netlink: &Handle, own: &StoredEndpoint) -> anyhow::Result<()> {
    for address in &own.addresses {
        let held = netlink::default_devices(netlink, address.is_ipv4()).await?;
        if held.contains(&(own.ifindex, Table::Egress.number())) {
            continue;
        }
        let all: IpAddr = match address {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let route = Route {
            destination: IpNetwork::new(all, 0)?,
            gateway: None,
            source: None,
            mtu: PACKET_BYTES_MAX,
            table: Table::Egress,
            tunnel: None,
        };
        netlink::put_route(netlink, own.ifindex, &route).await?;
    }
    Ok(netlink::set_egress_table(netlink, Some((TO_GATEWAY_MARK, MARK_MASK))).await?)
}

/// Removes the table and its routing rule, if they are there. The routes go with their device.
///
/// # Errors
/// The kernel or `nft` refused it.
pub async fn remove(netlink: &Handle) -> anyhow::Result<()> {
    if netlink::has_table(TABLE)? {
        netlink::nft(&format!("delete table inet {TABLE}\n")).await?;
    }
    if let Err(error) = netlink::set_egress_table(netlink, None).await {
        // Kernels without such rules have none of ours.
        debug!(%error, "the routing rule for egress gateways may be left");
    }
    Ok(())
}

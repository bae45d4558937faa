//! `clustermesh explain` agrees with the oracle, and `status` names the exclusions that cells rely on.

use std::collections::BTreeMap;

use anyhow::Result;
use clustermesh_integration::scenario::{NAMESPACE, until};
use clustermesh_integration::traffic::requests::Message;
use serde_json::Value;

use super::cells::{CONNECTOR, Cell, Feature, NODE, Place, Plan, Trait, Way};
use super::oracle::{lost_sender, promise};
use super::scene::Scene;
use super::sweep::{Report, deleting};

/// Each question starts the CLI, so only one cell in so many is asked about. A prime takes all factors in turn.
const STRIDE: usize = 11;

pub async fn ask(scene: &Scene<'_>, cell: Cell, with_peer: bool) -> Result<Value> {
    let from = if cell.client == NODE {
        "n1".to_owned()
    } else {
        format!("{NAMESPACE}/{}", cell.client)
    };
    let what = match cell.message {
        Message::Get => "--method=GET",
        Message::Delete => "--method=DELETE",
        Message::DnsUdp => "--protocol=udp",
        Message::DnsTcp => "--protocol=tcp",
    };
    let arguments = [
        "explain",
        &from,
        &scene.request(cell).to.to_string(),
        what,
        "-o",
        "json",
    ];
    let home = cell.client.place.cluster();
    let other = match cell.server {
        CONNECTOR => CONNECTOR.place.cluster(),
        _ => 1 - home,
    };
    let (own, peer) = (scene.lab.cluster(home), scene.lab.cluster(other));
    let text = match with_peer {
        true => own.run_cli_with(peer, &arguments).await?,
        false => own.run_cli(&arguments).await?,
    };
    Ok(serde_json::from_str(&text)?)
}

fn judge(plan: Plan, cell: Cell, answer: &Value) -> Option<String> {
    let promise = promise(plan, cell);
    let passes = promise.connects && !(promise.has_http_rules && cell.message == Message::Delete);
    // troubleshooting.md: it sees neither the hosts' firewalls nor the addresses of names.
    let has_host = cell.client == NODE || cell.server.has(Trait::HostNetwork);
    let is_blind = plan.has(Feature::HostFirewall) && has_host
        || cell.client.has(Trait::Named) && cell.server.place == Place::Outside;
    let (verdict, steps) = (&answer["verdict"], &answer["ways"][0]["steps"]);
    let is_right =
        *verdict == if passes { "allowed" } else { "dropped" } || is_blind && *verdict == "unknown";
    let last = promise.egress_gateway.unwrap_or(cell.server.place);
    let is_encrypted = promise.has_wireguard && cell.client.place != last;
    if !is_right {
        let deciding = steps
            .as_array()
            .into_iter()
            .flatten()
            .rfind(|step| step["verdict"] == *verdict);
        Some(format!(
            "explain says {verdict}, {}",
            deciding.unwrap_or(&answer["service"])["text"]
        ))
    } else if steps[1]["encrypted"] != is_encrypted
        || (steps[1]["path"] == "egressGateway") != promise.egress_gateway.is_some()
    {
        Some(format!("explain says {}", steps[1]["text"]))
    } else {
        None
    }
}

pub async fn check(scene: &Scene<'_>, cells: &[Cell], report: &mut Report) -> Result<()> {
    let plan = scene.plan;
    let known = cells.iter().copied().filter(|&cell| {
        let promise = promise(plan, cell);
        matches!(cell.way, Way::Address | Way::ClusterIp)
            && promise.exclusion.is_none()
            && promise.sender == cell.client
            // The connector's clients are no workloads of the mesh.
            && cell.client != CONNECTOR
    });
    for (index, cell) in known.step_by(STRIDE).enumerate() {
        let cell = if index % 3 == 0 { deleting(cell) } else { cell };
        let look = || async move {
            let answer = ask(scene, cell, promise(plan, cell).crosses_clusters).await?;
            // On an overloaded machine, nodes and backends miss probes now and then.
            let text = answer["ways"].to_string();
            let is_unhealthy = text == "[]" || text.contains(" answer");
            anyhow::ensure!(!is_unhealthy, "{answer}");
            Ok(Some(judge(plan, cell, &answer)))
        };
        let fault = until("an explanation", look).await;
        if let Some(fault) = fault.unwrap_or_else(|error| Some(format!("{error:#}"))) {
            report.add(cell, &fault);
        }
    }
    let excluded = cells.iter().filter_map(|&cell| {
        let exclusion = promise(plan, cell).exclusion.or(lost_sender(plan, cell))?;
        Some((exclusion.to_string(), cell))
    });
    for (warning, cell) in BTreeMap::from_iter(excluded) {
        // Warnings come with a node's next report.
        let said = until("the warning", || async {
            let status = scene.lab.cluster(0).try_cli(&["status"]).await?;
            Ok(String::from_utf8_lossy(&status.stdout)
                .contains(&warning)
                .then_some(()))
        });
        if said.await.is_err() {
            report.add(cell, &format!("status does not say that {warning}"));
        }
    }
    Ok(())
}

//! Flows that the demo's own rows have made: sums of them, and single ones as Hubble prints them.

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::report::Measured;
use super::scene::Scene;
use crate::scenario::until_after;

/// Agents report every 10 s.
const REPORTED_SECONDS_MAX: u64 = crate::scenario::WAIT_SECONDS_MAX;
/// The same with sabotage, when there is nothing to wait for.
const SABOTAGED_SECONDS_MAX: u64 = 2;
/// Flows of earlier rows. The demo shows the latest one.
const SHOWN: [[&str; 2]; 3] = [
    ["shop/side-a", "shop/web-a"],
    ["shop/client-a", "shop/web-a"],
    ["shop/client-a", "shop/web-b"],
];

pub async fn summed(scene: &mut Scene) -> Result<Measured> {
    // With sabotage, a workload that does not exist.
    let (client, seconds_max) = if scene.sabotaged() {
        ("nobody", SABOTAGED_SECONDS_MAX)
    } else {
        ("client", REPORTED_SECONDS_MAX)
    };
    let cluster = scene.lab.cluster(0);
    let pairs = until_after(seconds_max, "sums of the rows' flows", || async {
        let arguments = ["flows", "--summary", "--since", "10m", "-o", "json"];
        let text = cluster.run_cli(&arguments).await?;
        let pairs: Vec<Value> = serde_json::from_str(&text)?;
        let across = pairs.iter().any(|pair| {
            let (source, destination) = (&pair["source"], &pair["destination"]);
            source["name"] == client && source["cluster"] == "a" && destination["cluster"] == "b"
        });
        // The network policy of an earlier row.
        let dropped = pairs.iter().any(|pair| {
            pair["source"]["name"] == "side" && pair["dropped"].as_u64().unwrap_or(0) > 0
        });
        Ok((across && dropped).then_some(pairs))
    })
    .await?;
    for [from, to] in SHOWN {
        if let Some(flow) = latest(scene, &["--from", from, "--to", to]).await? {
            scene.flows.push(hubble_line(&flow));
        }
    }
    let count = u32::try_from(pairs.len()).context("number of pairs")?;
    Ok(Measured::new(
        count.into(),
        "pairs",
        format!("{count} pairs of services and workloads, the dropped ones first"),
    ))
}

/// The latest flow of all nodes of cluster a that these flags of `clustermesh flows` choose.
pub async fn latest(scene: &Scene, flags: &[&str]) -> Result<Option<Value>> {
    // Nodes that were too busy end their answer with the number of lost flows.
    let begin: &[&str] = &["flows", "--last", "5", "-o", "json"];
    let arguments = [begin, flags].concat();
    let text = scene.lab.cluster(0).run_cli(&arguments).await?;
    for line in text.lines().rev() {
        let message: Value = serde_json::from_str(line)?;
        if message["flow"].is_object() {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// A flow as `hubble observe` prints it.
pub fn hubble_line(message: &Value) -> String {
    let flow = &message["flow"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let end = |side: &str| {
        let end = &flow[side];
        let place = match end["pod_name"].as_str() {
            Some(pod) => format!("{}/{pod}", text(&end["namespace"])),
            None => text(&flow["IP"][side]),
        };
        let layer4 = flow["l4"].as_object().and_then(|l4| l4.values().next());
        let port = layer4.and_then(|layer4| layer4[format!("{side}_port")].as_u64());
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        let identity = end["identity"].as_u64().unwrap_or(0);
        format!("{place}{port} (ID:{identity})")
    };
    let (source, destination) = (end("source"), end("destination"));
    let ends = match flow["is_reply"].as_bool() {
        Some(false) => format!("{source} -> {destination}"),
        Some(true) => format!("{destination} <- {source}"),
        None => format!("{source} <> {destination}"),
    };
    let verdict = text(&flow["verdict"]);
    let kind = if let Some(kind) = flow["l7"]["type"].as_str() {
        format!("http-{}", kind.to_lowercase())
    } else if verdict == "DROPPED" {
        let reason = text(&flow["drop_reason_desc"]).replace('_', " ");
        let (first, rest) = reason.split_at(reason.len().min(1));
        format!("{first}{}", rest.to_lowercase())
    } else {
        let point = text(&flow["trace_observation_point"]);
        point.to_lowercase().replace('_', "-")
    };
    let time = text(&message["time"]);
    let time = stamp(&time).unwrap_or(time);
    format!(
        "{time}: {ends} {kind} {verdict} ({})",
        text(&flow["Summary"])
    )
}

/// `Dec 22 04:25:26.123` of a time in RFC 3339.
fn stamp(time: &str) -> Option<String> {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let month: usize = time.get(5..7)?.parse().ok()?;
    let month = MONTHS.get(month.checked_sub(1)?)?;
    let day: u8 = time.get(8..10)?.parse().ok()?;
    let clock = time.get(11..19)?;
    let ms = time.get(20..23).unwrap_or("000");
    Some(format!("{month} {day:2} {clock}.{ms}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flows_look_as_hubble_prints_them() {
        let end = |name: &str, identity: u32| json!({"namespace": "shop", "pod_name": name, "identity": identity});
        let mut message = json!({
            "time": "2026-12-02T04:25:26.123456Z",
            "flow": {
                "verdict": "FORWARDED",
                "IP": {"source": "10.1.0.4", "destination": "10.1.0.5"},
                "l4": {"TCP": {"source_port": 40_000, "destination_port": 80}},
                "source": end("web", 65_538),
                "destination": end("db", 65_539),
                "trace_observation_point": "TO_ENDPOINT",
                "is_reply": false,
                "Summary": "TCP Flags: SYN",
            },
        });
        assert_eq!(
            hubble_line(&message),
            "Dec  2 04:25:26.123: shop/web:40000 (ID:65538) -> shop/db:80 (ID:65539) to-endpoint FORWARDED (TCP Flags: SYN)"
        );
        let flow = &mut message["flow"];
        flow["verdict"] = "DROPPED".into();
        flow["drop_reason_desc"] = "POLICY_DENIED".into();
        flow["is_reply"] = Value::Null;
        flow["source"] = json!({"identity": 2});
        assert_eq!(
            hubble_line(&message),
            "Dec  2 04:25:26.123: 10.1.0.4:40000 (ID:2) <> shop/db:80 (ID:65539) Policy denied DROPPED (TCP Flags: SYN)"
        );
    }
}

//! Rows as a table for people.

use super::rows::Row;
use crate::get::GetKind;
use crate::output::Table;

pub fn table(kind: GetKind, rows: &[Row]) -> Table {
    let of_manifest;
    let mut table = Table::new(match kind {
        GetKind::Nodes => &["CLUSTER", "NAME", "ADDRESSES", "POD CIDRS", "VERSION"],
        GetKind::Endpoints => &[
            "CLUSTER",
            "NAMESPACE",
            "NAME",
            "ADDRESS",
            "IDENTITY",
            "NODE",
            "HOST",
        ],
        GetKind::Services => &[
            "CLUSTER",
            "NAMESPACE",
            "NAME",
            "ADDRESSES",
            "PORTS",
            "READY",
            "SCOPE",
            "AFFINITY",
        ],
        GetKind::Identities => &["CLUSTER", "ID", "LABELS"],
        GetKind::Manifest(kind) => {
            let listing = kind.descriptor().listing.as_ref();
            of_manifest = [
                &["CLUSTER"][..],
                listing.map_or(&[][..], |listing| listing.columns),
            ]
            .concat();
            of_manifest.as_slice()
        }
    });
    for row in rows {
        table.row(cells(row));
    }
    table
}

fn cells(row: &Row) -> Vec<String> {
    match row {
        Row::Node(row) => {
            let addresses = row
                .addresses
                .iter()
                .filter(|address| address.role != "CiliumInternalIP");
            let addresses: Vec<&str> = addresses.map(|address| address.address.as_str()).collect();
            vec![
                row.cluster.clone(),
                row.name.clone(),
                addresses.join(","),
                row.pod_cidrs.join(","),
                row.agent_version.clone(),
            ]
        }
        Row::Endpoint(row) => vec![
            row.cluster.clone(),
            row.namespace.clone(),
            row.name.clone(),
            row.address.clone(),
            row.identity.to_string(),
            row.node.clone(),
            row.host_address.clone(),
        ],
        Row::Service(row) => vec![
            row.cluster.clone(),
            row.namespace.clone(),
            row.name.clone(),
            row.addresses.join(","),
            row.ports.join(","),
            format!("{}/{}", row.ready_backends, row.total_backends),
            match (row.global, row.shared) {
                _ if row.excluded => "excluded by ServiceImportPolicy",
                (true, true) => "global",
                (true, false) => "global, not shared",
                (false, true) => "exported",
                (false, false) => "cluster",
            }
            .to_owned()
                + match row.evacuation {
                    Some("evacuated") => ", evacuated",
                    Some("partly") => ", partly evacuated",
                    Some(_) => ", kept despite evacuation",
                    None => "",
                },
            row.affinity.clone(),
        ],
        Row::Identity(row) => vec![
            row.cluster.clone(),
            row.id.to_string(),
            row.labels.join(" "),
        ],
        Row::Manifest(row) => [vec![row.cluster.clone()], row.stored.cells()].concat(),
    }
}

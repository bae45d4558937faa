//! This cluster's CAs and entry points, and the checks of other clusters' CAs.

use clustermesh_ca::{Bundle, Certificate};
use clustermesh_client::trust::read;
use clustermesh_decisions::roster::{Card, Newcomer};
use clustermesh_process::tls::strangers::issuing_authority;
use clustermesh_rpc::v1::MemberCard;
use tonic::Status;

use crate::config::Config;

/// A `clustermesh_decisions::roster::Succession`.
pub(super) fn succeeds(held: &str, offered: &str) -> bool {
    matches!((Bundle::parse(held), Bundle::parse(offered)), (Ok(held), Ok(offered)) if offered.succeeds(&held))
}

/// Whether there is an entry point whose load balancer has no address yet.
pub(super) fn awaits_address(config: &Config) -> bool {
    config.listen_entry.is_some() && config.advertise.endpoints.is_empty()
}

pub(super) fn no_address_yet() -> Status {
    Status::unavailable(
        "the entry point has no address yet: wait for its load balancer, or set entryPoint.address in the chart, or \
         advertise.endpoints in the server's configuration",
    )
}

/// Reads the own card from the files. `claimed` is the one in the roster.
pub(super) fn own(config: &Config, claimed: Option<&Card>) -> Result<Card, Status> {
    let bundle = || -> anyhow::Result<String> {
        let paths = config.server_tls_paths();
        let issuer = Certificate::from_der(&issuing_authority(&paths)?)?;
        let published = claimed.and_then(|card| Bundle::parse(&card.bundle).ok());
        let file = Bundle::parse(&read(&paths.ca)?)?;
        Ok(file.lineage(&issuer, &published.unwrap_or_default()).pem())
    };
    let bundle = bundle().map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
    // Without `listen_entry` the advertised addresses are those of the client port.
    let advertised = config.advertise.endpoints.iter();
    let advertised = advertised.filter(|_| config.listen_entry.is_some());
    let entry_points = match claimed {
        // A new pod learns its address a moment after its start.
        Some(claimed) if awaits_address(config) => claimed.entry_points.clone(),
        _ => advertised
            .map(|endpoint| endpoint.trim_start_matches("https://").to_owned())
            .collect(),
    };
    Ok(Card {
        bundle,
        entry_points,
    })
}

/// The message of a card.
pub(super) fn sent(card: Card, version: u32) -> MemberCard {
    MemberCard {
        bundle: card.bundle,
        entry_points: card.entry_points,
        version,
    }
}

/// The card of a message.
pub(super) fn received(message: MemberCard) -> Card {
    Card {
        bundle: message.bundle,
        entry_points: message.entry_points,
    }
}

pub(super) fn newcomer(name: &str, card: Card) -> Result<Newcomer, Status> {
    let first = Certificate::from_pem(&card.bundle)
        .map_err(|error| Status::invalid_argument(format!("the CAs of {name}: {error}")))?;
    Ok(Newcomer {
        name: name.to_owned(),
        first_ca: first.key_id,
        card,
    })
}

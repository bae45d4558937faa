//! The values of filters that Hubble's API has as numbers or structures. Each error says what was expected.

use clustermesh_api::hubble::flow::{
    DropReason, EventTypeFilter, FlowFilter, HttpHeader, IpVersion, TcpFlags, TrafficDirection,
    Verdict,
};
use clustermesh_api::identity_split::{
    IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE, IDENTITY_WORLD,
};

pub(super) fn identity(text: &str) -> Result<u32, &'static str> {
    match text {
        "host" => Ok(IDENTITY_HOST),
        "world" => Ok(IDENTITY_WORLD),
        "health" => Ok(IDENTITY_HEALTH),
        "remote-node" => Ok(IDENTITY_REMOTE_NODE),
        "ingress" => Ok(IDENTITY_INGRESS),
        _ => text
            .parse()
            .map_err(|_| "expected a number, host, world, health, remote-node or ingress"),
    }
}

pub(super) fn verdict(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let found = Verdict::from_str_name(&text.to_uppercase());
    filter.verdict.push(
        found
            .ok_or("agents record only FORWARDED, DROPPED and AUDIT")?
            .into(),
    );
    Ok(())
}

pub(super) fn drop_reason(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let found = DropReason::from_str_name(&text.to_uppercase());
    let found = found.ok_or("agents record no such reason; see `drop_reason_desc` in `clustermesh flows --dropped -o json`")?;
    filter.drop_reason_desc.push(found.into());
    Ok(())
}

pub(super) fn direction(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let found = TrafficDirection::from_str_name(&text.to_uppercase());
    filter
        .traffic_direction
        .push(found.ok_or("expected ingress or egress")?.into());
    Ok(())
}

pub(super) fn ip_version(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let version = match text
        .to_lowercase()
        .trim_start_matches("ip")
        .trim_start_matches('v')
    {
        "4" => IpVersion::IPv4,
        "6" => IpVersion::IPv6,
        "none" => IpVersion::IpNotUsed,
        _ => return Err("expected v4, v6 or none"),
    };
    filter.ip_version.push(version.into());
    Ok(())
}

pub(super) fn header(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let (key, value) = text.split_once(':').ok_or("expected NAME:VALUE")?;
    let (key, value) = (key.to_owned(), value.to_owned());
    filter.http_header.push(HttpHeader { key, value });
    Ok(())
}

/// The numbers are those of Cilium's monitor API.
pub(super) fn event_type(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let (r#type, sub_type) = match text {
        "drop" => (1, None),
        "trace" => (4, None),
        "trace:to-endpoint" => (4, Some(0)),
        "trace:to-host" => (4, Some(2)),
        "trace:to-overlay" => (4, Some(4)),
        "trace:to-network" => (4, Some(11)),
        "l7" => (129, None),
        "policy-verdict" => {
            return Err(
                "verdicts are no events of their own here; use --drop-reason-desc POLICY_DENIED or --verdict AUDIT",
            );
        }
        _ => {
            return Err(
                "agents record only drop, l7 and trace, with :to-endpoint, :to-host, :to-overlay or :to-network",
            );
        }
    };
    filter.event_type.push(EventTypeFilter {
        r#type,
        match_sub_type: sub_type.is_some(),
        sub_type: sub_type.unwrap_or(0),
    });
    Ok(())
}

pub(super) fn tcp_flags(filter: &mut FlowFilter, text: &str) -> Result<(), &'static str> {
    let mut flags = TcpFlags::default();
    for name in text.to_lowercase().split(',') {
        let flag = match name {
            "fin" => &mut flags.fin,
            "syn" => &mut flags.syn,
            "rst" => &mut flags.rst,
            "psh" => &mut flags.psh,
            "ack" => &mut flags.ack,
            "urg" => &mut flags.urg,
            "ece" => &mut flags.ece,
            "cwr" => &mut flags.cwr,
            "ns" => &mut flags.ns,
            _ => {
                return Err(
                    "expected fin, syn, rst, psh, ack, urg, ece, cwr or ns, separated by commas",
                );
            }
        };
        *flag = true;
    }
    filter.tcp_flags.push(flags);
    Ok(())
}

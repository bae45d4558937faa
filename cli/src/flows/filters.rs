//! The filters of `flows`, with the flags and the meaning that `hubble observe` gives them.
//!
//! `--not` applies to the flag after it. clap's derive loses that order, so the flags are a table.

mod values;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use clustermesh_api::hubble::flow::FlowFilter;

use values::{
    direction, drop_reason, event_type, header, identity, ip_version, tcp_flags, verdict,
};

const NOT: &str = "not";
const HEADING: &str = "Filters (each can be repeated)";

/// A flow is shown if it matches one of `wanted` and none of `unwanted`.
#[derive(Debug)]
pub struct Filters {
    pub wanted: Vec<FlowFilter>,
    pub unwanted: Vec<FlowFilter>,
}

/// The end of a flow that a flag is about.
#[derive(Clone, Copy, PartialEq)]
enum Side {
    Either,
    Source,
    Destination,
}

/// Something that both ends have.
#[derive(Clone, Copy, PartialEq)]
enum Field {
    Namespace,
    Pod,
    Service,
    Fqdn,
    Ip,
    Label,
    Identity,
    Cluster,
    Port,
}

#[derive(Clone, Copy)]
enum Target {
    End(Side, Field),
    /// A condition on the whole flow. The error says what was expected.
    Flow(fn(&mut FlowFilter, &str) -> Result<(), &'static str>),
}

#[derive(Clone, Copy)]
struct Flag {
    /// As `--help` has them, such as `-n namespace` or `from from-pod`. The first long one is its ID.
    names: &'static str,
    /// The name of its value, or `=VALUE` for a switch that stands for this value.
    value: &'static str,
    target: Target,
    help: &'static str,
}

const FROM: &str = "The same, only at the source";
const TO: &str = "The same, only at the destination";

/// The flags for either end, for the source and for the destination.
const ENDS: [([&str; 3], &str, Field, &str); 9] = [
    (
        ["-n namespace", "from-namespace", "to-namespace"],
        "NAME",
        Field::Namespace,
        "Flows from or to pods of this namespace",
    ),
    (
        [
            "-A all-namespaces",
            "from-all-namespaces",
            "to-all-namespaces",
        ],
        "=",
        Field::Namespace,
        "Flows from or to pods of any namespace",
    ),
    (
        ["pod", "from from-pod", "to to-pod"],
        "NAMESPACE/NAME",
        Field::Pod,
        "Flows from or to these pods; the beginning of a name is enough, and NAMESPACE/ means all of its pods",
    ),
    (
        ["service", "from-service", "to-service"],
        "NAMESPACE/NAME",
        Field::Service,
        "Flows from or to these services, by whichever of their backends",
    ),
    (
        ["fqdn", "from-fqdn", "to-fqdn"],
        "NAME",
        Field::Fqdn,
        "Flows from or to addresses outside the mesh with these DNS names; * stands for any text",
    ),
    (
        ["ip", "from-ip", "to-ip"],
        "ADDRESS",
        Field::Ip,
        "Flows from or to this address or CIDR",
    ),
    (
        ["-l label", "from-label", "to-label"],
        "SELECTOR",
        Field::Label,
        "Flows from or to endpoints with these labels, such as app=web or reserved:world",
    ),
    (
        ["identity", "from-identity", "to-identity"],
        "IDENTITY",
        Field::Identity,
        "Flows from or to this identity: a number, host, world, health, remote-node or ingress",
    ),
    (
        ["cluster", "from-cluster", "to-cluster"],
        "NAME",
        Field::Cluster,
        "Flows from or to this cluster",
    ),
];

/// The target for a list of texts, which the agent checks.
macro_rules! texts {
    ($list:ident) => {
        Target::Flow(|filter, text| {
            filter.$list.push(text.to_owned());
            Ok(())
        })
    };
}

const OTHERS: [(&str, &str, Target, &str); 21] = [
    (
        "port to-port",
        "PORT",
        Target::End(Side::Destination, Field::Port),
        "Flows to this port",
    ),
    (
        "from-port",
        "PORT",
        Target::End(Side::Source, Field::Port),
        "Flows from this port",
    ),
    (
        "verdict",
        "VERDICT",
        Target::Flow(verdict),
        "FORWARDED, DROPPED or AUDIT",
    ),
    (
        "dropped",
        "=DROPPED",
        Target::Flow(verdict),
        "Only packets that were dropped",
    ),
    (
        "audited",
        "=AUDIT",
        Target::Flow(verdict),
        "Only packets that passed because the policies that would drop them are in audit mode",
    ),
    (
        "drop-reason-desc",
        "REASON",
        Target::Flow(drop_reason),
        "Drops with Hubble's name for the reason, such as POLICY_DENIED",
    ),
    (
        "-t type",
        "TYPE",
        Target::Flow(event_type),
        "drop, l7, trace, or a part of those such as trace:to-endpoint",
    ),
    (
        "traffic-direction",
        "DIRECTION",
        Target::Flow(direction),
        "ingress or egress",
    ),
    (
        "protocol",
        "PROTOCOL",
        texts!(protocol),
        "tcp, udp, sctp, icmp, or http, kafka and dns for requests and queries",
    ),
    (
        "tcp-flags",
        "FLAGS",
        Target::Flow(tcp_flags),
        "Packets with all these flags, such as syn,ack",
    ),
    (
        "ip-version",
        "VERSION",
        Target::Flow(ip_version),
        "v4, v6 or none",
    ),
    ("-4 ipv4", "=v4", Target::Flow(ip_version), "Only IPv4"),
    ("-6 ipv6", "=v6", Target::Flow(ip_version), "Only IPv6"),
    (
        "http-method",
        "METHOD",
        texts!(http_method),
        "HTTP requests with this method, and their responses",
    ),
    (
        "http-path",
        "REGEX",
        texts!(http_path),
        "The same by a regular expression that matches a part of the path",
    ),
    (
        "http-url",
        "REGEX",
        texts!(http_url),
        "The same for the whole URL",
    ),
    (
        "http-status",
        "STATUS",
        texts!(http_status_code),
        "HTTP responses with this status, such as 404, or 5+ for all from 500 on",
    ),
    (
        "http-header",
        "NAME:VALUE",
        Target::Flow(header),
        "HTTP requests with this header, and their responses; `proxy.flow_headers` of the agents must name it",
    ),
    (
        "trace-id",
        "ID",
        texts!(trace_id),
        "HTTP requests of this trace, and their responses",
    ),
    (
        "dns-query",
        "REGEX",
        texts!(dns_query),
        "DNS queries and answers, by a regular expression that matches a part of the name",
    ),
    (
        "node-name",
        "[CLUSTER/]NODE",
        texts!(node_name),
        "Only what these nodes saw; * stands for any text",
    ),
];

/// The aggregates of `--summary` have nothing for the other flags to match.
const OF_SUMMARY: &str = "namespace from-namespace to-namespace all-namespaces from-all-namespaces to-all-namespaces \
                          from to port verdict dropped audited";

fn flags() -> Vec<Flag> {
    let mut all = Vec::new();
    for ([either, from, to], value, field, help) in ENDS {
        let sides = [
            (either, Side::Either, help),
            (from, Side::Source, FROM),
            (to, Side::Destination, TO),
        ];
        all.extend(sides.map(|(names, side, help)| Flag {
            names,
            value,
            target: Target::End(side, field),
            help,
        }));
    }
    all.extend(OTHERS.map(|(names, value, target, help)| Flag {
        names,
        value,
        target,
        help,
    }));
    all
}

impl Flag {
    fn long_names(self) -> impl Iterator<Item = &'static str> {
        self.names.split(' ').filter(|name| !name.starts_with('-'))
    }

    fn id(self) -> &'static str {
        self.long_names().next().unwrap_or_default()
    }

    fn arg(self) -> Arg {
        let check = move |text: &str| {
            let checked = match self.target {
                Target::End(_, field) => End::default().add(field, text),
                Target::Flow(add) => add(&mut FlowFilter::default(), text),
            };
            checked.map(|()| text.to_owned())
        };
        let mut arg = Arg::new(self.id())
            .long(self.id())
            .visible_aliases(self.long_names().skip(1))
            .short(
                self.names
                    .strip_prefix('-')
                    .and_then(|rest| rest.chars().next()),
            )
            .action(ArgAction::Append)
            .value_parser(check)
            .help_heading(HEADING)
            .help(self.help);
        if !OF_SUMMARY.split(' ').any(|id| id == self.id()) {
            arg = arg.conflicts_with("summary");
        }
        match self.value.strip_prefix('=') {
            Some(implied) => arg.num_args(0).default_missing_value(implied),
            None => arg.value_name(self.value),
        }
    }

    /// Whether the values of both would land in one list, where they would widen the filter instead of narrowing it.
    fn excludes(self, other: Self) -> bool {
        let is_name = |field| matches!(field, Field::Namespace | Field::Pod | Field::Service);
        matches!((self.target, other.target), (Target::End(Side::Either, one), Target::End(side, two))
            if side != Side::Either && (one == two || (is_name(one) && is_name(two))))
    }
}

impl Args for Filters {
    fn augment_args(command: Command) -> Command {
        // Only arguments with values keep the position of each occurrence.
        let not = Arg::new(NOT)
            .long(NOT)
            .action(ArgAction::Append)
            .num_args(0)
            .default_missing_value("")
            .conflicts_with("summary")
            .help_heading(HEADING)
            .help("Inverts the next filter. Flows that match all inverted filters are left out");
        command.args(flags().into_iter().map(Flag::arg)).arg(not)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Filters {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Self::read(matches)
            .map_err(|text| clap::Error::raw(ErrorKind::ArgumentConflict, text + "\n"))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Filters {
    fn read(matches: &ArgMatches) -> Result<Self, String> {
        let places = |id| matches.indices_of(id).into_iter().flatten();
        let mut given = Vec::from_iter(places(NOT).map(|place| (place, None)));
        for flag in flags() {
            let values = matches.get_many::<String>(flag.id()).into_iter().flatten();
            given.extend(places(flag.id()).zip(values.map(|text| Some((flag, text.as_str())))));
        }
        given.sort_by_key(|(place, _)| *place);
        let (mut wanted, mut unwanted) = (Vec::new(), Vec::new());
        let mut given = given.into_iter();
        while let Some((place, filter)) = given.next() {
            if let Some(filter) = filter {
                wanted.push(filter);
                continue;
            }
            // clap gives a flag and its value one position each. A later filter has another argument before it.
            let next = given.next().filter(|(next, _)| *next == place + 2);
            let next = next.and_then(|(_, filter)| filter);
            unwanted.push(
                next.ok_or("a filter must follow each --not; that for nodes is --node-name")?,
            );
        }
        Ok(Self {
            wanted: alternatives(&wanted)?,
            unwanted: match unwanted.is_empty() {
                true => Vec::new(),
                false => alternatives(&unwanted)?,
            },
        })
    }
}

/// The filters of which a flow must match one. All flags for either end mean the same end.
fn alternatives(given: &[(Flag, &str)]) -> Result<Vec<FlowFilter>, String> {
    for (one, _) in given {
        if let Some((other, _)) = given.iter().find(|(other, _)| one.excludes(*other)) {
            let (one, other) = (one.id(), other.id());
            return Err(format!(
                "--{one} is for either end, and cannot be combined with --{other}; use --from-{one} or --to-{one}"
            ));
        }
    }
    let mut filters = vec![
        filter(given, Side::Source)?,
        filter(given, Side::Destination)?,
    ];
    filters.dedup();
    Ok(filters)
}

fn filter(given: &[(Flag, &str)], either: Side) -> Result<FlowFilter, String> {
    let (mut flow, mut from, mut to) = (FlowFilter::default(), End::default(), End::default());
    for (flag, text) in given {
        match flag.target {
            Target::Flow(add) => add(&mut flow, text),
            Target::End(Side::Source, field) => from.add(field, text),
            Target::End(Side::Either, field) if either == Side::Source => from.add(field, text),
            Target::End(_, field) => to.add(field, text),
        }?;
    }
    from.apply_namespaces()?;
    to.apply_namespaces()?;
    Ok(FlowFilter {
        source_pod: from.pods,
        source_service: from.services,
        source_fqdn: from.fqdns,
        source_ip: from.ips,
        source_label: from.labels,
        source_identity: from.identities,
        source_cluster_name: from.clusters,
        source_port: from.ports,
        destination_pod: to.pods,
        destination_service: to.services,
        destination_fqdn: to.fqdns,
        destination_ip: to.ips,
        destination_label: to.labels,
        destination_identity: to.identities,
        destination_cluster_name: to.clusters,
        destination_port: to.ports,
        ..flow
    })
}

#[derive(Default)]
struct End {
    /// An empty one stands for any.
    namespaces: Vec<String>,
    pods: Vec<String>,
    services: Vec<String>,
    fqdns: Vec<String>,
    ips: Vec<String>,
    labels: Vec<String>,
    identities: Vec<u32>,
    clusters: Vec<String>,
    ports: Vec<String>,
}

impl End {
    fn add(&mut self, field: Field, text: &str) -> Result<(), &'static str> {
        match field {
            Field::Namespace => self.namespaces.push(text.to_owned()),
            Field::Pod => self.pods.push(text.to_owned()),
            Field::Service => self.services.push(text.to_owned()),
            Field::Fqdn => self.fqdns.push(text.to_owned()),
            Field::Ip => self.ips.push(text.to_owned()),
            Field::Label => self.labels.push(text.to_owned()),
            Field::Identity => self.identities.push(identity(text)?),
            Field::Cluster => self.clusters.push(text.to_owned()),
            Field::Port => {
                let port: u16 = text.parse().map_err(|_| "expected 0 to 65535")?;
                self.ports.push(port.to_string());
            }
        }
        Ok(())
    }

    /// Hubble's API has no filter for namespaces. They go before the names of pods and services.
    fn apply_namespaces(&mut self) -> Result<(), String> {
        if self.namespaces.is_empty() {
            return Ok(());
        }
        if self.pods.is_empty() && self.services.is_empty() {
            self.pods.push(String::new());
        }
        for names in [&mut self.pods, &mut self.services] {
            for name in std::mem::take(names) {
                match name.split_once('/') {
                    None => names.extend(self.namespaces.iter().map(|of| format!("{of}/{name}"))),
                    Some((own, _))
                        if self.namespaces.iter().any(|of| of.is_empty() || of == own) =>
                    {
                        names.push(name)
                    }
                    Some(_) => {
                        return Err(format!(
                            "{name} is not in the namespace {}",
                            self.namespaces.join(" or ")
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! Questions of the page, read from a path and its parameters, which are checked.

use clustermesh_api::hubble::flow::{FlowFilter, Verdict};
use clustermesh_api::hubble::observer::GetFlowsRequest;
use clustermesh_api::identity_split::{IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_REMOTE_NODE};
use clustermesh_api::runtime::InspectRequest;
use percent_encoding::percent_decode_str;

use crate::global::parse_life;
use crate::history::{HistoryArgs, parse_object};
use crate::runtime::parse_workload;
use crate::service::checked_name;

/// Longest value of a parameter.
const VALUE_BYTES_MAX: usize = 256;
/// Entries of the timeline.
const ENTRIES_MAX: u32 = 200;
/// Protocols, by the names that agents use.
const PROTOCOLS: [&str; 4] = ["tcp", "udp", "sctp", "icmp"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Clusters, nodes, services, and what is wrong.
    Mesh,
    /// All pairs of this cluster; without one, the pairs of the mesh that are not ok.
    Pairs(Option<String>),
    /// The backends of one service.
    Service { namespace: String, name: String },
    /// The latest flows.
    Flows(Wanted),
    /// The process tree of one workload.
    Processes(InspectRequest),
    /// The latest changes and events.
    History(HistoryArgs),
}

/// A filter for flows; an empty field matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// `NAMESPACE/NAME`, of which the beginning is enough.
    pub from: String,
    pub to: String,
    pub port: Option<u16>,
    pub protocol: String,
    /// Only what this node saw.
    pub node: String,
    pub dropped: bool,
    /// The opposite direction, too: answers.
    pub both: bool,
}

impl Question {
    /// `None` if there is no such path.
    pub fn parse(path: &str, query: &str) -> Result<Option<Self>, String> {
        let parameters = parameters(query)?;
        match path {
            "/api/mesh" => {
                none_but(&parameters, &[])?;
                Ok(Some(Self::Mesh))
            }
            "/api/pairs" => {
                none_but(&parameters, &["cluster"])?;
                let cluster = parameters.into_iter().next().map(|(_, value)| value);
                Ok(Some(Self::Pairs(cluster)))
            }
            "/api/service" => {
                none_but(&parameters, &["name"])?;
                let name = parameters.first().map_or("", |(_, value)| value.as_str());
                let (namespace, name) = checked_name(name).map_err(|error| error.to_string())?;
                Ok(Some(Self::Service {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                }))
            }
            "/api/processes" => {
                none_but(&parameters, &["workload"])?;
                let name = parameters.first().map_or("", |(_, value)| value.as_str());
                Ok(Some(Self::Processes(parse_workload(name)?)))
            }
            "/api/history" => {
                none_but(&parameters, &["object", "since", "pods"])?;
                let value = |name: &str| {
                    parameters
                        .iter()
                        .find(|(key, _)| key == name)
                        .map(|(_, value)| value.as_str())
                };
                Ok(Some(Self::History(HistoryArgs {
                    object: value("object").map(parse_object).transpose()?,
                    since: value("since").map(parse_life).transpose()?,
                    namespace: None,
                    all_namespaces: false,
                    last: ENTRIES_MAX,
                    pods: value("pods").is_some(),
                })))
            }
            "/api/flows" => Wanted::of(parameters).map(|wanted| Some(Self::Flows(wanted))),
            _ => Ok(None),
        }
    }
}

fn none_but(parameters: &[(String, String)], known: &[&str]) -> Result<(), String> {
    match parameters
        .iter()
        .find(|(key, _)| !known.contains(&key.as_str()))
    {
        Some((key, _)) => Err(format!("there is no parameter {key:?}")),
        None => Ok(()),
    }
}

impl Wanted {
    fn of(parameters: Vec<(String, String)>) -> Result<Self, String> {
        let mut wanted = Self::default();
        for (key, value) in parameters {
            match key.as_str() {
                "from" => wanted.from = value,
                "to" => wanted.to = value,
                "node" => wanted.node = value,
                "dropped" => wanted.dropped = value == "1",
                "both" => wanted.both = value == "1",
                "protocol" if PROTOCOLS.contains(&value.as_str()) => wanted.protocol = value,
                "protocol" => {
                    return Err(format!("protocol {value:?} is not tcp, udp, sctp or icmp"));
                }
                "port" => {
                    let port = value.parse::<u16>();
                    let port = port.map_err(|_| format!("port {value:?} is not 0 to 65535"))?;
                    wanted.port = Some(port);
                }
                _ => return Err(format!("there is no parameter {key:?}")),
            }
        }
        Ok(wanted)
    }

    /// Whether it matches all flows.
    pub fn is_all(&self) -> bool {
        let both = self.both;
        *self
            == Self {
                both,
                ..Self::default()
            }
    }

    /// The request to every agent: its latest `flows_max` flows that match.
    pub fn request(&self, flows_max: u64) -> GetFlowsRequest {
        let list = |text: &str| match text {
            "" => Vec::new(),
            text => vec![text.to_owned()],
        };
        let port: Vec<String> = self.port.iter().map(u16::to_string).collect();
        let there = FlowFilter {
            source_pod: list(&self.from),
            destination_pod: list(&self.to),
            destination_port: port.clone(),
            protocol: list(&self.protocol),
            verdict: match self.dropped {
                true => vec![Verdict::Dropped.into()],
                false => Vec::new(),
            },
            ..FlowFilter::default()
        };
        let back = FlowFilter {
            source_pod: list(&self.to),
            destination_pod: list(&self.from),
            source_port: port,
            destination_port: Vec::new(),
            ..there.clone()
        };
        let whitelist = if self.both && back != there {
            vec![there, back]
        } else {
            vec![there]
        };
        GetFlowsRequest {
            number: flows_max,
            whitelist,
            blacklist: match self.protocol.as_str() {
                "icmp" => Vec::new(),
                _ => probes().into(),
            },
            ..GetFlowsRequest::default()
        }
    }
}

/// Matches the agents' echo requests and their replies, which would crowd out all other flows. One end is enough, because
/// agents also probe pods, and a VM's probes have its workload's identity. Drops at a workload are evidence,
/// and stay. Those between nodes are normal while one joins, and raise a condition if they last.
fn probes() -> [FlowFilter; 3] {
    let nodes = vec![IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_HEALTH];
    let icmp = FlowFilter {
        protocol: vec!["icmp".to_owned()],
        verdict: vec![Verdict::Forwarded.into()],
        ..FlowFilter::default()
    };
    [
        FlowFilter {
            source_identity: nodes.clone(),
            destination_identity: nodes.clone(),
            verdict: Vec::new(),
            ..icmp.clone()
        },
        FlowFilter {
            source_identity: nodes.clone(),
            ..icmp.clone()
        },
        FlowFilter {
            destination_identity: nodes,
            ..icmp
        },
    ]
}

/// Pairs of a query; a field that was left empty is left out.
fn parameters(query: &str) -> Result<Vec<(String, String)>, String> {
    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Some(key), Some(value)) = (decoded(key), decoded(value)) else {
            return Err(format!("{pair:?} is not a parameter"));
        };
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("{key:?} is longer than {VALUE_BYTES_MAX} bytes"));
        }
        if !value.is_empty() {
            parameters.push((key, value));
        }
    }
    Ok(parameters)
}

/// Text without the escapes of URLs; `None` if they are not UTF-8.
fn decoded(text: &str) -> Option<String> {
    let text = text.replace('+', " ");
    Some(percent_decode_str(&text).decode_utf8().ok()?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(query: &str) -> Result<Wanted, String> {
        match Question::parse("/api/flows", query)? {
            Some(Question::Flows(wanted)) => Ok(wanted),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_form_becomes_filters_for_both_directions() {
        let wanted = flows("from=shop%2Fweb&to=&port=5432&protocol=tcp&dropped=1&both=1").unwrap();
        let request = wanted.request(50);
        assert_eq!(request.number, 50);
        let [there, back] = &request.whitelist[..] else {
            panic!("{request:?}");
        };
        assert_eq!(there.source_pod, ["shop/web"]);
        assert_eq!(there.destination_port, ["5432"]);
        assert_eq!(back.destination_pod, ["shop/web"]);
        assert_eq!(back.source_port, ["5432"]);
        for filter in [there, back] {
            assert_eq!(filter.protocol, ["tcp"]);
            assert_eq!(filter.verdict, [i32::from(Verdict::Dropped)]);
        }
        assert!(back.source_pod.is_empty() && back.destination_port.is_empty());
        assert!(!wanted.is_all());
        // Without a source, a destination and a port, one filter matches both directions.
        let all = flows("both=1").unwrap();
        assert_eq!(all.request(1).whitelist.len(), 1);
        assert!(all.is_all());
    }

    #[test]
    fn what_means_nothing_is_refused_by_name() {
        for (path, query, said) in [
            ("/api/flows", "port=70000", "port"),
            ("/api/flows", "protocol=ip", "protocol"),
            ("/api/flows", "color=red", "color"),
            ("/api/flows", "from=%ff", "from=%ff"),
            ("/api/mesh", "x=1", "\"x\""),
            ("/api/service", "name=Shop%2Fcart", "Shop"),
            ("/api/service", "", "name"),
            ("/api/pairs", "name=west", "name"),
        ] {
            let error = Question::parse(path, query).unwrap_err();
            assert!(error.contains(said), "{path}?{query}: {error}");
        }
        let long = format!("from={}", "a".repeat(VALUE_BYTES_MAX + 1));
        assert!(flows(&long).unwrap_err().contains("longer"));
    }

    #[test]
    fn a_service_has_a_namespace() {
        let question = Question::parse("/api/service", "name=shop%2Fcart").unwrap();
        let (namespace, name) = ("shop".to_owned(), "cart".to_owned());
        assert_eq!(question, Some(Question::Service { namespace, name }));
        assert_eq!(Question::parse("/api/other", "").unwrap(), None);
    }
}

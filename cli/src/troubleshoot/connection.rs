//! `troubleshoot FROM TO`: gathers evidence about one connection, from the records and from real packets.

mod blame;
mod clients;
mod destination;
mod evidence;
mod judge;
mod report;
mod responses;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Error, Result, bail, ensure};
use clap::{Args, ValueEnum};
use clustermesh_client::Client;
use clustermesh_conditions::Verdict;
use clustermesh_explain::{self as explained, Explanation, Fault, Name, Question, Side, World};
use clustermesh_node_core::diagnosis::{BACKENDS_MAX, Call, Dial, Resolve};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::policy::{HttpSample, Sample};
use clustermesh_node_core::records::{PROTOCOL_UDP, ServiceName};
use tokio::time::{sleep, timeout};

use crate::connect::{config, connect, explain};
use crate::diagnosis::{self, Agent, Agents};
use crate::global::{GlobalArgs, Output, parse_life};
use crate::service::excluded::Excluded;
use crate::{conditions, output};
use clients::Search;
use destination::{Destination, Request};
use evidence::Evidence;
use report::{Finding, Step};

/// Leaves a second of the promised ten for the start and the report.
const TIMEOUT: Duration = Duration::from_secs(9);
/// A peer that is down must not delay the verdict.
const DENIALS_TIMEOUT: Duration = Duration::from_secs(2);
const DENIALS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default, Args)]
pub struct ConnectionArgs {
    /// The destination: a DNS name or URL as the application writes it, NAMESPACE/SERVICE, NAMESPACE/POD, a VM, or an address. PORT is a number or a name. An http:// URL gets a GET request
    #[arg(value_name = "TO[:PORT]")]
    pub to: Option<String>,
    /// Protocol of that connection
    #[arg(long, value_enum, default_value_t)]
    protocol: Protocol,
    /// Time limit for checking that connection [default: 9s]
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Protocol {
    /// Handshakes
    #[default]
    Tcp,
    /// Empty datagrams
    Udp,
}

pub async fn run(global: &GlobalArgs, first: &str, args: &ConnectionArgs) -> Result<()> {
    // Wrong flags and names are an error, not a finding.
    config(global)?;
    let from: Option<Name> = args.to.as_ref().map(|_| first.parse()).transpose()?;
    let to = args.to.as_deref().unwrap_or(first);
    let destination = destination::parse(to)?;
    ensure!(
        from.is_some() || matches!(destination.target.name, Name::Long(..)),
        "name a source too, as in `clustermesh troubleshoot NAMESPACE/POD {to}`"
    );
    let mut evidence = Evidence {
        from: from
            .as_ref()
            .map_or_else(|| "a pod".to_owned(), Name::to_string),
        to: to.to_owned(),
        is_source_chosen: from.is_none(),
        is_udp: args.protocol == Protocol::Udp,
        request: destination.request.clone(),
        ..Evidence::default()
    };
    let limit = args.timeout.unwrap_or(TIMEOUT);
    let gathered = timeout(limit, gather(global, from, destination, &mut evidence)).await;
    evidence.obstacles.extend(match gathered {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(
            Step::Client
                .unknown(explain(global, &error))
                .remedy("run `clustermesh troubleshoot` alone, which checks the way to the server"),
        ),
        Err(_) if evidence.dialled.is_some() => None,
        Err(_) => Some(
            Step::Client
                .unknown(format!(
                    "the server or the agent has not answered within {} s",
                    limit.as_secs()
                ))
                .remedy("run `clustermesh troubleshoot` alone; in a large mesh, raise --timeout"),
        ),
    });
    let report = judge::judge(&evidence);
    match global.output {
        Output::Json => output::json(&report.to_json())?,
        Output::Table => output::print(&report.to_text())?,
    }
    match report.verdict() {
        Verdict::Ok | Verdict::Warning => Ok(()),
        Verdict::Unknown => bail!("it is unknown whether the connection works"),
        Verdict::Failing => bail!("the connection fails"),
    }
}

/// Fills `evidence` step by step, so that a timeout leaves what is known by then.
async fn gather(
    global: &GlobalArgs,
    from: Option<Name>,
    destination: Destination,
    evidence: &mut Evidence,
) -> Result<()> {
    let server = connect(global).await?;
    evidence.status = server.mesh_status().await?;
    evidence.conditions = conditions::of_server(&evidence.status).entries;
    let world = crate::explain::world(&server).await?;
    if let name @ Name::Long(..) = &destination.target.name {
        evidence.service = Some(name.to_string());
    }
    let check = Check {
        global,
        server,
        world,
        from,
        destination,
    };
    let mut clients = match &check.from {
        Some(name) => Vec::from_iter(check.world.sender(name)),
        None => choose_clients(&check, evidence).await,
    };
    let source = match check_source(&check.world, check.from.as_ref(), clients.first().cloned()) {
        Ok(source) => source,
        Err(obstacle) => {
            evidence.obstacles.push(obstacle);
            return Ok(());
        }
    };
    let (spares, mut second) = (clients.split_off(1), evidence.clone());
    evidence.has_untried_clients = !spares.is_empty();
    send_from(&check, &source, evidence).await?;
    if let Some((namespace, name)) = evidence.service.as_ref().and_then(|id| id.split_once('/')) {
        evidence.excluded = Excluded::ask(&check.server, &evidence.status, namespace, name).await?;
        second.excluded = evidence.excluded.clone();
    }
    if spares.is_empty() || !judge::judge(evidence).is_denial() {
        return Ok(());
    }
    let Some(dial) = evidence
        .explanation
        .as_ref()
        .and_then(|explanation| plan(explanation, evidence))
    else {
        return Ok(());
    };
    let agents = Agents::of(global, &check.server, &source.cluster).await?;
    match clients::first_to_pass(&agents, &dial, spares).await {
        Search::Passes(client) => {
            second.denied_client = Some(source.name);
            *evidence = second;
            send_from(&check, &client, evidence).await?;
        }
        Search::AllDenied => evidence.has_untried_clients = false,
        Search::Incomplete => {}
    }
    Ok(())
}

/// The parts of a check that are the same for each client.
struct Check<'a> {
    global: &'a GlobalArgs,
    server: Client,
    world: World,
    from: Option<Name>,
    destination: Destination,
}

/// Returns the best client first. If this cluster's policies deny all, it returns one, whose check shows that.
async fn choose_clients(check: &Check<'_>, evidence: &mut Evidence) -> Vec<Side> {
    let Check {
        server,
        world,
        destination,
        ..
    } = check;
    let Name::Long(namespace, name) = &destination.target.name else {
        return Vec::new();
    };
    let service = ServiceName {
        namespace: namespace.as_str().into(),
        name: name.as_str().into(),
    };
    let mut all = world.clients_for(&service);
    // Flows only improve the order.
    let traffic = server
        .traffic(clients::TRAFFIC_MINUTES, false)
        .await
        .unwrap_or_default();
    let pairs = traffic
        .clusters
        .into_iter()
        .flat_map(|cluster| cluster.pairs);
    clients::prefer_callers(&mut all, &service, pairs.collect());
    let example = all
        .first()
        .filter(|_| world.has_policies())
        .and_then(|first| {
            let question = Question {
                source: first.name.parse().ok()?,
                destination: destination.target.clone(),
                protocol: evidence.protocol(),
                request: None,
            };
            explain_call(world, question, destination.port_name.as_deref(), evidence).ok()
        });
    let Some(example) = example else {
        return all;
    };
    // The first, its spares, and one that shows whether any remain.
    let admitted = explained::admitted(
        world,
        &example,
        evidence.protocol(),
        &all,
        clients::SPARES_MAX + 2,
    );
    // A backend would reach itself, and hide the denial.
    all.sort_by_key(|client| {
        example
            .ways
            .iter()
            .any(|way| way.to.address == client.address)
    });
    all.truncate(1);
    if admitted.is_empty() { all } else { admitted }
}

async fn send_from(check: &Check<'_>, source: &Side, evidence: &mut Evidence) -> Result<()> {
    let Check {
        global,
        server,
        world,
        from,
        destination,
    } = check;
    let mut to = destination.target.clone();
    output::note(&format!("clustermesh: sending from {source}"));
    evidence.from.clone_from(&source.name);
    evidence.source = Some(source.clone());
    let connecting = async {
        Agents::of(global, server, &source.cluster)
            .await?
            .connect(&source.node)
            .await
    };
    let mut agent: Option<Agent> = of_agent(global, connecting.await, evidence);

    if let Name::Short(host) = &to.name {
        evidence.service = meant_service(host, &source.name);
        evidence.has_vip = evidence
            .service_name()
            .is_some_and(|name| world.has_vip(&name));
        if let Some(agent) = &mut agent {
            let question = Resolve {
                pod: source.name.clone(),
                name: host.clone(),
            };
            evidence.resolved = of_agent(global, agent.resolve(&question).await, evidence);
        }
        match evidence
            .resolved
            .as_ref()
            .and_then(|resolved| resolved.address)
        {
            Some(address) => to.name = Name::Address(address),
            // A VM often has its Service's name, and then the application means the Service.
            None if world.has_machine(host)
                && !evidence
                    .service_name()
                    .is_some_and(|name| world.has_service(&name)) =>
            {
                evidence.resolved = None
            }
            None => return Ok(()),
        }
    }

    let question = Question {
        // By its name, so that the destination decides the address family.
        source: match from {
            Some(address @ Name::Address(_)) => address.clone(),
            _ => source.name.parse()?,
        },
        destination: to,
        protocol: evidence.protocol(),
        request: None,
    };
    let explanation =
        match explain_call(world, question, destination.port_name.as_deref(), evidence) {
            Ok(explanation) => explanation,
            Err(obstacle) => {
                evidence.obstacles.push(obstacle);
                return Ok(());
            }
        };
    if let Some(service) = &explanation.service {
        evidence.service = Some(service.name.clone());
    }
    let dial = plan(&explanation, evidence);
    evidence.explanation = Some(explanation);
    if let (Some(agent), Some(dial)) = (&mut agent, dial) {
        if let Err(error) = dial.check() {
            evidence.obstacles.push(
                Step::Connection
                    .unknown(error.to_string())
                    .remedy("name another destination"),
            );
            return Ok(());
        }
        evidence.dialled = of_agent(global, agent.dial(&dial).await, evidence);
    }
    // A drop takes up to two seconds to reach a server, and none may ever come.
    let _ = timeout(DENIALS_TIMEOUT, async {
        while awaits_denial(evidence) {
            let Ok(answer) = server.denials(true).await else {
                return;
            };
            evidence.denials = answer.clusters;
            sleep(DENIALS_INTERVAL).await;
        }
    })
    .await;
    Ok(())
}

/// Finds the port's number, explains the connection, and notes whether L7 rules refuse the request.
fn explain_call(
    world: &World,
    mut question: Question,
    port_name: Option<&str>,
    evidence: &mut Evidence,
) -> Result<Explanation, Finding> {
    if let Some(name) = port_name {
        let ports = world.named_ports(&question.destination.name);
        let Some(&(protocol, port)) = ports.get(name) else {
            let known = Vec::from_iter(ports.into_keys());
            return Err(Step::Service.fails(
                format!(
                    "{} has no port named {name}; its named ports are {known:?}",
                    question.destination.name
                ),
                "correct the destination, or give the port's number",
            ));
        };
        evidence.is_udp = protocol == PROTOCOL_UDP;
        (question.protocol, question.destination.port) = (evidence.protocol(), Some(port));
    }
    let unexplained = |fault: Fault| judge::unexplained(&fault);
    let found = from_records(world, question.clone(), evidence).map_err(unexplained)?;
    let has_rules = found
        .ways
        .iter()
        .flat_map(|way| &way.steps)
        .any(|step| !step.rules.is_empty());
    // The handshakes pass whatever the rules say, so they are judged without the request.
    if let Some(request) = evidence.request.clone().filter(|_| has_rules) {
        question.request = Some(match request {
            Request::Tls(name) => Sample::ServerName(name),
            Request::Http(get) => Sample::Http(HttpSample {
                method: "GET".to_owned(),
                host: get.host,
                target: get.target,
                headers: Some(Vec::new()),
            }),
        });
        let judged = from_records(world, question, evidence).map_err(unexplained)?;
        let mut steps = judged.ways.into_iter().flat_map(|way| way.steps);
        evidence.refusal = steps
            .find(|step| step.verdict == explained::Verdict::Dropped && !step.rules.is_empty());
    }
    Ok(found)
}

/// Explains the connection. Without a port, a Service that has no TCP port is tried by UDP.
fn from_records(
    world: &World,
    mut question: Question,
    evidence: &mut Evidence,
) -> Result<Explanation, Fault> {
    if let Some(name) = evidence.service_name() {
        let mut of_service = question.clone();
        of_service.destination.name = name;
        // The pod's resolver may have given the name another meaning.
        let is_meant = |found: &Explanation| match question.destination.name {
            Name::Address(address) => found.ways.iter().any(|way| way.to.address == address),
            _ => true,
        };
        if let Some(found) = explained::explain_headless(world, &of_service).filter(is_meant) {
            return Ok(found);
        }
    }
    let worlds = std::slice::from_ref(world);
    let found = explained::explain(worlds, &question)?;
    if question.destination.port.is_some()
        || found
            .service
            .as_ref()
            .is_none_or(|service| service.port.is_some())
    {
        return Ok(found);
    }
    evidence.is_udp = true;
    question.protocol = evidence.protocol();
    explained::explain(worlds, &question)
}

/// Whether a peer's policy may be why a backend is silent.
fn awaits_denial(evidence: &Evidence) -> bool {
    evidence.ways().iter().any(|way| {
        let is_silent = evidence.probed(way).is_some_and(|probed| {
            probed.echoes != Some(0) && probed.calls.iter().all(|call| *call == Call::Silent)
        });
        is_silent && way.verdict == explained::Verdict::Unknown && !blame::is_denied(evidence, way)
    })
}

/// The records still tell something without the agent, so its failure is only noted.
fn of_agent<T>(global: &GlobalArgs, answer: Result<T>, evidence: &mut Evidence) -> Option<T> {
    let note = |error: Error| {
        let node = evidence
            .source
            .as_ref()
            .map_or("", |source| source.node.as_str());
        let remedy = match diagnosis::is_denied(&error) {
            true => {
                "use the role of an operator or responder; `clustermesh explain` sends nothing, and works for readers"
            }
            false => {
                "check that agent with `clustermesh-node status` or `clustermesh-vm doctor`, or name a pod on another node"
            }
        };
        let text = format!("node {node} sends nothing: {}", explain(global, &error));
        evidence
            .obstacles
            .push(Step::Client.unknown(text).remedy(remedy));
    };
    answer.map_err(note).ok()
}

fn check_source(world: &World, from: Option<&Name>, found: Option<Side>) -> Result<Side, Finding> {
    match found.filter(|side| !side.name.is_empty()) {
        Some(side) if side.cluster == world.cluster() => Ok(side),
        Some(side) => Err(Step::Client
            .unknown(format!("{} runs in cluster {}", side.name, side.cluster))
            .remedy("run this command with the --context or --endpoint of that cluster")),
        None => {
            let name = from.map_or_else(|| "that could send".to_owned(), Name::to_string);
            Err(Step::Client
                .unknown(format!("cluster {} has no pod or VM {name}", world.cluster()))
                .remedy("name one that `clustermesh get endpoints` lists; nodes and pods with hostNetwork cannot be sources"))
        }
    }
}

/// The Service that a DNS name would stand for. Its conditions may say why the name does not resolve.
fn meant_service(host: &str, pod: &str) -> Option<String> {
    let mut labels = host.split('.');
    let name = labels.next()?;
    Some(format!(
        "{}/{name}",
        labels.next().or(pod.split('/').next())?
    ))
}

/// The packets to send; `None` if there is no port for them.
fn plan(explanation: &Explanation, evidence: &Evidence) -> Option<Dial> {
    let to = match (&explanation.service, explanation.ways.first()) {
        (Some(service), _) => SocketAddr::new(service.address, service.port?),
        (None, way) => SocketAddr::new(way?.to.address, way?.port?),
    };
    // A backend of the other family is reached only through the Service.
    let ways = Vec::from_iter(
        explanation
            .ways
            .iter()
            .filter(|way| way.to.address.is_ipv4() == to.is_ipv4()),
    );
    // They are sorted by address, so even steps meet all clusters and many nodes.
    let sample = ways
        .iter()
        .step_by(ways.len().div_ceil(BACKENDS_MAX).max(1));
    let backends = sample.filter_map(|way| {
        let node = NodeName {
            cluster: way.to.cluster.as_str().into(),
            node: way.to.node.as_str().into(),
        };
        Some((SocketAddr::new(way.to.address, way.port?), node))
    });
    Some(Dial {
        pod: explanation.source.name.clone(),
        to,
        is_udp: evidence.is_udp,
        request: match &evidence.request {
            Some(Request::Http(get)) => Some(get.clone()),
            _ => None,
        },
        backends: backends.collect(),
    })
}

#[cfg(test)]
mod tests;

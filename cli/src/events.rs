//! `events`: what the processes of pods and VMs did, asked of every node's agent.

use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::runtime::{Parts, QueryRequest};
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::{
    EventType, Filter, GetEventsRequest, GetEventsResponse, KprobeAction, Timestamp,
};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::connect;
use crate::flows::{self, AGENT_PORT, LAST_MAX, Others, Question, timestamp};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// New events as they come, until interrupted
    #[arg(short, long, conflicts_with_all = ["last", "since"])]
    follow: bool,
    /// Number of latest events [default: 20]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=LAST_MAX))]
    last: Option<u64>,
    /// Only events not older than this: a number with ms, s or m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    since: Option<Duration>,
    /// Pods of this namespace
    #[arg(short, long, conflicts_with = "pod")]
    namespace: Option<String>,
    /// Pods of all namespaces, which is the default. It overrides --namespace
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// These pods; the beginning of a name is enough; can be repeated, as all that follow
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_pod)]
    pod: Vec<(String, String)>,
    /// Binaries whose path matches this regular expression
    #[arg(long, value_name = "REGEX")]
    binary: Vec<String>,
    /// Processes whose arguments match this regular expression
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    arguments: Vec<String>,
    /// Processes with a parent or further ancestor whose binary matches this regular expression
    #[arg(long, value_name = "REGEX")]
    ancestor: Vec<String>,
    /// Containers, or systemd units of VMs, whose name matches this regular expression
    #[arg(long, value_name = "REGEX")]
    container: Vec<String>,
    /// Events of this type
    #[arg(long, value_enum)]
    r#type: Vec<Kind>,
    /// Matches of this TracingPolicy
    #[arg(long, value_name = "NAME")]
    policy: Vec<String>,
    /// Only what this node saw
    #[arg(long)]
    node: Vec<String>,
    /// Port on which the agents listen: `hubble.port` in their configuration
    #[arg(long, value_name = "PORT", default_value_t = AGENT_PORT)]
    agent_port: u16,
    #[command(flatten)]
    others: Others,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Exec,
    Exit,
    /// A match of any TracingPolicy
    Policy,
}

fn parse_pod(text: &str) -> Result<(String, String), &'static str> {
    let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    let parts = text.split_once('/');
    let parts = parts.filter(|(_, name)| name.bytes().all(is_of_name));
    let (namespace, name) = parts.ok_or("expected NAMESPACE/NAME")?;
    Ok((namespace.to_owned(), name.to_owned()))
}

impl EventsArgs {
    fn request(&self, now: SystemTime) -> QueryRequest {
        let types = self.r#type.iter().flat_map(|kind| match kind {
            Kind::Exec => &[EventType::ProcessExec][..],
            Kind::Exit => &[EventType::ProcessExit][..],
            Kind::Policy => &[
                EventType::ProcessKprobe,
                EventType::ProcessTracepoint,
                EventType::ProcessLsm,
            ][..],
        });
        let base = Filter {
            namespace: Vec::from_iter(self.namespace.clone().filter(|_| !self.all_namespaces)),
            binary_regex: self.binary.clone(),
            arguments_regex: self.arguments.clone(),
            ancestor_binary_regex: self.ancestor.clone(),
            container_name_regex: self.container.clone(),
            event_set: types.map(|of| i32::from(*of)).collect(),
            policy_names: self.policy.clone(),
            ..Filter::default()
        };
        let of_pods = self.pod.iter().map(|(namespace, name)| Filter {
            namespace: vec![namespace.clone()],
            pod_regex: vec![format!("^{}", name.replace('.', r"\."))],
            ..base.clone()
        });
        let mut allow_list: Vec<Filter> = of_pods.collect();
        if allow_list.is_empty() {
            allow_list.push(base);
        }
        QueryRequest {
            filters: Some(GetEventsRequest {
                allow_list,
                ..GetEventsRequest::default()
            }),
            last: match (self.last, self.since) {
                _ if self.follow => 0,
                (Some(last), _) => last,
                (None, Some(_)) => LAST_MAX,
                (None, None) => 20,
            },
            since: self
                .since
                .and_then(|age| now.checked_sub(age))
                .map(timestamp),
            follow: self.follow,
        }
    }
}

impl Question for QueryRequest {
    type Answer = GetEventsResponse;

    fn follows(&self) -> bool {
        self.follow
    }

    fn resume_at(&mut self, time: Timestamp) {
        (self.since, self.last) = (Some(time), LAST_MAX);
    }

    fn time_of(answer: &GetEventsResponse) -> Option<Timestamp> {
        answer.time
    }

    async fn send(self, to: Channel) -> Result<Response<Streaming<GetEventsResponse>>, Status> {
        ProcessEventsClient::new(to).query(self).await
    }
}

pub async fn run(global: &GlobalArgs, args: &EventsArgs) -> Result<()> {
    let server = connect(global).await?;
    let nodes = args.others.nodes(global, &server, args.agent_port).await?;
    let request = args.request(SystemTime::now());
    let print = |event: &GetEventsResponse| match global.output {
        Output::Json => output::json_line(&event.to_json()?),
        Output::Table => {
            let line = line(event, !args.others.is_empty());
            output::print(&format!("{}\n", output::printable(&line)))
        }
    };
    if !flows::print_answers(nodes, &args.node, &request, request.last, print).await? {
        bail!(
            "no node has answered: they do with `runtime.enabled`, which is a Helm value and a key of the agent's configuration"
        );
    }
    Ok(())
}

/// `TIME NODE NAMESPACE/POD WHAT BINARY ARGUMENTS (DETAILS)`. If several clusters are asked, NODE is `CLUSTER/NODE`.
fn line(response: &GetEventsResponse, several: bool) -> String {
    let (time, node) = (response.time.unwrap_or_default(), &response.node_name);
    let start = match several {
        true => format!("{time} {}/{node}", response.cluster_name),
        false => format!("{time} {node}"),
    };
    if let Some(Event::RateLimitInfo(lost)) = &response.event {
        return format!("{start} {lost}");
    }
    let Some(Parts {
        process,
        parent,
        matched,
        ..
    }) = response.parts()
    else {
        return start;
    };
    let (what, mut detail) = match (&response.event, matched) {
        (_, Some(of)) => {
            let what = match of.action {
                KprobeAction::Sigkill if of.is_monitored => "would-kill",
                KprobeAction::Signal if of.is_monitored => "would-signal",
                KprobeAction::Override if of.is_monitored => "would-deny",
                KprobeAction::Sigkill => "killed",
                KprobeAction::Signal => "signalled",
                KprobeAction::Override => "denied",
                _ => "matched",
            };
            let call = of
                .args
                .iter()
                .fold(of.hook.to_owned(), |call, one| format!("{call} {one}"));
            (what, format!("policy {}, {call}, ", of.policy))
        }
        (Some(Event::ProcessExit(of)), _) if of.signal.is_empty() => {
            ("exit", format!("status {}, ", of.status))
        }
        (Some(Event::ProcessExit(of)), _) => ("exit", format!("{}, ", of.signal)),
        _ => ("exec", String::new()),
    };
    if !process.container_name().is_empty() {
        detail += &format!("in {}, ", process.container_name());
    }
    let pod = process.pod.as_ref();
    let pod = pod.map_or_else(
        || output::NONE.to_owned(),
        |pod| format!("{}/{}", pod.namespace, pod.name),
    );
    let command = format!("{} {}", process.binary, process.arguments);
    format!(
        "{start} {pod} {what} {} ({detail}pid {}, parent {} {})",
        command.trim_end(),
        process.pid.unwrap_or(0),
        parent.pid.unwrap_or(0),
        parent.binary
    )
}

#[cfg(test)]
mod tests {
    use clustermesh_api::tetragon::{Pod, Process, ProcessExit};

    use super::*;

    #[test]
    fn an_event_is_one_line_or_tetragons_json() {
        let process = |pid, binary: &str| Process {
            pid: Some(pid),
            binary: binary.to_owned(),
            ..Process::default()
        };
        let pod = Pod {
            namespace: "shop".to_owned(),
            name: "web-0".to_owned(),
            ..Pod::default()
        };
        let exit = ProcessExit {
            process: Some(Process {
                arguments: "-l".to_owned(),
                pod: Some(pod),
                ..process(8, "/bin/ls")
            }),
            parent: Some(process(7, "/bin/sh")),
            status: 2,
            ..ProcessExit::default()
        };
        let event = GetEventsResponse {
            event: Some(Event::ProcessExit(exit)),
            node_name: "n1".to_owned(),
            ..GetEventsResponse::default()
        };
        assert_eq!(
            line(&event, false),
            "1970-01-01T00:00:00Z n1 shop/web-0 exit /bin/ls -l (status 2, pid 8, parent 7 /bin/sh)"
        );
        let json = event.to_json().unwrap();
        assert!(
            json.starts_with(r#"{"process_exit":{"process":{"pid":8,"#),
            "{json}"
        );
    }
}

//! `events`: what the processes of pods did, asked of every node's agent.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail};
use clap::{Args, ValueEnum};
use clustermesh_api::runtime::QueryRequest;
use clustermesh_api::runtime::process_events_client::ProcessEventsClient;
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::{
    DESCRIPTOR_SET, EventType, Filter, GetEventsRequest, GetEventsResponse, KprobeAction, Process,
    Timestamp,
};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::connect;
use crate::flows::{self, AGENT_PORT, LAST_MAX, Question, timestamp};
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
    /// These pods; the beginning of a name is enough; can be repeated, as all that follow
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_pod)]
    pod: Vec<(String, String)>,
    /// Binaries whose path matches this regular expression
    #[arg(long, value_name = "REGEX")]
    binary: Vec<String>,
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
            Kind::Policy => &[EventType::ProcessKprobe, EventType::ProcessLsm][..],
        });
        let base = Filter {
            namespace: self.namespace.iter().cloned().collect(),
            binary_regex: self.binary.clone(),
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
        let answer = ProcessEventsClient::new(to).query(self).await;
        answer.map_err(|status| match status.code() {
            tonic::Code::Unimplemented => {
                Status::unimplemented("its agent is of an earlier release")
            }
            _ => status,
        })
    }
}

pub async fn run(global: &GlobalArgs, args: &EventsArgs) -> Result<()> {
    let server = connect(global).await?;
    let nodes = flows::nodes(global, &server, args.agent_port).await?;
    let descriptor = descriptor()?;
    let request = args.request(SystemTime::now());
    let print = |event: &GetEventsResponse| {
        let text = match global.output {
            Output::Json => json(&descriptor, event)?,
            Output::Table => output::printable(&line(event)),
        };
        output::print(&format!("{text}\n"))
    };
    if !flows::print_answers(nodes, &args.node, &request, request.last, print).await? {
        bail!(
            "no node has answered: they do with `runtime.enabled`, which is a Helm value and a key of the agent's configuration"
        );
    }
    Ok(())
}

fn descriptor() -> Result<MessageDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTOR_SET)?;
    let found = pool.get_message_by_name("tetragon.GetEventsResponse");
    found.context("the descriptor of events is missing")
}

/// Tetragon's JSON, on one line.
fn json(descriptor: &MessageDescriptor, event: &GetEventsResponse) -> Result<String> {
    let mut message = DynamicMessage::new(descriptor.clone());
    message.transcode_from(event)?;
    let mut writer = serde_json::Serializer::new(Vec::new());
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut writer, &options)?;
    Ok(String::from_utf8(writer.into_inner())?)
}

/// `TIME NODE NAMESPACE/POD WHAT BINARY ARGUMENTS (DETAILS)`.
fn line(response: &GetEventsResponse) -> String {
    let start = format!(
        "{} {}",
        response.time.unwrap_or_default(),
        response.node_name
    );
    let matched = |action, policy: &str| match action {
        KprobeAction::Sigkill => ("killed", format!("policy {policy}, ")),
        _ => ("matched", format!("policy {policy}, ")),
    };
    let (process, parent, (what, detail)) = match &response.event {
        Some(Event::ProcessExec(of)) => (&of.process, &of.parent, ("exec", String::new())),
        Some(Event::ProcessExit(of)) => {
            let end = match of.signal.as_str() {
                "" => format!("status {}, ", of.status),
                signal => format!("{signal}, "),
            };
            (&of.process, &of.parent, ("exit", end))
        }
        Some(Event::ProcessKprobe(of)) => (
            &of.process,
            &of.parent,
            matched(of.action(), &of.policy_name),
        ),
        Some(Event::ProcessLsm(of)) => (
            &of.process,
            &of.parent,
            matched(of.action(), &of.policy_name),
        ),
        Some(Event::RateLimitInfo(lost)) => {
            return format!(
                "{start} {} events were lost",
                lost.number_of_dropped_process_events
            );
        }
        None => return start,
    };
    let unknown = Process::default();
    let (process, parent) = (
        process.as_ref().unwrap_or(&unknown),
        parent.as_ref().unwrap_or(&unknown),
    );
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
    use clustermesh_api::tetragon::{Pod, ProcessExit};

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
            line(&event),
            "1970-01-01T00:00:00Z n1 shop/web-0 exit /bin/ls -l (status 2, pid 8, parent 7 /bin/sh)"
        );
        let json = json(&descriptor().unwrap(), &event).unwrap();
        assert!(
            json.starts_with(r#"{"process_exit":{"process":{"pid":8,"#),
            "{json}"
        );
    }
}

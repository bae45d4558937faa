//! The client of an OpenTelemetry collector, by OTLP over gRPC, and the export of flows as logs.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::hubble::observer::GetFlowsResponse;
use clustermesh_api::otlp::logs_service_client::LogsServiceClient;
use clustermesh_api::otlp::{ExportLogsServiceRequest, LogRecord, ResourceLogs, ScopeLogs};
use clustermesh_observer::{log_record, log_resource};
use clustermesh_process::step::{Purpose, Step};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::now_unix_ns;
use super::observer::Observer;
use crate::base::metrics::{Counters, label};

/// Limit of records in one call.
const RECORDS_AT_ONCE_MAX: usize = 512;
/// A call takes no further record beyond this size. Collectors refuse 4 MiB by default.
const BYTES_AT_ONCE_MAX: usize = 2 << 20;
/// Time for which a record waits for others.
const GATHER: Duration = Duration::from_secs(1);
/// Time limit for the collector to accept one call.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Pause after a failed call. Flows wait in the history meanwhile.
const RETRY_AFTER: Duration = Duration::from_secs(5);

pub(super) type Flows = mpsc::Receiver<Result<GetFlowsResponse, Status>>;

/// The collector to which flows or spans are sent.
pub(super) struct Otlp {
    url: String,
    /// Their name, for the log.
    records: &'static str,
    pub(super) channel: Channel,
    retry_after: Duration,
    step: Step,
    /// Numbers of records by outcome.
    sent: Counters,
}

impl Otlp {
    /// Creates a client for the collector at that address.
    pub(super) fn new(url: &str, records: &'static str, sent: Counters) -> anyhow::Result<Self> {
        let endpoint = Endpoint::from_shared(url.to_owned())?
            .connect_timeout(ANSWER_WITHIN)
            .timeout(ANSWER_WITHIN);
        Ok(Self {
            url: url.to_owned(),
            records,
            channel: endpoint.connect_lazy(),
            retry_after: RETRY_AFTER,
            step: Step::new(Purpose::Export, "the export by OTLP fails"),
            sent,
        })
    }

    /// Sends new flows until the drain.
    pub(super) async fn export_flows(mut self, observer: Arc<Observer>) -> std::io::Result<()> {
        let (sender, flows) = mpsc::channel(RECORDS_AT_ONCE_MAX);
        tokio::select! {
            followed = observer.follow(&sender) => followed,
            () = self.send_flows(&observer.node_name, flows) => Ok(()),
            () = observer.drain.draining() => Ok(()),
        }
    }

    /// Sends flows as they come. If the collector is down, it gets them later, as far as the history still has them.
    async fn send_flows(&mut self, node_name: &str, mut flows: Flows) {
        let record =
            |message: Result<GetFlowsResponse, Status>| log_record(&message.ok()?, now_unix_ns());
        while let Some(records) = gather(&mut flows, record, LogRecord::encoded_len).await {
            self.send_logs(node_name, records).await;
        }
    }

    /// Returns once the collector has taken or refused these records.
    pub(super) async fn send_logs(&mut self, node_name: &str, log_records: Vec<LogRecord>) {
        let (client, count) = (
            LogsServiceClient::new(self.channel.clone()),
            log_records.len(),
        );
        let request = ExportLogsServiceRequest {
            resource_logs: vec![ResourceLogs {
                resource: Some(log_resource(node_name, env!("CARGO_PKG_VERSION"))),
                scope_logs: vec![ScopeLogs { log_records }],
            }],
        };
        let send = || {
            let (mut client, request) = (client.clone(), request.clone());
            async move {
                let partly = client.export(request).await?.into_inner().partial_success;
                Ok(partly.map_or(0, |part| part.rejected_log_records))
            }
        };
        self.deliver(count, send).await;
    }

    /// Calls `send` until the collector has taken or refused `count` records. It returns the number of refused ones.
    pub(super) async fn deliver<F>(&mut self, count: usize, send: impl Fn() -> F)
    where
        F: Future<Output = Result<i64, Status>>,
    {
        let (count, records) = (count as u64, self.records);
        let refused = loop {
            let status = match send().await {
                Ok(refused) => {
                    self.step.clear();
                    break u64::try_from(refused).unwrap_or(0);
                }
                Err(status) => status,
            };
            self.step.fail(format_args!(
                "{} does not take {records}:  {:?}: {}",
                self.url,
                status.code(),
                status.message()
            ));
            if !is_transient(&status) {
                break count;
            }
            sleep(self.retry_after).await;
        };
        self.count("refused", refused);
        self.count("taken", count.saturating_sub(refused));
    }

    fn count(&self, outcome: &str, records: u64) {
        let counter = self.sent.get_or_create(&label("outcome", outcome));
        counter.inc_by(records);
    }
}

/// Returns whether OTLP asks clients to retry after this answer.
fn is_transient(status: &Status) -> bool {
    let code = status.code();
    if code == Code::ResourceExhausted {
        // Without this detail the batch itself is too large. The name of a detail's type is part of the encoded message.
        const RETRY_INFO: &[u8] = b"/google.rpc.RetryInfo";
        let mut parts = status.details().windows(RETRY_INFO.len());
        return parts.any(|part| part == RETRY_INFO);
    }
    matches!(
        code,
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss
            // tonic reports a broken connection with this code.
            | Code::Unknown
    )
}

/// Waits for a message, and collects its record with those that come soon after it. `None`: no more will come.
pub(super) async fn gather<M, R>(
    queue: &mut mpsc::Receiver<M>,
    record: impl Fn(M) -> Option<R>,
    size: impl Fn(&R) -> usize,
) -> Option<Vec<R>> {
    let (mut records, mut next) = (Vec::new(), Some(queue.recv().await?));
    let (end, mut bytes) = (Instant::now() + GATHER, 0);
    while let Some(message) = next {
        records.extend(record(message).inspect(|record| bytes += size(record)));
        next = match records.len() < RECORDS_AT_ONCE_MAX && bytes < BYTES_AT_ONCE_MAX {
            true => timeout_at(end, queue.recv()).await.unwrap_or(None),
            false => None,
        };
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use clustermesh_api::hubble::flow::{Flow, LostEvent, Verdict};
    use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
    use clustermesh_api::otlp::any_value::Value;
    use clustermesh_api::otlp::logs_service_server::{LogsService, LogsServiceServer};
    use clustermesh_api::otlp::{ExportLogsServiceResponse, SeverityNumber};
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response};

    use super::*;

    /// A collector that fails once and then accepts everything.
    struct Collector(
        Mutex<Vec<ExportLogsServiceRequest>>,
        mpsc::Sender<ResourceLogs>,
    );

    #[tonic::async_trait]
    impl LogsService for Collector {
        async fn export(
            &self,
            request: Request<ExportLogsServiceRequest>,
        ) -> Result<Response<ExportLogsServiceResponse>, Status> {
            let request = request.into_inner();
            let is_first = {
                let mut seen = self.0.lock().unwrap();
                seen.push(request.clone());
                seen.len() == 1
            };
            if is_first {
                return Err(Status::unavailable("starting"));
            }
            for logs in request.resource_logs {
                self.1.send(logs).await.unwrap();
            }
            Ok(Response::new(ExportLogsServiceResponse::default()))
        }
    }

    #[test]
    fn an_exhausted_collector_is_asked_again_only_if_it_says_so() {
        assert!(!is_transient(&Status::resource_exhausted("too large")));
        let details = b"\x1a\x2a\x0a\x28type.googleapis.com/google.rpc.RetryInfo".as_slice();
        let busy = Status::with_details(Code::ResourceExhausted, "busy", details.into());
        assert!(is_transient(&busy));
    }

    #[tokio::test]
    async fn a_collector_that_was_away_gets_the_flows_later() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (taken, mut logs) = mpsc::channel(8);
        let collector = LogsServiceServer::new(Collector(Mutex::default(), taken));
        let server = tonic::transport::Server::builder().add_service(collector);
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let sent = Counters::default();
        let mut otlp = Otlp::new(&url, "flows", sent.clone()).unwrap();
        otlp.retry_after = Duration::from_millis(10);
        let (sender, flows) = mpsc::channel(8);
        let flow = Flow {
            verdict: Verdict::Dropped.into(),
            summary: "TCP Flags: SYN; no-route".to_owned(),
            ..Flow::default()
        };
        let lost = LostEvent {
            num_events_lost: 3,
            ..LostEvent::default()
        };
        for said in [ResponseTypes::Flow(flow), ResponseTypes::LostEvents(lost)] {
            let message = GetFlowsResponse {
                response_types: Some(said),
                ..GetFlowsResponse::default()
            };
            sender.send(Ok(message)).await.unwrap();
        }
        drop(sender);
        otlp.send_flows("east/n1", flows).await;
        let logs = logs.recv().await.unwrap();
        let resource = logs.resource.unwrap();
        let has_node = |of: &clustermesh_api::otlp::KeyValue| {
            let name = Value::StringValue("n1".to_owned());
            of.key == "k8s.node.name" && of.value.as_ref().unwrap().value == Some(name)
        };
        assert!(resource.attributes.iter().any(has_node), "{resource:?}");
        let records = &logs.scope_logs[0].log_records;
        assert_eq!(records.len(), 2);
        for (record, text) in records
            .iter()
            .zip(["TCP Flags: SYN; no-route", "3 flows were lost"])
        {
            assert_eq!(record.severity_number(), SeverityNumber::Warn);
            let body = record.body.clone().unwrap().value;
            assert_eq!(body, Some(Value::StringValue(text.to_owned())));
        }
        assert_eq!(sent.get_or_create(&label("outcome", "taken")).get(), 2);
    }
}

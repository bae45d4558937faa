//! Hubble's metrics `httpV2` and `dns`.

use clustermesh_observer::{
    DnsQuery, End, FlowNames, HttpRequest, L7, L7Request, Seen, metric_labels,
};

use super::{HubbleMetrics, OTHER, end, increment};
use crate::base::metrics::{Labels, labels};

impl HubbleMetrics {
    /// Counts the flow of a request or of a response.
    pub(in crate::flows) fn count_l7(&self, seen: &Seen, l7: &L7, names: &FlowNames<'_>) {
        let record = &seen.record;
        let context = self.context(
            (seen.source.pod.as_deref(), record.source_identity),
            (seen.destination.pod.as_deref(), record.destination_identity),
        );
        let is_reply = seen.is_reply == Some(true);
        let protocol = match &l7.request {
            L7Request::Http(http) => {
                if is_reply {
                    self.count_http(seen, l7, http, names);
                }
                "HTTP"
            }
            L7Request::Dns(dns) => {
                self.count_dns(dns, is_reply, &context);
                "DNS"
            }
            L7Request::ServerName(_) => "TLS",
            L7Request::Kafka(_) => "Kafka",
            L7Request::Mtls(_) => "mTLS",
        };
        let own = [
            ("protocol", protocol),
            ("type", "L7"),
            ("subtype", protocol),
            ("verdict", metric_labels(record).verdict),
        ];
        increment(&self.families.flows_processed, &own, &context);
    }

    /// Counts a response. As in Hubble, `source` is the client.
    fn count_http(&self, response: &Seen, l7: &L7, http: &HttpRequest, names: &FlowNames<'_>) {
        let record = &response.record;
        let side = |of: &End, identity: u32| {
            let pod = of.pod.as_deref();
            let workload = pod.map_or("", |pod| names.workload(identity).unwrap_or(&pod.name));
            let namespace = pod.map_or("", |pod| &*pod.namespace);
            [namespace, workload, &end(pod, identity)].map(|text| plain(text).to_owned())
        };
        let client = side(&response.destination, record.destination_identity);
        let server = side(&response.source, record.source_identity);
        let method = http.known_method();
        let (method, mut status) = (method.unwrap_or(OTHER), http.status.to_string());
        let key = (client.clone(), server.clone(), method, http.status);
        let (client, server) = if self.requests.admits(key) {
            (client, server)
        } else {
            status = format!("{}xx", http.status / 100);
            let other = [OTHER; 3].map(str::to_owned);
            (other.clone(), other)
        };
        let context = labels(&[
            ("cluster", &self.cluster),
            ("source_namespace", &client[0]),
            ("source_workload", &client[1]),
            ("source", &client[2]),
            ("destination_namespace", &server[0]),
            ("destination_workload", &server[1]),
            ("destination", &server[2]),
            ("method", method),
            ("reporter", if l7.is_egress { "client" } else { "server" }),
        ]);
        let own = [("protocol", &*http.protocol), ("status", &*status)];
        increment(&self.families.http_requests, &own, &context);
        let latency = std::time::Duration::from_nanos(l7.latency_ns);
        let durations = &self.families.http_request_duration_seconds;
        durations
            .get_or_create(&context)
            .observe(latency.as_secs_f64());
    }

    fn count_dns(&self, dns: &DnsQuery, is_answer: bool, context: &Labels) {
        let name = plain(&dns.name);
        let is_named = self.queries.admits((context.clone(), name.to_owned()));
        let query = ("query", if is_named { name } else { OTHER });
        let (all, asked) = (&self.families, ("qtypes", dns.asked_name()));
        if !is_answer {
            // A query has no result code yet.
            let own = [("rcode", ""), asked, ("ips_returned", "0"), query];
            return increment(&all.dns_queries, &own, context);
        }
        let addresses = dns.addresses.len().to_string();
        let code = ("rcode", dns.code_name());
        let own = [code, asked, ("ips_returned", &addresses), query];
        increment(&all.dns_responses, &own, context);
        for kind in dns.type_names() {
            increment(&all.dns_response_types, &[("type", kind), asked], context);
        }
    }
}

/// The encoder escapes nothing, so a quote in a label would break the whole page.
fn plain(text: &str) -> &str {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte);
    if text.bytes().all(is_plain) {
        text
    } else {
        OTHER
    }
}

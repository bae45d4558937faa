//! Hubble's metrics `httpV2` and `dns`.

use clustermesh_observer::{DnsQuery, End, FlowNames, L7, L7Request, Seen, metric_labels};

use super::{Found, HubbleMetrics, OTHER, Side, bits, sides};
use crate::base::metrics::{Labels, labels};

/// The labels of an HTTP response, beside its sides.
#[derive(Clone, Copy, Default)]
struct Response<'a> {
    /// Of its source and its destination; empty unless that is a pod.
    workloads: [&'a str; 2],
    method: &'static str,
    protocol: &'a str,
    status: u16,
    is_egress: bool,
}

impl HubbleMetrics {
    /// Counts the flow of a request or of a response.
    pub(in crate::flows) fn count_l7(&self, seen: &Seen, l7: &L7, names: &FlowNames<'_>) {
        let record = &seen.record;
        let ([from, to], verdict) = (sides(seen), metric_labels(record).verdict);
        let is_reply = seen.is_reply == Some(true);
        let protocol = match &l7.request {
            L7Request::Http(_) => "HTTP",
            L7Request::Dns(dns) => {
                self.find_dns(dns, is_reply, &self.context([from, to]))
                    .count(0);
                "DNS"
            }
            L7Request::ServerName(_) => "TLS",
            L7Request::Kafka(_) => "Kafka",
            L7Request::Mtls(_) => "mTLS",
        };
        let response = match &l7.request {
            L7Request::Http(http) if is_reply => Some(Response {
                workloads: [
                    workload(&seen.source, record.source_identity, names),
                    workload(&seen.destination, record.destination_identity, names),
                ],
                method: http.known_method().unwrap_or(OTHER),
                protocol: &http.protocol,
                status: http.status,
                is_egress: l7.is_egress,
            }),
            _ => None,
        };
        let of = response.unwrap_or_default();
        let [server, client] = of.workloads;
        let texts = [
            protocol,
            verdict,
            from.name,
            to.name,
            server,
            client,
            of.method,
            of.protocol,
        ];
        let flags = bits([from.is_pod, to.is_pod, response.is_some(), of.is_egress]);
        self.count_in(&texts, [flags, of.status, 0, 0], l7.latency_ns, || {
            let found = response.map(|response| self.find_http([from, to], response));
            let mut found = found.unwrap_or_default();
            let own = [
                ("protocol", protocol),
                ("type", "L7"),
                ("subtype", protocol),
                ("verdict", verdict),
            ];
            found.add(
                &self.families.flows_processed,
                &own,
                &self.context([from, to]),
            );
            found
        });
    }

    /// As in Hubble, `source` is the client.
    fn find_http(&self, sides: [Side<'_>; 2], http: Response<'_>) -> Found {
        let [server, client] = [0, 1].map(|place| {
            let Side { name, is_pod } = sides[place];
            let namespace = if is_pod { name } else { "" };
            [namespace, http.workloads[place], name].map(|text| plain(text).to_owned())
        });
        let (method, mut status) = (http.method, http.status.to_string());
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
            ("reporter", if http.is_egress { "client" } else { "server" }),
        ]);
        let (all, mut found) = (&self.families, Found::default());
        let own = [("protocol", http.protocol), ("status", &*status)];
        found.add(&all.http_requests, &own, &context);
        found.durations = Some(
            all.http_request_duration_seconds
                .get_or_create_owned(&context),
        );
        found
    }

    fn find_dns(&self, dns: &DnsQuery, is_answer: bool, context: &Labels) -> Found {
        let mut found = Found::default();
        let name = plain(&dns.name);
        let is_named = self.queries.admits((context.clone(), name.to_owned()));
        let query = ("query", if is_named { name } else { OTHER });
        let (all, asked) = (&self.families, ("qtypes", dns.asked_name()));
        if !is_answer {
            // A query has no result code yet.
            let own = [("rcode", ""), asked, ("ips_returned", "0"), query];
            found.add(&all.dns_queries, &own, context);
            return found;
        }
        let addresses = dns.addresses.len().to_string();
        let code = ("rcode", dns.code_name());
        let own = [code, asked, ("ips_returned", &addresses), query];
        found.add(&all.dns_responses, &own, context);
        for kind in dns.type_names() {
            found.add(&all.dns_response_types, &[("type", kind), asked], context);
        }
        found
    }
}

fn workload<'a>(end: &'a End, identity: u32, names: &FlowNames<'a>) -> &'a str {
    let pod = end.pod.as_deref();
    pod.map_or("", |pod| names.workload(identity).unwrap_or(&pod.name))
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

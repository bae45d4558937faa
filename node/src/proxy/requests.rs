//! Turns the proxy's HTTP requests into flows and metrics, a batch at a time.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use clustermesh_proxy_core::feed::Exchange;
use clustermesh_rpc::v1::denial::Reason;

use super::ProxyFeature;
use crate::base::metrics::labels;
use crate::flows::FlowsFeature;

pub(super) const fn verdict(is_denied: bool) -> &'static str {
    if is_denied { "denied" } else { "forwarded" }
}

impl ProxyFeature {
    /// `each` calls its argument with each request.
    pub(super) fn take_requests<T>(
        &self,
        flows: &FlowsFeature,
        each: impl FnOnce(&mut dyn FnMut(Exchange)) -> T,
    ) -> T {
        let subscribers = self.request_subscribers.read();
        let subscribers = subscribers.unwrap_or_else(PoisonError::into_inner);
        let (mut counts, mut recorded) = (BTreeMap::new(), flows.record_requests());
        let result = each(&mut |exchange| {
            for subscriber in subscribers.iter() {
                subscriber(&exchange);
            }
            // A malformed request gets 400, whatever the rules say.
            if exchange.denied && exchange.status == 403 {
                self.policy.note_refusal(
                    Reason::Http,
                    exchange.source,
                    exchange.source_identity,
                    exchange.destination,
                    exchange.is_egress,
                );
            }
            let kind = (exchange.denied, exchange.status / 100);
            *counts.entry(kind).or_insert(0) += 1;
            if let Some(recorded) = &mut recorded {
                recorded.add(exchange);
            }
        });
        for ((is_denied, class), count) in counts {
            let class = format!("{class}xx");
            let kind = labels(&[("verdict", verdict(is_denied)), ("status", &class)]);
            self.metrics.requests.get_or_create(&kind).inc_by(count);
        }
        result
    }
}

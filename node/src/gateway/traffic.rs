//! Counts the requests of gateways by route and host. Labels come from the routes, so no client can add a series.

use std::collections::HashSet;
use std::sync::Arc;

use clustermesh_api::manifest::StoredManifest;
use clustermesh_observer::{ByLabels, FastMap};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::base::metrics::{Counters, Labels, labels, metrics};

/// Limit of the series of each metric.
const SERIES_MAX: usize = 4096;

metrics! {
    /// Metrics of this node's gateways.
    pub struct GatewayMetrics in "clustermesh_node_gateway" {
        /// Requests, by route, its hostname and class of the status. Beyond 4096 series, the route is `other`
        requests: Counters,
        /// Sum of their times until the response's headers
        latency_microseconds: Counters,
    }
}

pub(super) struct Traffic {
    metrics: GatewayMetrics,
    routes: FastMap<String, Arc<StoredManifest>>,
    series: HashSet<Labels>,
    /// Both counters by route, host and class. The routes limit their number. Only a change of routes ends series, or makes room.
    found: ByLabels<[Counter; 2]>,
}

impl Traffic {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            metrics: GatewayMetrics::register(registry),
            routes: FastMap::default(),
            series: HashSet::new(),
            found: ByLabels::default(),
        }
    }

    /// The series of other routes end.
    pub(super) fn set_routes<'a>(
        &mut self,
        routes: impl Iterator<Item = (&'a str, &'a Arc<StoredManifest>)>,
    ) {
        self.routes = routes
            .map(|(name, record)| (name.to_owned(), record.clone()))
            .collect();
        self.found.take();
        for gone in self
            .series
            .extract_if(|of| !self.routes.contains_key(&of[0].1))
        {
            self.metrics.requests.remove(&gone);
            self.metrics.latency_microseconds.remove(&gone);
        }
    }

    /// `route` is empty if none has matched.
    pub(super) fn count(&mut self, route: &str, url: &str, status: u16, latency_ns: u64) {
        let (route, host) = match self.routes.get(route).map(|of| &**of) {
            Some(StoredManifest::ProxyRoute(known)) => {
                let asked = url
                    .split(['/', ':'])
                    .nth(3)
                    .unwrap_or_default()
                    .to_ascii_lowercase();
                let mut names = known.spec.rules.iter().flat_map(|of| &of.hostnames);
                let exact = names.clone().find(|name| **name == asked);
                let host = exact.or_else(|| {
                    names.find(|name| {
                        name.strip_prefix('*')
                            .is_some_and(|end| asked.ends_with(end))
                    })
                });
                (route, host.map_or("*", String::as_str))
            }
            _ => ("", ""),
        };
        let class = status / 100;
        let find = || {
            let class = format!("{class}xx");
            let series = |route: &str, host: &str| {
                labels(&[("route", route), ("host", host), ("status", &class)])
            };
            let own = series(route, host);
            let is_admitted = route.is_empty()
                || self.series.contains(&own)
                || (self.series.len() < SERIES_MAX && self.series.insert(own.clone()));
            let chosen = if is_admitted {
                own
            } else {
                series("other", "")
            };
            [&self.metrics.requests, &self.metrics.latency_microseconds]
                .map(|family| family.get_or_create_owned(&chosen))
        };
        let [requests, latency] =
            self.found
                .get_or_insert_with(&[route, host], [class, 0, 0, 0], find);
        requests.inc();
        latency.inc_by(latency_ns / 1000);
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::ManifestKind;

    use super::*;

    #[test]
    fn series_follow_the_routes_and_have_a_limit() {
        let json = br#"{"apiVersion": "", "kind": "", "metadata": {"name": "a"}, "spec": {"parents": [], "rules": [{"hostnames": ["*.example"]}]}}"#;
        let route = Arc::new(ManifestKind::ProxyRoute.decode(json).unwrap());
        let names = Vec::from_iter((0..=SERIES_MAX).map(|at| at.to_string()));
        let mut traffic = Traffic::new(&mut Registry::default());
        traffic.set_routes(names.iter().map(|name| (name.as_str(), &route)));
        for name in &names {
            traffic.count(name, "http://a.example:81/x", 200, 0);
            traffic.count(name, "https://B.example/", 204, 0);
        }
        // The last route has room now.
        let last = names[SERIES_MAX].as_str();
        traffic.set_routes([("0", &route), (last, &route)].into_iter());
        traffic.count(last, "http://a.example/", 200, 0);
        for (route, host, count) in [
            ("0", "*.example", 2),
            ("1", "*.example", 0),
            (last, "*.example", 1),
            ("other", "", 2),
        ] {
            let series = labels(&[("route", route), ("host", host), ("status", "2xx")]);
            assert_eq!(traffic.metrics.requests.get_or_create(&series).get(), count);
        }
    }
}

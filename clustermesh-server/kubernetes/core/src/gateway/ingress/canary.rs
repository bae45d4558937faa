//! ingress-nginx's canaries. A canary has no route: its backends join the rules of the Ingress with the same host and path.

use clustermesh_api::manifest::{RouteBackend, RouteMatch, RouteRule};
use clustermesh_api::pattern::Pattern;

use super::annotations::Annotations;

const WEIGHT_TOTAL_DEFAULT: u32 = 100;

pub(super) struct Canary {
    /// In the order of precedence, each with whether it chooses the canary. Their paths do not count.
    conditions: Vec<(RouteMatch, bool)>,
    weight: u32,
    total: u32,
}

impl Canary {
    pub fn read(from: &mut Annotations<'_>) -> Option<Self> {
        if from.flag("canary") != Some(true) {
            return None;
        }
        let mut conditions = Vec::new();
        let mut add = |is_canary: bool, edit: &dyn Fn(&mut RouteMatch)| {
            let mut condition = RouteMatch::default();
            edit(&mut condition);
            conditions.push((condition, is_canary));
        };
        let switch = [("always", true), ("never", false)];
        if let Some(name) = from.text("canary-by-header") {
            let rule = "must be a regular expression without lookaround";
            let pattern = from.parsed("canary-by-header-pattern", rule, |text| {
                Some(format!(".*(?:{text}).*")).filter(|whole| Pattern::new(whole).is_ok())
            });
            let values = match (from.text("canary-by-header-value"), pattern) {
                (Some(value), _) => vec![(value, true)],
                (None, Some(pattern)) => {
                    add(true, &|of| {
                        of.header_regexes = [(name.to_owned(), pattern.clone())].into()
                    });
                    Vec::new()
                }
                (None, None) => switch.to_vec(),
            };
            for (value, is_canary) in values {
                add(is_canary, &|of| {
                    of.headers = [(name.to_owned(), value.to_owned())].into()
                });
            }
        }
        if let Some(name) = from.text("canary-by-cookie") {
            for (value, is_canary) in switch {
                add(is_canary, &|of| {
                    of.cookies = [(name.to_owned(), value.to_owned())].into()
                });
            }
        }
        // A canary's fault must not cost the main Ingress its route.
        let alone = RouteRule {
            matches: conditions.iter().map(|(of, _)| of.clone()).collect(),
            ..RouteRule::default()
        };
        if let Err((field, fault)) = alone.check() {
            from.reject("canary-by-*", &format!("{field} {fault}"));
            conditions.clear();
        }
        let total = from
            .number("canary-weight-total")
            .filter(|total| *total > 0);
        let total = total.unwrap_or(WEIGHT_TOTAL_DEFAULT);
        Some(Self {
            conditions,
            weight: from.number("canary-weight").unwrap_or(0).min(total),
            total,
        })
    }

    /// The rules that replace `main`.
    pub fn rules(&self, main: &RouteRule, canary: &RouteBackend) -> Vec<RouteRule> {
        let mut rules = Vec::new();
        // The rule of a default backend has no path. With a condition it would win against real paths.
        for matched in &main.matches {
            for (condition, is_canary) in &self.conditions {
                let mut rule = main.clone();
                rule.matches = vec![RouteMatch {
                    path: matched.path.clone(),
                    ..condition.clone()
                }];
                if *is_canary {
                    rule.backends = vec![canary.clone()];
                }
                rules.push(rule);
            }
        }
        let weighted = |backend: &RouteBackend, weight| RouteBackend {
            weight,
            ..backend.clone()
        };
        let stable = main
            .backends
            .iter()
            .map(|of| weighted(of, self.total - self.weight));
        // A backend with weight 0 would keep its sessions.
        let backends = stable
            .chain([weighted(canary, self.weight)])
            .filter(|of| of.weight > 0);
        rules.push(RouteRule {
            backends: backends.collect(),
            ..main.clone()
        });
        rules
    }
}

//! Rules of policies in audit mode. They are asked about connections that the proxy only observes.

use http::Request;

use super::{Connection, Rules, Workload};

impl Rules {
    /// Adds the rules that would hold if the policies in audit mode were enforced, too. `before` has compiled patterns.
    #[must_use]
    pub fn with_audited<'a>(
        self,
        workloads: impl IntoIterator<Item = &'a Workload>,
        before: &Self,
    ) -> Self {
        let before = before.audited.as_deref().unwrap_or(before);
        Self {
            audited: Some(Box::new(before.updated(workloads).0)),
            ..self
        }
    }

    /// Those rules, if any of them is about the connection.
    #[must_use]
    pub fn audited(&self, connection: &Connection) -> Option<&Self> {
        let audited = self.audited.as_deref();
        audited.filter(|rules| rules.cover(connection))
    }

    /// Whether those rules would refuse a [canonical](crate::head::canonicalise) request. The request stays as it is.
    pub fn would_refuse<B>(&self, connection: &Connection, request: &mut Request<B>) -> bool {
        let Some(rules) = self.audited(connection) else {
            return false;
        };
        let sent = request.uri().clone();
        let is_allowed = rules.admit(connection, request) == Ok(true);
        *request.uri_mut() = sent;
        !is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{WEB, from, grant, request, rule};
    use super::*;

    #[test]
    fn a_path_is_kept_only_if_the_rules_allow_all_its_readings() {
        let workload = Workload {
            addresses: [[10, 1, 0, 9].into()].into(),
            grants: vec![grant(WEB, rule("GET", "/orders/.*"))],
        };
        let rules = Rules::new(true).updated([&workload]).0;
        for (target, expected) in [
            ("/orders/a%2Fb//c", Some("/orders/a%2Fb//c")),
            ("//orders/7", Some("/orders/7")),
            ("/orders/..%2Fadmin", None),
        ] {
            let mut sent = request("GET", target, &[]);
            let passes = rules.admit(&from(WEB, [10, 2, 0, 4]), &mut sent) == Ok(true);
            assert_eq!(passes.then(|| sent.uri().path()), expected);
        }
    }

    #[test]
    fn audited_rules_allow_nothing_and_change_no_request() {
        let workload = Workload {
            addresses: [[10, 1, 0, 9].into()].into(),
            grants: vec![grant(WEB, rule("GET", "/orders/.*"))],
        };
        let rules = Rules::default().with_audited([&workload], &Rules::default());
        for (client, target, is_refused) in [
            (WEB, "//orders/./7", false),
            (WEB, "/orders/../admin", true),
            (WEB, "/orders/a%2Fb", true),
            // The flow of its connection has the verdict.
            (WEB + 1, "/admin", false),
        ] {
            let connection = from(client, [10, 2, 0, 4]);
            let mut sent = request("GET", target, &[]);
            let found = rules.would_refuse(&connection, &mut sent);
            assert_eq!((found, sent.uri().path()), (is_refused, target));
            assert!(!rules.cover(&connection));
        }
    }
}

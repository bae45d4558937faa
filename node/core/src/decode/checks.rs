//! The checks that a service declares.

use std::sync::Arc;

use clustermesh_api::limits::MAX_CHECKS_PER_SERVICE;
use clustermesh_api::manifest::{CheckType, Protocol, ServicePort, ServiceSpec};

use crate::records::{DeclaredCheck, Question};

/// Timeout of a check that names none, seconds.
const CHECK_TIMEOUT_DEFAULT_SECONDS: u32 = 1;

pub(super) fn declared(spec: &ServiceSpec) -> Vec<Arc<DeclaredCheck>> {
    let is_tcp = |port: &&ServicePort| port.protocol == Protocol::Tcp;
    let first = spec.ports.iter().find(is_tcp);
    let ms = |seconds: u32| u64::from(seconds) * 1_000;
    let checks = spec.checks.iter().filter_map(|check| {
        Some(Arc::new(DeclaredCheck {
            port: check.port.or(first.map(ServicePort::target))?,
            question: match check.check_type {
                // A newer release may know more kinds. For those this agent only tries the port.
                CheckType::Tcp | CheckType::Unknown => Question::Tcp,
                CheckType::Http => Question::Http {
                    path: check.path.as_deref().unwrap_or("/").into(),
                    statuses: check.status.clone(),
                },
                CheckType::Grpc => Question::Grpc {
                    service: check.service.as_deref().unwrap_or_default().into(),
                },
            },
            interval_ms: check.interval_seconds.map(ms),
            timeout_ms: ms(check
                .timeout_seconds
                .unwrap_or(CHECK_TIMEOUT_DEFAULT_SECONDS)),
        }))
    });
    checks.take(MAX_CHECKS_PER_SERVICE).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(json: &str) -> Vec<Arc<DeclaredCheck>> {
        declared(&serde_json::from_str(json).unwrap())
    }

    #[test]
    fn what_is_left_out_has_its_default() {
        let checks = of(r#"{"selector":{"app":"x"},
            "ports":[{"port":53,"protocol":"UDP"},{"port":80,"targetPort":8080}],
            "checks":[{"type":"HTTP"},{"type":"GRPC","port":9000,"intervalSeconds":5,"timeoutSeconds":2}]}"#);
        let http = DeclaredCheck {
            port: 8080,
            question: Question::Http {
                path: "/".into(),
                statuses: Vec::new(),
            },
            interval_ms: None,
            timeout_ms: 1_000,
        };
        let grpc = DeclaredCheck {
            port: 9000,
            question: Question::Grpc { service: "".into() },
            interval_ms: Some(5_000),
            timeout_ms: 2_000,
        };
        assert_eq!(checks, [Arc::new(http), Arc::new(grpc)]);
    }

    #[test]
    fn a_check_of_a_newer_release_is_a_connection() {
        let checks = of(r#"{"selector":{"app":"x"},"ports":[{"port":80}],
            "checks":[{"type":"DNS","question":"a."}]}"#);
        assert_eq!(checks[0].question, Question::Tcp);
    }
}

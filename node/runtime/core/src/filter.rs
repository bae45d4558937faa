//! Tetragon's filters for events.

use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::{self, EventType, GetEventsRequest, GetEventsResponse, Process};
use regex::{RegexSet, RegexSetBuilder};

/// Limit of filters in one request.
const FILTERS_MAX: usize = 64;
/// Limit of memory for the expressions of one field.
const EXPRESSION_BYTES_MAX: usize = 256 << 10;

/// A request that cannot be answered as it is meant.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// Ignoring the field would show other events than the client expects.
    #[error("{0} is not supported; remove it from the request")]
    Unsupported(&'static str),
    /// More than the limit.
    #[error("a request may have at most {FILTERS_MAX} filters")]
    TooMany,
    /// An expression is malformed or too large.
    #[error(transparent)]
    Expression(#[from] regex::Error),
}

/// The filters of a request.
#[derive(Debug)]
pub struct Filters {
    allow: Vec<Filter>,
    deny: Vec<Filter>,
}

#[derive(Debug)]
struct Filter {
    lists: tetragon::Filter,
    /// In the order of the texts in [`Filter::matches`].
    expressions: Vec<RegexSet>,
}

fn refuse(fields: &[(&'static str, bool)]) -> Result<(), FilterError> {
    let found = fields.iter().find(|(_, is_set)| *is_set);
    found.map_or(Ok(()), |(name, _)| Err(FilterError::Unsupported(name)))
}

impl Filters {
    /// Compiles them.
    ///
    /// # Errors
    /// See [`FilterError`].
    pub fn new(request: GetEventsRequest) -> Result<Self, FilterError> {
        refuse(&[
            ("aggregation_options", request.aggregation_options.is_some()),
            ("field_filters", !request.field_filters.is_empty()),
        ])?;
        if request.allow_list.len() + request.deny_list.len() > FILTERS_MAX {
            return Err(FilterError::TooMany);
        }
        let compile = |list: Vec<tetragon::Filter>| {
            let filters = list.into_iter().map(Filter::new);
            filters.collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            allow: compile(request.allow_list)?,
            deny: compile(request.deny_list)?,
        })
    }

    /// Returns whether the client gets an event. It always gets announcements of losses.
    #[must_use]
    pub fn pass(&self, response: &GetEventsResponse) -> bool {
        let (kind, process, parent, policy) = match &response.event {
            Some(Event::ProcessExec(of)) => (EventType::ProcessExec, &of.process, &of.parent, None),
            Some(Event::ProcessExit(of)) => (EventType::ProcessExit, &of.process, &of.parent, None),
            Some(Event::ProcessKprobe(of)) => (
                EventType::ProcessKprobe,
                &of.process,
                &of.parent,
                Some(&of.policy_name),
            ),
            Some(Event::ProcessLsm(of)) => (
                EventType::ProcessLsm,
                &of.process,
                &of.parent,
                Some(&of.policy_name),
            ),
            Some(Event::RateLimitInfo(_)) | None => return true,
        };
        let (Some(process), Some(parent)) = (process, parent) else {
            return true;
        };
        let matches = |filter: &Filter| filter.matches(kind, process, parent, policy);
        (self.allow.is_empty() || self.allow.iter().any(matches)) && !self.deny.iter().any(matches)
    }
}

impl Filter {
    fn new(lists: tetragon::Filter) -> Result<Self, FilterError> {
        refuse(&[
            ("health_check", lists.health_check.is_some()),
            ("pid_set", !lists.pid_set.is_empty()),
            ("labels", !lists.labels.is_empty()),
            ("capabilities", lists.capabilities.is_some()),
            ("cel_expression", !lists.cel_expression.is_empty()),
            ("container_id", !lists.container_id.is_empty()),
            ("in_init_tree", lists.in_init_tree.is_some()),
            (
                "ancestor_binary_regex",
                !lists.ancestor_binary_regex.is_empty(),
            ),
            (
                "container_name_regex",
                !lists.container_name_regex.is_empty(),
            ),
        ])?;
        let patterns = [
            &lists.binary_regex,
            &lists.arguments_regex,
            &lists.parent_binary_regex,
            &lists.parent_arguments_regex,
            &lists.namespace_regex,
            &lists.pod_regex,
        ];
        let expressions = patterns.into_iter().map(|patterns| {
            RegexSetBuilder::new(patterns)
                .size_limit(EXPRESSION_BYTES_MAX)
                .dfa_size_limit(EXPRESSION_BYTES_MAX)
                .build()
        });
        let expressions = expressions.collect::<Result<_, _>>()?;
        Ok(Self { lists, expressions })
    }

    fn matches(
        &self,
        kind: EventType,
        process: &Process,
        parent: &Process,
        policy: Option<&String>,
    ) -> bool {
        let pod = process.pod.as_ref();
        let (namespace, pod) = pod.map_or(("", ""), |pod| (&*pod.namespace, &*pod.name));
        let texts = [
            &*process.binary,
            &*process.arguments,
            &*parent.binary,
            &*parent.arguments,
            namespace,
            pod,
        ];
        let mut expressions = self.expressions.iter().zip(texts);
        admits(&self.lists.event_set, |of| *of == i32::from(kind))
            && admits(&self.lists.namespace, |of| of == namespace)
            && admits(&self.lists.pid, |of| Some(*of) == process.pid)
            && admits(&self.lists.policy_names, |of| Some(of) == policy)
            && expressions.all(|(set, text)| set.is_empty() || set.is_match(text))
    }
}

fn admits<T>(list: &[T], is_wanted: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(is_wanted)
}

#[cfg(test)]
pub(crate) mod tests {
    use clustermesh_api::tetragon::{Pod, ProcessExec};

    use super::*;

    pub(crate) fn exec(namespace: &str, binary: &str) -> GetEventsResponse {
        let process = Process {
            binary: binary.to_owned(),
            pod: Some(Pod {
                namespace: namespace.to_owned(),
                ..Pod::default()
            }),
            ..Process::default()
        };
        GetEventsResponse {
            event: Some(Event::ProcessExec(ProcessExec {
                process: Some(process),
                parent: Some(Process::default()),
            })),
            ..GetEventsResponse::default()
        }
    }

    fn filters(allow: tetragon::Filter, binary: &str) -> Result<Filters, FilterError> {
        let deny = tetragon::Filter {
            binary_regex: vec![binary.to_owned()],
            ..tetragon::Filter::default()
        };
        Filters::new(GetEventsRequest {
            allow_list: vec![allow],
            deny_list: vec![deny],
            ..GetEventsRequest::default()
        })
    }

    #[test]
    fn an_event_must_be_allowed_and_not_denied() {
        let shop = tetragon::Filter {
            namespace: vec!["shop".to_owned()],
            ..tetragon::Filter::default()
        };
        let of_shop = filters(shop, "sh$").unwrap();
        assert!(of_shop.pass(&exec("shop", "/bin/ls")));
        assert!(!of_shop.pass(&exec("shop", "/bin/sh")));
        assert!(!of_shop.pass(&exec("bank", "/bin/ls")));
        // Without flags, tetra sends one empty filter.
        let of_tetra = filters(tetragon::Filter::default(), "sh$").unwrap();
        assert!(of_tetra.pass(&exec("bank", "/bin/ls")));
    }

    #[test]
    fn a_filter_that_would_be_ignored_is_refused() {
        let cel = tetragon::Filter {
            cel_expression: vec!["true".to_owned()],
            ..tetragon::Filter::default()
        };
        let error = filters(cel, "sh").unwrap_err().to_string();
        assert!(error.starts_with("cel_expression"), "{error}");
        assert!(filters(tetragon::Filter::default(), "(").is_err());
    }
}

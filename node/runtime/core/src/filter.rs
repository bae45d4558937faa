//! Tetragon's filters for events.

use clustermesh_api::runtime::{EncodedEvent, FieldFilters, Parts, UnknownField};
use clustermesh_api::tetragon::{self, GetEventsRequest, GetEventsResponse};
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
    #[error("a request may have at most {FILTERS_MAX} filters and field paths")]
    TooMany,
    /// An expression is malformed or too large.
    #[error(transparent)]
    Expression(#[from] regex::Error),
    /// A field filter has a wrong path.
    #[error(transparent)]
    Field(#[from] UnknownField),
}

/// The filters of a request.
#[derive(Debug, Default)]
pub struct Filters {
    allow: Vec<Filter>,
    deny: Vec<Filter>,
    /// `None` if events stay whole.
    fields: Option<FieldFilters>,
}

#[derive(Debug)]
struct Filter {
    lists: tetragon::Filter,
    /// In the order of the texts in [`Filter::matches`].
    expressions: Vec<RegexSet>,
    ancestors: RegexSet,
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
    pub fn new(mut request: GetEventsRequest) -> Result<Self, FilterError> {
        refuse(&[("aggregation_options", request.aggregation_options.is_some())])?;
        let masks = request
            .field_filters
            .iter()
            .map(|filter| filter.fields.as_ref());
        let paths: usize = masks
            .map(|mask| mask.map_or(0, |of| of.paths.len()).max(1))
            .sum();
        if request.allow_list.len() + request.deny_list.len() + paths > FILTERS_MAX {
            return Err(FilterError::TooMany);
        }
        // Without flags, tetra sends one empty filter, which allows everything.
        if request.allow_list == [tetragon::Filter::default()] {
            request.allow_list.clear();
        }
        let compile = |list: Vec<tetragon::Filter>| {
            let filters = list.into_iter().map(Filter::new);
            filters.collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            allow: compile(request.allow_list)?,
            deny: compile(request.deny_list)?,
            fields: (paths > 0)
                .then(|| FieldFilters::new(request.field_filters))
                .transpose()?,
        })
    }

    /// Returns an event as the client gets it. A client without filters costs no decoding.
    #[must_use]
    pub fn apply(&self, encoded: &EncodedEvent) -> Option<EncodedEvent> {
        if self.allow.is_empty() && self.deny.is_empty() && self.fields.is_none() {
            return Some(encoded.clone());
        }
        let event = Some(encoded.decoded()).filter(|event| self.pass(event))?;
        Some(match &self.fields {
            Some(fields) => (&fields.apply(&event)).into(),
            None => encoded.clone(),
        })
    }

    /// Returns whether the client gets an event. It always gets announcements of losses.
    fn pass(&self, response: &GetEventsResponse) -> bool {
        let Some(parts) = response.parts() else {
            return true;
        };
        let matches = |filter: &Filter| filter.matches(&parts);
        (self.allow.is_empty() || self.allow.iter().any(matches)) && !self.deny.iter().any(matches)
    }
}

impl Filter {
    fn new(lists: tetragon::Filter) -> Result<Self, FilterError> {
        refuse(&[
            ("labels", !lists.labels.is_empty()),
            ("capabilities", lists.capabilities.is_some()),
            ("cel_expression", !lists.cel_expression.is_empty()),
            ("in_init_tree", lists.in_init_tree.is_some()),
        ])?;
        let patterns = [
            &lists.binary_regex,
            &lists.arguments_regex,
            &lists.parent_binary_regex,
            &lists.parent_arguments_regex,
            &lists.namespace_regex,
            &lists.pod_regex,
            &lists.container_id,
            &lists.container_name_regex,
        ];
        let compile = |patterns: &Vec<String>| {
            RegexSetBuilder::new(patterns)
                .size_limit(EXPRESSION_BYTES_MAX)
                .dfa_size_limit(EXPRESSION_BYTES_MAX)
                .build()
        };
        Ok(Self {
            expressions: patterns
                .into_iter()
                .map(compile)
                .collect::<Result<_, _>>()?,
            ancestors: compile(&lists.ancestor_binary_regex)?,
            lists,
        })
    }

    fn matches(&self, parts: &Parts<'_>) -> bool {
        let Parts {
            kind,
            process,
            parent,
            ..
        } = *parts;
        let policy = parts.matched.map(|matched| matched.policy);
        let ancestors = || std::iter::once(parent).chain(parts.ancestors);
        let pod = process.pod.as_ref();
        let (namespace, pod) = pod.map_or(("", ""), |pod| (&*pod.namespace, &*pod.name));
        let texts = [
            &*process.binary,
            &*process.arguments,
            &*parent.binary,
            &*parent.arguments,
            namespace,
            pod,
            &*process.docker,
            process.container_name(),
        ];
        let mut expressions = self.expressions.iter().zip(texts);
        // Whoever may exec into a pod can imitate its probe. That must hide no kill or denial.
        let is_harmless = parts
            .matched
            .is_none_or(|of| of.action == tetragon::KprobeAction::Post);
        let is_probe = is_harmless
            && [process, parent].iter().any(|of| {
                let container = of.pod.as_ref().and_then(|pod| pod.container.as_ref());
                container.is_some_and(|of| of.maybe_exec_probe)
            });
        self.lists
            .health_check
            .is_none_or(|wanted| wanted == is_probe)
            && admits(&self.lists.event_set, |of| *of == i32::from(kind))
            && admits(&self.lists.namespace, |of| of == namespace)
            && admits(&self.lists.pid, |of| Some(*of) == process.pid)
            && admits(&self.lists.policy_names, |of| Some(of.as_str()) == policy)
            && admits(&self.lists.pid_set, |pid| {
                ancestors().chain([process]).any(|of| of.pid == Some(*pid))
            })
            && (self.ancestors.is_empty()
                || ancestors().any(|of| self.ancestors.is_match(&of.binary)))
            && expressions.all(|(set, text)| set.is_empty() || set.is_match(text))
    }
}

fn admits<T>(list: &[T], is_wanted: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(is_wanted)
}

#[cfg(test)]
pub(crate) mod tests {
    use clustermesh_api::tetragon::get_events_response::Event;
    use clustermesh_api::tetragon::{
        FieldFilter, FieldFilterAction, FieldMask, Pod, Process, ProcessExec,
    };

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
                ancestors: vec![Process {
                    pid: Some(7),
                    binary: "/init".to_owned(),
                    ..Process::default()
                }],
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
        let of_tetra = filters(tetragon::Filter::default(), "sh$").unwrap();
        assert!(of_tetra.pass(&exec("bank", "/bin/ls")));
    }

    #[test]
    fn the_default_lists_of_tetragons_chart_are_read() {
        let read = |text| tetragon::Filter::from_lines(text).unwrap();
        let filters = Filters::new(GetEventsRequest {
            allow_list: read(r#"{"event_set":["PROCESS_EXEC", "PROCESS_UPROBE"]}"#),
            deny_list: read("{\"health_check\":true}\n{\"namespace\":[\"\", \"kube-system\"]}\n"),
            ..GetEventsRequest::default()
        })
        .unwrap();
        let mut event = exec("shop", "/ls");
        assert!(filters.pass(&event) && !filters.pass(&exec("kube-system", "/ls")));
        let Some(Event::ProcessExec(of)) = &mut event.event else {
            panic!()
        };
        let pod = of
            .parent
            .get_or_insert_default()
            .pod
            .get_or_insert_default();
        pod.container.get_or_insert_default().maybe_exec_probe = true;
        assert!(!filters.pass(&event));
        assert!(tetragon::Filter::from_lines(r#"{"namespaces":["a"]}"#).is_err());
    }

    #[test]
    fn ancestors_choose_events() {
        for (pid, binary, passes) in [(7, "init", true), (8, "init", false), (7, "ls", false)] {
            let filter = tetragon::Filter {
                pid_set: vec![pid],
                ancestor_binary_regex: vec![binary.to_owned()],
                ..tetragon::Filter::default()
            };
            assert_eq!(
                filters(filter, "sh$")
                    .unwrap()
                    .pass(&exec("shop", "/bin/ls")),
                passes
            );
        }
    }

    #[test]
    fn fields_are_included_and_then_excluded() {
        use FieldFilterAction::{Exclude, Include};
        let filter = |action: FieldFilterAction, paths: &str| FieldFilter {
            action: action.into(),
            fields: Some(FieldMask {
                paths: paths.split(',').map(str::to_owned).collect(),
            }),
            ..FieldFilter::default()
        };
        let of_exits = FieldFilter {
            event_set: vec![5],
            ..filter(Exclude, "process")
        };
        let all = vec![
            filter(Include, "process,ancestors.pid"),
            filter(Exclude, "process.pod,process.cap"),
            of_exits,
        ];
        let shown = FieldFilters::new(all)
            .unwrap()
            .apply(&exec("shop", "/bin/ls"));
        let expected =
            r#"{"process_exec":{"process":{"binary":"/bin/ls"},"ancestors":[{"pid":7}]}}"#;
        assert_eq!(shown.to_json().unwrap(), expected);
        assert!(FieldFilters::new(vec![filter(Include, "binary")]).is_err());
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

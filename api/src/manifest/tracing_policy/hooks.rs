//! Checks a TracingPolicy's hooks.

use std::collections::BTreeMap;

use super::actions::{check_actions, track};
use super::arguments::{Source, add_argument};
use super::fields::{Fields, Read, printable, refused};
use super::lists::{self, Lists};
use super::selectors::{Declared, read_selector};
use super::tracing::{self, MAX_SELECTORS, SYSCALL_NUMBER, Section, Target, Values};
use super::{Argument, Hook, MODE_OPTION, Other, Selector, TracingPolicyManifest, namespaced};
use crate::manifest::check::network_policy::check_selector;
use crate::manifest::check::{at, at_most};
use crate::manifest::{Fault, LabelOperator, LabelRequirement};

/// Limit of values in one policy.
const MAX_VALUES: usize = 4_096;
/// Limits of what each event repeats.
const MAX_MESSAGE_BYTES: usize = 256;
const MAX_TAGS: usize = 16;
const MAX_ARGUMENTS: usize = 6;

impl TracingPolicyManifest {
    /// Returns its hooks.
    ///
    /// # Errors
    /// The first field that no node could enforce as it is written, with the reason.
    pub fn hooks(&self) -> Result<Vec<tracing::Hook>, (String, Fault)> {
        let spec = &self.spec;
        let mode = self.metadata.check_policy_mode();
        mode.map_err(at("metadata.annotations"))?;
        let mut fields = Fields::new("spec", &spec.other);
        let tracepoints: Vec<Hook> = fields.take("tracepoints")?;
        let fentries: Vec<Hook> = fields.take("fentries")?;
        let lists = Lists::take(&mut fields)?;
        check_container_selector(&fields.take("containerSelector")?)?;
        fields.finish()?;
        if let Some(selector) = &spec.pod_selector {
            let mut plain = selector.clone();
            let labels = selector.match_labels.iter();
            plain.match_labels = labels
                .map(|(key, value)| (Self::plain_key(key).to_owned(), value.clone()))
                .collect();
            for term in &mut plain.match_expressions {
                term.key = Self::plain_key(&term.key).to_owned();
            }
            check_selector("spec.podSelector", &plain)?;
        }
        for (index, option) in spec.options.iter().enumerate() {
            match (option.name.as_str(), option.value.as_str()) {
                // The second one only chooses how Tetragon attaches.
                (MODE_OPTION, "enforce" | "monitor") | ("disable-kprobe-multi", _) => {}
                _ => {
                    let reason = "the only option is policy-mode, with enforce or monitor";
                    return refused(format!("spec.options[{index}]"), reason);
                }
            }
        }
        let (mut hooks, mut selectors) = (Vec::new(), 0);
        for (section, entries) in [
            ("kprobes", &spec.kprobes),
            ("fentries", &fentries),
            ("lsmhooks", &spec.lsmhooks),
            ("tracepoints", &tracepoints),
        ] {
            for (index, entry) in entries.iter().enumerate() {
                let field = format!("spec.{section}[{index}]");
                let calls = lists.calls(&entry.call);
                for call in calls.or_else(|reason| refused(format!("{field}.call"), reason))? {
                    selectors += entry.selectors.len().max(1);
                    at_most("spec (selectors)", selectors, MAX_SELECTORS)?;
                    let hook = read_hook(&field, section, (call, entry), &lists)?;
                    if self.limited_to().is_some() {
                        namespaced::check(&field, &hook)?;
                    }
                    hooks.push(hook);
                }
            }
        }
        if hooks.is_empty() {
            return refused("spec", "needs kprobes, fentries, lsmhooks or tracepoints");
        }
        let conditions = hooks.iter().flat_map(tracing::Hook::conditions);
        let values = conditions.map(|condition| match &condition.values {
            Values::Texts(_, texts) => texts.len(),
            Values::Ranges(ranges) => ranges.len(),
            Values::Mask(_) => 1,
        });
        at_most("spec (values)", values.sum(), MAX_VALUES)?;
        Ok(hooks)
    }
}

/// A repository is no valid value of a label, so the check of label selectors does not fit.
fn check_container_selector(selector: &Other) -> Read<()> {
    let field = "spec.containerSelector";
    let mut fields = Fields::new(field, selector);
    let labels: BTreeMap<String, String> = fields.take("matchLabels")?;
    let terms: Vec<LabelRequirement> = fields.take("matchExpressions")?;
    fields.finish()?;
    let mut keys = labels.keys().chain(terms.iter().map(|term| &term.key));
    if let Some(key) = keys.find(|key| !["name", "repo"].contains(&key.as_str())) {
        return refused(field, format!("{key:?} is not supported; use name or repo"));
    }
    let compares =
        |term: &LabelRequirement| matches!(term.operator, LabelOperator::In | LabelOperator::NotIn);
    if terms
        .iter()
        .any(|term| compares(term) == term.values.is_empty())
    {
        return refused(
            field,
            "In and NotIn need values, and other operators take none",
        );
    }
    Ok(())
}

/// Returns a hook's name, section and target.
fn read_target(
    field: &str,
    section: &str,
    (call, entry): (&str, &Hook),
    fields: &mut Fields<'_>,
) -> Read<(String, Section, Target)> {
    let hook = entry.hook.as_str();
    let (name, section, target) = match (section, call, hook) {
        ("kprobes" | "fentries", _, "") => (call.to_owned(), Section::Kprobe, lists::target(call)),
        ("lsmhooks", "", _) => {
            let function = format!("security_{}", hook.trim_end_matches("_security"));
            (hook.to_owned(), Section::Lsm, Target::Function(function))
        }
        ("tracepoints", "", "") => {
            let (subsystem, event): (String, String) =
                (fields.take("subsystem")?, fields.take("event")?);
            let syscall = event
                .strip_prefix("sys_enter_")
                .or(event.strip_prefix("sys_exit_"));
            let is_of_all = ["sys_enter", "sys_exit"].contains(&event.as_str());
            let target = match (fields.take("raw")?, subsystem.as_str(), syscall) {
                _ if !is_identifier(&subsystem) => return refused(field, "needs a subsystem"),
                (false, "syscalls", Some(name)) => Target::Syscall(name.to_owned()),
                (false, "raw_syscalls", _) if is_of_all => Target::Syscalls,
                // The kernel computes the fields of a format only for perf events.
                (false, ..) if !entry.args.is_empty() => {
                    let reason = "only syscalls and raw_syscalls have args by their format; set raw: true, and declare the tracepoint's parameters";
                    return refused(field, reason);
                }
                _ => Target::Tracepoint(event.clone()),
            };
            (event, Section::Tracepoint(subsystem), target)
        }
        _ => {
            return refused(
                field,
                "kprobes have call, lsmhooks have hook, tracepoints have event",
            );
        }
    };
    if !is_identifier(&name) {
        return refused(
            field,
            format!("{name:?} is not the name of a function or event"),
        );
    }
    Ok((name, section, target))
}

pub(super) fn is_identifier(name: &str) -> bool {
    (1..=MAX_MESSAGE_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn read_hook(
    field: &str,
    section: &str,
    (call, entry): (&str, &Hook),
    lists: &Lists,
) -> Read<tracing::Hook> {
    let mut fields = Fields::new(field, &entry.other);
    let (name, section, target) = read_target(field, section, (call, entry), &mut fields)?;
    let returns: bool = fields.take("return")?;
    let returned: Option<Argument> = fields.take("returnArg")?;
    let data: Vec<Argument> = fields.take("data")?;
    let at_result = fields.choose("returnArgAction", &["Post", "TrackSock", "UntrackSock"])?;
    let (at_ignore, ignore): (_, Other) = (format!("{field}.ignore"), fields.take("ignore")?);
    fields.finish()?;
    let mut ignore = Fields::new(&at_ignore, &ignore);
    let is_optional = ignore.take("callNotFound")?;
    ignore.finish()?;
    check_sizes(field, entry, &data, returned.as_ref())?;
    let at_return = match section {
        Section::Kprobe => returns,
        _ if returns || !data.is_empty() => {
            return refused(field, "only kprobes and fentries have return and data");
        }
        _ => name.starts_with("sys_exit"),
    };
    let mut hook = tracing::Hook {
        name,
        section,
        target: target.clone(),
        at_return,
        is_optional,
        misfits: Vec::new(),
        arguments: Vec::new(),
        message: printable(&entry.message),
        tags: entry.tags.iter().map(|tag| printable(tag)).collect(),
        selectors: Vec::new(),
    };
    let is_syscall = matches!(target, Target::Syscall(_) | Target::Syscalls);
    let mut declared = Declared {
        target: &target,
        lists,
        arguments: Vec::new(),
        data: Vec::new(),
        returns,
        returned: None,
        has_format: is_syscall && hook.section != Section::Kprobe,
        number: None,
    };
    for (place, argument) in entry.args.iter().enumerate() {
        let field = format!("{field}.args[{place}]");
        let read = add_argument(&field, argument, Source::Parameter, &mut hook)?;
        declared.arguments.push((argument.index, read));
    }
    if declared.has_format {
        let mut arguments = hook.arguments.iter();
        declared.number = arguments.position(|of| of.index == Some(SYSCALL_NUMBER));
    }
    for (place, argument) in data.iter().enumerate() {
        let field = format!("{field}.data[{place}]");
        declared
            .data
            .push(add_argument(&field, argument, Source::Task, &mut hook)?);
    }
    if let Some(argument) = returned.filter(|_| returns) {
        let field = format!("{field}.returnArg");
        declared.returned = add_argument(&field, &argument, Source::Result, &mut hook)?;
    }
    // A hook without selectors reports every call, and so does an empty selector.
    let any = Selector::default();
    for place in 0..entry.selectors.len().max(1) {
        let selector = entry.selectors.get(place).and_then(Option::as_ref);
        let at = format!("{field}.selectors[{place}]");
        let read = read_selector(&at, selector.unwrap_or(&any), &declared);
        // A selector cannot use an argument that was left out, and that argument's fault is the clearer one.
        if let (Err(_), Some((field, reason))) = (&read, hook.misfits.first()) {
            return refused(field.as_str(), reason.as_str());
        }
        let mut read = read?;
        if at_result != 0 {
            let at = format!("{field}.returnArgAction");
            track(&at, at_result == 1, declared.returned, &mut read)?;
        }
        hook.selectors.push(read);
    }
    check_actions(field, &hook)?;
    Ok(hook)
}

fn check_sizes(
    field: &str,
    entry: &Hook,
    data: &[Argument],
    returned: Option<&Argument>,
) -> Read<()> {
    at_most(&format!("{field}.args"), entry.args.len(), MAX_ARGUMENTS)?;
    at_most(&format!("{field}.data"), data.len(), MAX_ARGUMENTS)?;
    at_most(&format!("{field}.tags"), entry.tags.len(), MAX_TAGS)?;
    let arguments = entry.args.iter().chain(data).chain(returned);
    let labels = arguments.map(|argument| &argument.label);
    let texts = entry.tags.iter().chain(labels).chain([&entry.message]);
    at_most(
        &format!("{field} (bytes of its message, a tag or a label)"),
        texts.map(String::len).max().unwrap_or(0),
        MAX_MESSAGE_BYTES,
    )
}

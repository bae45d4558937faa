//! Reads a TracingPolicy's hooks as conditions on an exec, and refuses all else.

use serde_json::Value;

use super::{Argument, Hook, MODE_OPTION, Match, Other, Selector, TracingPolicyManifest};
use crate::manifest::Fault;
use crate::manifest::check::network_policy::check_selector;
use crate::manifest::check::{Checked, at, at_most};

/// Limit of selectors in one policy. A hook without any counts as one.
pub const MAX_EXEC_SELECTORS: usize = 64;
/// Limit of `matchArgs` and `matchBinaries` in one selector, together.
pub const MAX_EXEC_CONDITIONS: usize = 6;
/// Longest value. It must fit into the key of an LPM trie.
pub const MAX_EXEC_VALUE_BYTES: usize = 240;
/// Limit of values in one policy.
const MAX_VALUES: usize = 4_096;
/// Limits of what each event repeats.
const MAX_MESSAGE_BYTES: usize = 256;
const MAX_TAGS: usize = 16;
const MAX_ARGUMENTS: usize = 5;

type Read<T> = Result<T, (String, Fault)>;

/// A checked entry of `kprobes` or `lsmhooks`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExecHook {
    /// The function, as the policy names it.
    pub name: String,
    /// It is one of `lsmhooks`.
    pub is_lsm: bool,
    /// The kernel calls it for a script as well as for the script's interpreter.
    pub sees_scripts: bool,
    /// The arguments that its events show, each with its label.
    pub arguments: Vec<(ExecArgument, String)>,
    /// Copied to its events.
    pub message: String,
    /// Copied to its events.
    pub tags: Vec<String>,
    /// At least one. The first that matches decides.
    pub selectors: Vec<ExecSelector>,
}

/// The type of an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExecArgument {
    /// `linux_binprm`: the resolved path.
    Binprm,
    /// `file`: the resolved path.
    File,
    /// `string`: the path as it was passed to `execve`.
    Filename,
}

/// Conditions that must all hold, and the actions that follow.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExecSelector {
    /// From `matchArgs` and `matchBinaries`.
    pub conditions: Vec<ExecCondition>,
    /// It has `Sigkill`.
    pub kills: bool,
    /// It has no `NoPost`.
    pub posts: bool,
}

/// A comparison of a path with a list of values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExecCondition {
    /// The path.
    pub subject: ExecSubject,
    /// The comparison.
    pub test: TextMatch,
    /// It holds if no value matches. Otherwise it holds if one does.
    pub is_negated: bool,
    /// Not empty, and without NUL.
    pub values: Vec<String>,
}

/// A path that takes part in an exec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExecSubject {
    /// The executed file, resolved.
    File,
    /// The first argument of `execve`.
    Filename,
    /// The binary that calls `execve`, resolved.
    Caller,
}

/// A comparison of texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextMatch {
    /// The path is the value.
    Equal,
    /// The path begins with the value.
    Prefix,
    /// The path ends with the value.
    Postfix,
}

fn refused<T>(field: String, reason: impl Into<String>) -> Read<T> {
    Err((field, Fault::Tracing(reason.into())))
}

impl TracingPolicyManifest {
    /// Returns its hooks.
    ///
    /// # Errors
    /// The first field that cannot be enforced as it is written, with the reason.
    pub fn hooks(&self) -> Result<Vec<ExecHook>, (String, Fault)> {
        let spec = &self.spec;
        let mode = self.metadata.check_policy_mode();
        mode.map_err(at("metadata.annotations"))?;
        check_other("spec", &spec.other)?;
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
        let mut hooks = Vec::new();
        for (list, entries) in [("kprobes", &spec.kprobes), ("lsmhooks", &spec.lsmhooks)] {
            for (index, entry) in entries.iter().enumerate() {
                let field = format!("spec.{list}[{index}]");
                hooks.push(read_hook(&field, entry, list == "lsmhooks")?);
            }
        }
        if hooks.is_empty() {
            return refused("spec".to_owned(), "needs kprobes or lsmhooks");
        }
        let selectors = || hooks.iter().flat_map(|hook| &hook.selectors);
        at_most("spec (selectors)", selectors().count(), MAX_EXEC_SELECTORS)?;
        let conditions = selectors().flat_map(|selector| &selector.conditions);
        let values = conditions.map(|condition| condition.values.len()).sum();
        at_most("spec (values)", values, MAX_VALUES)?;
        Ok(hooks)
    }
}

fn check_other(field: &str, other: &Other) -> Checked {
    let is_empty = |name: &str, value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        // An empty selector selects everything: all containers, or all processes of the host.
        Value::Object(fields) => fields.is_empty() && name == "containerSelector",
        Value::Bool(true) => false,
    };
    let Some((name, _)) = other.iter().find(|(name, value)| !is_empty(name, value)) else {
        return Ok(());
    };
    let reason = match name.as_str() {
        "tracepoints" | "uprobes" | "usdts" | "fentries" | "enforcers" | "lists" | "loader" => {
            "not supported; only kprobes and lsmhooks on exec are"
        }
        "hostSelector" => "not supported; policies apply only to pods",
        "containerSelector" => "not supported; policies apply to all containers of a pod",
        "followChildren" => "not supported; matchBinaries compares only the caller of execve",
        "return" | "returnArg" | "returnArgAction" => "return values are not supported",
        name if name.starts_with("match") => {
            "not supported; selectors take matchArgs, matchBinaries and matchActions"
        }
        _ => "unknown or unsupported field; remove it",
    };
    refused(format!("{field}.{name}"), reason)
}

fn read_hook(field: &str, hook: &Hook, is_lsm: bool) -> Read<ExecHook> {
    use ExecArgument::{Binprm, File, Filename};
    let (key, name, stray) = match is_lsm {
        true => ("hook", &hook.hook, &hook.call),
        false => ("call", &hook.call, &hook.hook),
    };
    if !stray.is_empty() {
        return refused(field.to_owned(), "kprobes have call, lsmhooks have hook");
    }
    let (signature, sees_scripts): (&[ExecArgument], bool) = match (is_lsm, name.as_str()) {
        (false, "security_bprm_check") | (true, "bprm_check_security") => (&[Binprm], true),
        (false, "security_bprm_creds_from_file") | (true, "bprm_creds_from_file") => {
            (&[Binprm, File], false)
        }
        (false, "sys_execve" | "__x64_sys_execve" | "__arm64_sys_execve") => (&[Filename], false),
        _ => {
            let known = match is_lsm {
                true => "bprm_check_security and bprm_creds_from_file",
                false => "security_bprm_check, security_bprm_creds_from_file and sys_execve",
            };
            let reason = format!("{name:?} is not supported; only {known} are");
            return refused(format!("{field}.{key}"), reason);
        }
    };
    check_other(field, &hook.other)?;
    at_most(&format!("{field}.args"), hook.args.len(), MAX_ARGUMENTS)?;
    at_most(&format!("{field}.tags"), hook.tags.len(), MAX_TAGS)?;
    let labels = hook.args.iter().map(|argument| &argument.label);
    let texts = hook.tags.iter().chain(labels).chain([&hook.message]);
    at_most(
        &format!("{field} (bytes of its message, a tag or a label)"),
        texts.map(String::len).max().unwrap_or(0),
        MAX_MESSAGE_BYTES,
    )?;
    let mut declared = Vec::new();
    for (place, argument) in hook.args.iter().enumerate() {
        let read = read_argument(&format!("{field}.args[{place}]"), argument, signature)?;
        declared.push((argument, read));
    }
    // A hook without selectors reports every call, and so does an empty selector.
    let any = Selector::default();
    let mut selectors = Vec::new();
    for place in 0..hook.selectors.len().max(1) {
        let selector = hook.selectors.get(place).and_then(Option::as_ref);
        let field = format!("{field}.selectors[{place}]");
        selectors.push(read_selector(&field, selector.unwrap_or(&any), &declared)?);
    }
    let shown = declared
        .iter()
        .filter_map(|(argument, read)| Some(((*read)?, argument.label.clone())));
    Ok(ExecHook {
        name: name.clone(),
        is_lsm,
        sees_scripts,
        arguments: shown.collect(),
        message: hook.message.clone(),
        tags: hook.tags.clone(),
        selectors,
    })
}

/// Returns `None` for `nop`, which only skips an argument.
fn read_argument(
    field: &str,
    argument: &Argument,
    signature: &[ExecArgument],
) -> Read<Option<ExecArgument>> {
    check_other(field, &argument.other)?;
    if argument.r#type == "nop" {
        return Ok(None);
    }
    let name = |of: &ExecArgument| match of {
        ExecArgument::Binprm => "linux_binprm",
        ExecArgument::File => "file",
        ExecArgument::Filename => "string",
    };
    let mut known = (0u32..).zip(signature);
    match known.find(|(index, of)| *index == argument.index && name(of) == argument.r#type) {
        Some((_, found)) => Ok(Some(*found)),
        None => {
            let known = signature.iter().enumerate();
            let known = known.map(|(index, of)| format!("index {index} of type {}", name(of)));
            let reason = format!(
                "index {} of type {:?} is not supported; this hook has {}",
                argument.index,
                argument.r#type,
                Vec::from_iter(known).join(" and ")
            );
            refused(field.to_owned(), reason)
        }
    }
}

fn read_selector(
    field: &str,
    selector: &Selector,
    declared: &[(&Argument, Option<ExecArgument>)],
) -> Read<ExecSelector> {
    check_other(field, &selector.other)?;
    let count = selector.match_args.len() + selector.match_binaries.len();
    at_most(&format!("{field} (conditions)"), count, MAX_EXEC_CONDITIONS)?;
    let mut conditions = Vec::new();
    for (place, term) in selector.match_args.iter().enumerate() {
        let field = format!("{field}.matchArgs[{place}]");
        let index = term.index.unwrap_or(0);
        let argument = match term.args.as_deref() {
            None | Some([]) => declared.iter().find(|(known, _)| known.index == index),
            Some([position]) => declared.get(*position),
            Some(_) => None,
        };
        let subject = match argument.and_then(|(_, read)| *read) {
            Some(ExecArgument::Binprm | ExecArgument::File) => ExecSubject::File,
            Some(ExecArgument::Filename) => ExecSubject::Filename,
            None => return refused(field, "must name one argument that args declares"),
        };
        conditions.push(read_condition(&field, term, subject)?);
    }
    for (place, term) in selector.match_binaries.iter().enumerate() {
        let field = format!("{field}.matchBinaries[{place}]");
        conditions.push(read_condition(&field, term, ExecSubject::Caller)?);
    }
    let (mut kills, mut posts) = (false, true);
    for (place, action) in selector.match_actions.iter().enumerate() {
        let field = format!("{field}.matchActions[{place}]");
        match action.action.as_str() {
            "Post" => {}
            "NoPost" => posts = false,
            "Sigkill" => kills = true,
            "Override" => {
                let reason =
                    "Override is not supported; Sigkill also stops a binary before it runs";
                return refused(field, reason);
            }
            other => {
                let reason = format!("{other:?} is not supported; use Post, NoPost or Sigkill");
                return refused(field, reason);
            }
        }
        check_other(&field, &action.other)?;
    }
    Ok(ExecSelector {
        conditions,
        kills,
        posts,
    })
}

fn read_condition(field: &str, term: &Match, subject: ExecSubject) -> Read<ExecCondition> {
    check_other(field, &term.other)?;
    let equal = match subject {
        ExecSubject::Caller => "In",
        ExecSubject::File | ExecSubject::Filename => "Equal",
    };
    let positive = term.operator.strip_prefix("Not");
    let test = match positive.unwrap_or(&term.operator) {
        "Prefix" => TextMatch::Prefix,
        "Postfix" => TextMatch::Postfix,
        name if name == equal => TextMatch::Equal,
        _ => {
            let reason = format!(
                "{:?} is not supported; use {equal}, Prefix or Postfix, or one of them after Not",
                term.operator
            );
            return refused(format!("{field}.operator"), reason);
        }
    };
    if term.values.is_empty() {
        return Err((format!("{field}.values"), Fault::Empty));
    }
    let is_wrong =
        |value: &String| !(1..=MAX_EXEC_VALUE_BYTES).contains(&value.len()) || value.contains('\0');
    if let Some(place) = term.values.iter().position(is_wrong) {
        let reason = format!("must have 1 to {MAX_EXEC_VALUE_BYTES} bytes, and no NUL");
        return refused(format!("{field}.values[{place}]"), reason);
    }
    Ok(ExecCondition {
        subject,
        test,
        is_negated: positive.is_some(),
        values: term.values.clone(),
    })
}

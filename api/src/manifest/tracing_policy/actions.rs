//! Checks the actions of a selector, and whether its hook can take them.

use super::fields::{Fields, Read, refused};
use super::selectors::{Declared, Placed, text};
use super::tracing::{
    Hook, RateScope, Request, Section, Selector, Subject, Target, Tracking, Type, Values,
};
use super::{Action, functions, values};

pub(super) fn read_actions(
    field: &str,
    at_call: &[Action],
    at_return: &[Action],
    declared: &Declared<'_>,
    selector: &mut Selector,
) -> Read<()> {
    if !at_return.is_empty() && !declared.returns {
        return refused(format!("{field}.matchReturnActions"), "needs return: true");
    }
    for (list, actions, is_late) in [
        ("matchActions", at_call, false),
        ("matchReturnActions", at_return, true),
    ] {
        for (place, action) in actions.iter().enumerate() {
            let field = format!("{field}.{list}[{place}]");
            add_action(&field, action, is_late, declared, selector)?;
        }
    }
    Ok(())
}

fn add_action(
    field: &str,
    action: &Action,
    is_late: bool,
    declared: &Declared<'_>,
    selector: &mut Selector,
) -> Read<()> {
    let mut fields = Fields::new(field, &action.other);
    match action.action.to_ascii_lowercase().as_str() {
        "post" => {
            let scope = fields.choose("rateLimitScope", &["thread", "process", "global"])?;
            let scope = [RateScope::Thread, RateScope::Process, RateScope::Pod][usize::from(scope)];
            let Some(seconds) = values::seconds(&text(&fields.take("rateLimit")?)) else {
                return refused(
                    format!("{field}.rateLimit"),
                    "must be a time such as 30s, 5m or 1h",
                );
            };
            if seconds > 0 {
                selector.rate_limit = Some((seconds, scope));
            }
        }
        "nopost" => selector.posts = false,
        name @ ("tracksock" | "untracksock") => {
            let named = declared.by_index(fields.take("argSock")?);
            let socket = if is_late { declared.returned } else { named };
            track(field, name == "tracksock", socket, selector)?;
        }
        _ if is_late => {
            return refused(
                field,
                "after the call, use Post, NoPost, TrackSock or UntrackSock",
            );
        }
        "sigkill" => {
            // Tetragon's own examples have it, and Tetragon ignores it.
            fields.take::<i32>("argError")?;
            selector.signal = Selector::SIGKILL;
        }
        "geturl" => {
            let url: String = fields.take("argUrl")?;
            let Some(request) = values::url(&url) else {
                return refused(
                    format!("{field}.argUrl"),
                    "must be http://HOST[:PORT][/PATH]",
                );
            };
            selector.requests.push(request);
        }
        "dnslookup" => {
            let name: String = fields.take("argFqdn")?;
            if !values::is_host(&name) {
                return refused(format!("{field}.argFqdn"), "must be a DNS name");
            }
            selector.requests.push(Request::Lookup(name));
        }
        "signal" => signal(field, fields.take("argSig")?, selector)?,
        "override" => deny(field, fields.take("argError")?, selector)?,
        // The second name is that of Tetragon 1.0.
        "notifyenforcer" | "notifykiller" => {
            let (number, error) = (fields.take("argSig")?, fields.take("argError")?);
            notify(field, (number, error), declared, selector)?;
        }
        // They only tell Tetragon the paths of descriptors. The type `fd` reads those from the kernel.
        "followfd" | "unfollowfd" | "copyfd" => {
            fields.take::<u32>("argFd")?;
            fields.take::<u32>("argName")?;
        }
        _ => {
            let known = "Post, NoPost, Sigkill, Signal, Override, NotifyEnforcer, GetUrl, DnsLookup, TrackSock or UntrackSock";
            let name = &action.action;
            return refused(field, format!("{name:?} is not supported; use {known}"));
        }
    }
    fields.finish()
}

fn signal(field: &str, number: u8, selector: &mut Selector) -> Read<()> {
    if !(1..=64).contains(&number) {
        return refused(format!("{field}.argSig"), "must be from 1 to 64");
    }
    if selector.signal != Selector::SIGKILL {
        selector.signal = number;
    }
    Ok(())
}

fn deny(field: &str, error: i32, selector: &mut Selector) -> Read<()> {
    let Ok(number @ 1..) = u8::try_from(error.unsigned_abs()) else {
        return refused(
            format!("{field}.argError"),
            "must be from -255 to -1, which is EPERM",
        );
    };
    // Some callers of a check would take a positive result for success, or for a pointer.
    if error > 0 {
        selector.caveat = Some("returns a positive argError as a negative one, so the call fails");
    }
    selector.error = number;
    Ok(())
}

/// Tetragon's enforcer takes the action later in the same call, and only in the calls that it lists. We take it at once.
fn notify(
    field: &str,
    (number, error): (u8, i32),
    declared: &Declared<'_>,
    selector: &mut Selector,
) -> Read<()> {
    let is_listed = |name: &String| declared.lists.enforces(&Target::Syscall(name.clone()));
    let is_enforced = match declared.target {
        Target::Syscalls => selector.conditions.iter().any(|of| {
            matches!(of.subject, Subject::Argument(place, _) if Some(place) == declared.number)
                && matches!(&of.values, Values::Texts(_, names) if names.iter().all(is_listed))
                && !of.is_negated
        }),
        target => declared.lists.enforces(target),
    };
    if !is_enforced {
        return refused(
            field,
            "enforcers must list each call that this selector can match",
        );
    }
    if number != 0 || error == 0 {
        signal(field, number, selector)?;
    }
    match (error, declared.target) {
        (0, _) => {}
        (_, Target::Syscalls) if number == Selector::SIGKILL => {
            selector.caveat = Some("kills the process, but the system call finishes first");
        }
        _ => deny(field, error, selector)?,
    }
    Ok(())
}

/// Adds `TrackSock` or `UntrackSock`.
pub(super) fn track(
    field: &str,
    is_new: bool,
    socket: Placed,
    selector: &mut Selector,
) -> Read<()> {
    let Some((place, Type::Sock)) = socket else {
        return refused(field, "needs an argument of type sock");
    };
    let tracking = match is_new {
        true => Tracking::Track(place),
        false => Tracking::Untrack(place),
    };
    match selector.tracking.replace(tracking) {
        Some(other) if other != tracking => {
            refused(field, "a selector can track or untrack only one socket")
        }
        _ => Ok(()),
    }
}

pub(super) fn check_actions(field: &str, hook: &Hook) -> Read<()> {
    let can_deny = match &hook.target {
        Target::Function(name) => functions::is_check(name),
        _ if hook.at_return && hook.section != Section::Kprobe => false,
        _ => !hook.syscall_checks().is_empty(),
    };
    let name = &hook.name;
    if hook.overrides() && !can_deny {
        return refused(
            field,
            format!(
                "Override cannot deny {name}; use Sigkill, or a check such as security_file_open"
            ),
        );
    }
    if hook.overrides() && hook.compares_return() {
        return refused(
            field,
            "Override comes before the call, so it cannot have matchReturnArgs",
        );
    }
    // With a socket, a node can tell whether the call is the current process's.
    if hook.enforces() && !hook.is_of_process() && hook.socket().is_none() {
        return refused(
            field,
            format!(
                "{name:?} is not known to act for the current process, so a signal could hit another; use a system call or a security_* check"
            ),
        );
    }
    Ok(())
}

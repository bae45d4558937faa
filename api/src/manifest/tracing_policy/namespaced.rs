//! Keeps a TracingPolicyNamespaced to the data of its own pods. Nodes also refuse it an integer that is a kernel's pointer.

use super::fields::{Read, refused};
use super::functions;
use super::tracing::{Argument, Hook, Target, Type};

pub(super) fn check(field: &str, hook: &Hook) -> Read<()> {
    let of_arguments = || hook.arguments.iter().find_map(|of| exposure(hook, of));
    let reason = if !hook.is_of_process() {
        Some("this hook may run for other namespaces' processes")
    } else if hook.selectors.iter().any(|of| of.tracking.is_some()) {
        Some("all policies of a node share the tracked sockets")
    } else if hook.selectors.iter().any(|of| !of.requests.is_empty()) {
        Some("GetUrl and DnsLookup use the node's network")
    } else {
        of_arguments()
    };
    reason.map_or(Ok(()), |reason| {
        refused(
            field,
            format!("{reason}; use a TracingPolicy with a podSelector"),
        )
    })
}

/// Returns how an argument could show data that is not the pod's.
fn exposure(hook: &Hook, argument: &Argument) -> Option<&'static str> {
    if !argument.resolve.is_empty() {
        return Some("resolve can follow pointers to other namespaces' data");
    }
    // The arguments of a system call are the caller's.
    let Target::Function(function) = &hook.target else {
        return None;
    };
    let signature = functions::signature(function).unwrap_or_default();
    let known = argument
        .index
        .and_then(|index| signature.get(index as usize));
    match argument.kind {
        kind if kind.is_integer() || kind == Type::Descriptor => None,
        _ if hook.at_return && !functions::keeps_arguments(function) => {
            Some("the kernel may have freed and reused an argument when this function returns")
        }
        // Nodes know the length of an address only at these checks, and a `char *` need not end with NUL.
        Type::Sockaddr if function.starts_with("security_socket_") => None,
        Type::Text if known == Some(&"string") => None,
        Type::File
        | Type::Path
        | Type::Binprm
        | Type::Kiocb
        | Type::Filename
        | Type::Module
        | Type::Sock
        | Type::Socket
        | Type::Credentials
        | Type::CapabilitySet(_)
        | Type::UserNamespace => None,
        _ => Some("the type of an argument can show the kernel's memory"),
    }
}

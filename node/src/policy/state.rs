//! The state files of network policies. The policies themselves come from the records.

/// Addresses of the FQDNs that policies allow.
pub const POLICY_NAMES_FILE: &str = "policy-names.json";
/// Addresses of all other names, from the last orderly stop.
pub(super) const OTHER_NAMES_FILE: &str = "other-names.json";
/// The rules for redirected queries, as they were compiled for the kernel's entries.
pub(super) const DNS_RULES_FILE: &str = "dns-rules.json";
pub(super) const FILES: [&str; 3] = [DNS_RULES_FILE, POLICY_NAMES_FILE, OTHER_NAMES_FILE];

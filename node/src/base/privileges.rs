//! Checks the agent's privileges on this machine before it changes anything.

use anyhow::bail;

/// Capabilities that the agent needs, by their number in `linux/capability.h`. The first one is for interfaces, routes
/// and programs, the second one for maps and the namespaces of pods.
const NEEDED: [(u32, &str); 2] = [(12, "CAP_NET_ADMIN"), (21, "CAP_SYS_ADMIN")];

/// Returns an error if a needed capability is missing.
///
/// # Errors
/// Some are missing; the error names them.
pub fn require() -> anyhow::Result<()> {
    let missing = missing(&own_status());
    if !missing.is_empty() {
        bail!(
            "this needs {}: run it as root, or grant them",
            missing.join(" and ")
        );
    }
    Ok(())
}

/// Returns whether this process may do everything but load eBPF programs and enter pods' namespaces. That is enough for
/// a machine in [reduced mode](crate::kernel::reduced).
#[must_use]
pub fn lacks_programs() -> bool {
    is_only_about_programs(&missing(&own_status()))
}

fn is_only_about_programs(missing: &[&str]) -> bool {
    missing == ["CAP_SYS_ADMIN"]
}

/// Without `/proc` this is empty, and the first call that the kernel refuses shows the problem.
fn own_status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

/// Returns the needed capabilities that the effective set in a `/proc/PID/status` (proc(5)) lacks; none if it has no
/// such line.
fn missing(status: &str) -> Vec<&'static str> {
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok())
        .unwrap_or(u64::MAX);
    NEEDED
        .into_iter()
        .filter(|(number, _)| effective & (1 << number) == 0)
        .map(|(_, name)| name)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_that_are_missing_are_named() {
        let with = |effective: &str| format!("Name:\tx\nCapEff:\t{effective}\nCapBnd:\t0\n");
        assert_eq!(missing(&with("000001ffffffffff")), Vec::<&str>::new());
        assert_eq!(missing(&with("0000000000001000")), ["CAP_SYS_ADMIN"]);
        assert_eq!(
            missing(&with("0000000000000000")),
            ["CAP_NET_ADMIN", "CAP_SYS_ADMIN"]
        );
        for (effective, expected) in [
            ("000001ffffffffff", false),
            ("0000000000001000", true),
            ("0000000000000000", false),
        ] {
            let missing = missing(&with(effective));
            assert_eq!(is_only_about_programs(&missing), expected, "{effective}");
        }
    }
}

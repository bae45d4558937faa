//! The names of cgroups that kubelet and container runtimes create.

/// Returns the UID if this is the name of a pod's cgroup: `podUID` with the cgroupfs driver, `kubepods-QOS-podUID.slice`
/// with the systemd driver.
#[must_use]
pub fn pod_uid(name: &str) -> Option<String> {
    let last = match name.strip_suffix(".slice") {
        Some(slice) => slice.rsplit('-').next()?,
        None => name,
    };
    let uid = last.strip_prefix("pod")?.replace('_', "-");
    // A static pod has a hash of 32 digits in place of a UUID.
    let is_of_uid = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    (uid.len() >= 32 && uid.bytes().all(is_of_uid)).then_some(uid)
}

/// Returns the container's ID from the name of its cgroup: `ID`, `crio-ID`, `cri-containerd-ID.scope` or `crio-ID.scope`.
#[must_use]
pub fn container_id(name: &str) -> &str {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    name.rsplit('-').next().unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_drivers_name_a_pod_and_nothing_else_does() {
        let uid = "0a1b2c3d-0000-4000-8000-00000000beef";
        let escaped = uid.replace('-', "_");
        for name in [
            format!("pod{uid}"),
            format!("kubepods-pod{escaped}.slice"),
            format!("kubelet-kubepods-burstable-pod{escaped}.slice"),
        ] {
            assert_eq!(pod_uid(&name).as_deref(), Some(uid));
        }
        let service = format!("pod{uid}.service");
        for name in ["kubepods", "kubepods.slice", "podman", "pod", &service] {
            assert_eq!(pod_uid(name), None, "{name}");
        }
        for name in ["c0de", "crio-c0de", "cri-containerd-c0de.scope"] {
            assert_eq!(container_id(name), "c0de");
        }
    }
}

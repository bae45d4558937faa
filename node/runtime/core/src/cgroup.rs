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

/// Returns the pod's UID from `SLICE:cri-containerd:ID`. A runtime with the cgroupfs driver takes this notation of the
/// systemd driver for a directory's name, which then lies outside the pod's cgroup.
#[must_use]
pub fn stray_pod_uid(name: &str) -> Option<String> {
    pod_uid(name.split_once(':')?.0)
}

/// Returns the container's ID from the name of its cgroup: `ID`, `crio-ID`, `cri-containerd-ID.scope` or `SLICE:crio:ID`.
#[must_use]
pub fn container_id(name: &str) -> &str {
    let name = name.trim_suffix(".scope");
    name.rsplit(['-', ':']).next().unwrap_or(name)
}

/// Returns the ID of the container to which a path below a pod's cgroup belongs. The container itself can name deeper levels.
#[must_use]
pub fn container_of(path: &str) -> Option<&str> {
    let id = container_id(path.split('/').nth(1)?);
    (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

/// Returns the systemd unit to which a path below the root belongs: the first name that is no slice.
#[must_use]
pub fn unit_of(path: &str) -> Option<&str> {
    path.split('/')
        .find(|name| !name.is_empty() && !name.ends_with(".slice"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_cannot_choose_its_container_or_unit_by_a_nested_cgroup() {
        let [own, forged] = ["a", "b"].map(|digit| digit.repeat(64));
        assert_eq!(
            container_of(&format!("/crio-{own}.scope/{forged}")),
            Some(&*own)
        );
        assert_eq!(["", "/.."].map(container_of), [None, None]);
        assert_eq!(
            unit_of("/user.slice/user-7.slice/user@7.service/ssh.service"),
            Some("user@7.service")
        );
        assert_eq!(["", "/system.slice"].map(unit_of), [None, None]);
    }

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

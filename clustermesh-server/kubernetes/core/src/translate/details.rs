//! The facts about a pod that only process events need.

use clustermesh_api::runtime::{ContainerDetails, DETAILS_ANNOTATION, PodDetails, command_digest};
use k8s_openapi::api::core::v1::{Container, Pod};

/// A CronJob appends the minutes since 1970 to the names of its Jobs.
const SCHEDULE_DIGITS: std::ops::RangeInclusive<usize> = 8..=10;

/// Returns the annotation of the pod's Workload.
#[must_use]
pub fn annotation(pod: &Pod) -> Option<(String, String)> {
    let spec = pod.spec.as_ref()?;
    let all = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let details = PodDetails {
        owner: controller(pod).or_else(|| Some(("Pod".to_owned(), pod.metadata.name.clone()?))),
        containers: all
            .map(|of| (of.name.clone(), container(pod, of)))
            .collect(),
    };
    Some((
        DETAILS_ANNOTATION.to_owned(),
        serde_json::to_string(&details).ok()?,
    ))
}

/// The names of ReplicaSets and Jobs tell their own controllers, so those need no watch.
fn controller(pod: &Pod) -> Option<(String, String)> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let owner = owners.find(|of| of.controller == Some(true) && of.kind != "Node")?;
    let hash = pod
        .metadata
        .labels
        .as_ref()
        .and_then(|all| all.get("pod-template-hash"));
    let (kind, name) = match (owner.kind.as_str(), owner.name.rsplit_once('-')) {
        ("ReplicaSet", Some((name, end))) if hash.is_some_and(|hash| hash == end) => {
            ("Deployment", name)
        }
        ("Job", Some((name, end)))
            if SCHEDULE_DIGITS.contains(&end.len()) && end.parse::<u64>().is_ok() =>
        {
            ("CronJob", name)
        }
        (kind, _) => (kind, owner.name.as_str()),
    };
    Some((kind.to_owned(), name.to_owned()))
}

fn container(pod: &Pod, container: &Container) -> ContainerDetails {
    let lists = pod
        .status
        .iter()
        .flat_map(|of| [&of.container_statuses, &of.init_container_statuses]);
    let status = lists
        .flatten()
        .flatten()
        .find(|of| of.name == container.name);
    let probes = [
        &container.liveness_probe,
        &container.readiness_probe,
        &container.startup_probe,
    ];
    let commands = probes
        .into_iter()
        .filter_map(|probe| probe.as_ref()?.exec.as_ref()?.command.as_ref());
    ContainerDetails {
        image_id: status.map(|of| of.image_id.clone()).unwrap_or_default(),
        probes: commands
            .map(|words| command_digest(words.iter().map(String::as_bytes)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_has_its_topmost_controller_its_images_and_its_probes() {
        for (kind, name, expected) in [
            ("ReplicaSet", "my-web-5f6d", "Deployment my-web"),
            ("ReplicaSet", "my-web", "ReplicaSet my-web"),
            ("Job", "backup-29000000", "CronJob backup"),
            ("Job", "backup-2", "Job backup-2"),
            ("Node", "n1", "Pod a"),
        ] {
            let pod = json!({
                "metadata": {"name": "a", "labels": {"pod-template-hash": "5f6d"},
                    "ownerReferences": [{"apiVersion": "v1", "uid": "u", "kind": kind, "name": name, "controller": true}]},
                "spec": {"containers": [{"name": "app", "livenessProbe": {"exec": {"command": ["/bin/ok"]}}}]},
                "status": {"containerStatuses": [{"name": "app", "image": "web", "imageID": "web@1", "ready": true, "restartCount": 0}]}});
            let (_, text) = annotation(&serde_json::from_value(pod).unwrap()).unwrap();
            let details: PodDetails = serde_json::from_str(&text).unwrap();
            let ((kind, name), app) = (details.owner.unwrap(), &details.containers["app"]);
            assert_eq!(format!("{kind} {name}"), expected);
            assert_eq!(app.image_id, "web@1");
            assert_eq!(app.probes, [command_digest(std::iter::once(&b"ok"[..]))]);
        }
    }
}

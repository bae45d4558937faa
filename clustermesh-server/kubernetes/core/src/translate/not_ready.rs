//! Says why a pod is not ready.
//!
//! Each change is a write to the store. So an ordinary start has no reason, and a crash loop has the same one in all its phases.
//! Peers read the text, so it has none of the kubelet's messages, which name images and Secrets.

use clustermesh_api::records::NOT_READY_ANNOTATION;
use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};

/// Returns the annotation of the pod's Workload.
pub(super) fn annotation(status: &PodStatus) -> Option<(String, String)> {
    let lists = [&status.init_container_statuses, &status.container_statuses];
    let mut unready = lists
        .into_iter()
        .flatten()
        .flatten()
        .filter(|container| !container.ready);
    let text = unready.find_map(|container| {
        Some(format!(
            "container {:.63} {}",
            container.name,
            fault(container)?
        ))
    })?;
    Some((NOT_READY_ANNOTATION.to_owned(), text))
}

fn fault(container: &ContainerStatus) -> Option<String> {
    let waiting = container
        .state
        .as_ref()
        .and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    match waiting {
        None | Some("ContainerCreating" | "PodInitializing" | "CrashLoopBackOff") => {}
        Some("ErrImagePull" | "ImagePullBackOff") => {
            return Some("cannot pull its image".to_owned());
        }
        Some(reason) => return Some(format!("cannot start: {reason:.63}")),
    }
    let ended = container.last_state.as_ref()?.terminated.as_ref()?;
    Some(match ended.reason.as_deref() {
        Some("OOMKilled") => "last ended for lack of memory (OOMKilled)".to_owned(),
        _ => format!("last exited with code {}", ended.exit_code),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn reason(state: &Value, last_state: &Value) -> Option<String> {
        let pod = json!({"metadata": {"name": "cart-0"}, "spec": {"nodeName": "n1", "containers": []},
            "status": {"containerStatuses": [{"name": "app", "image": "", "imageID": "", "ready": false,
                "restartCount": 0, "state": state, "lastState": last_state}]}});
        let mut workload =
            crate::translate::workload(serde_json::from_value(pod).unwrap()).unwrap();
        workload.metadata.annotations.remove(NOT_READY_ANNOTATION)
    }

    #[test]
    fn a_start_has_no_reason_and_a_loop_keeps_its_own() {
        let waiting = |reason: &str| json!({"waiting": {"reason": reason, "message": "private"}});
        let (running, ended) = (
            json!({"running": {}}),
            json!({"terminated": {"exitCode": 3}}),
        );
        for state in [&waiting("ContainerCreating"), &running] {
            assert_eq!(reason(state, &json!({})), None);
        }
        for state in [&waiting("CrashLoopBackOff"), &running, &ended] {
            assert_eq!(
                reason(state, &ended).unwrap(),
                "container app last exited with code 3"
            );
        }
        for state in ["ErrImagePull", "ImagePullBackOff"].map(waiting) {
            assert_eq!(
                reason(&state, &json!({})).unwrap(),
                "container app cannot pull its image"
            );
        }
    }
}

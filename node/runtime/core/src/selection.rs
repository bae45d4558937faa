//! Chooses the policies of a container by their `containerSelector`.

use std::sync::Arc;

use clustermesh_api::manifest::LabelSelector;
use clustermesh_api::tetragon::Container;

use crate::policy::Policy;
use crate::table::Plan;

/// The registry that container runtimes assume for a short name.
const DEFAULT_REGISTRY: &str = "docker.io";

/// The policies of a pod, each with its `containerSelector`.
#[derive(Clone, Debug, Default)]
pub struct Selection(pub Vec<(Arc<Policy>, Option<LabelSelector>)>);

impl Selection {
    /// Returns whether containers can differ in their policies.
    #[must_use]
    pub fn has_selectors(&self) -> bool {
        self.0.iter().any(|(_, selector)| selector.is_some())
    }

    /// Returns the plan of a container. An unknown one gets all policies.
    #[must_use]
    pub fn plan(&self, container: Option<&Container>) -> Plan {
        let selected = self.0.iter().filter(|(_, selector)| {
            selector
                .as_ref()
                .zip(container)
                .is_none_or(|(selector, container)| selects(selector, container))
        });
        Plan::new(selected.map(|(policy, _)| Arc::clone(policy)).collect())
    }
}

fn selects(selector: &LabelSelector, container: &Container) -> bool {
    let repo = container
        .image
        .as_ref()
        .map(|image| repository(&image.name));
    selector.matches(|key| match key {
        "name" => Some(container.name.as_str()),
        _ => repo.as_deref(),
    })
}

/// Returns an image's full name without tag and digest, as a pod's `imageID` has it.
fn repository(image: &str) -> String {
    let name = image.split('@').next().unwrap_or(image);
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = tagged.map_or(name, |(name, _)| name);
    let hosted = name
        .split_once('/')
        .filter(|(host, _)| host.contains(['.', ':']) || *host == "localhost");
    match hosted.unwrap_or((DEFAULT_REGISTRY, name)) {
        (DEFAULT_REGISTRY, path) if !path.contains('/') => {
            format!("{DEFAULT_REGISTRY}/library/{path}")
        }
        (host, path) => format!("{host}/{path}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_of_an_image_has_the_same_repository() {
        let full = format!("{DEFAULT_REGISTRY}/library/web");
        for image in [
            "web",
            "web:1",
            "library/web:1@sha256:00",
            &format!("{DEFAULT_REGISTRY}/web"),
            &full,
        ] {
            assert_eq!(repository(image), full);
        }
        for image in ["host:5000/web", "host:5000/web:1"] {
            assert_eq!(repository(image), "host:5000/web");
        }
    }
}

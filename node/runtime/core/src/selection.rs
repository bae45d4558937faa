//! Chooses the policies of a container by their `containerSelector`.

use std::sync::Arc;

use clustermesh_api::manifest::LabelSelector;
use clustermesh_api::tetragon::Container;

use crate::policy::Policy;
use crate::table::Plan;

/// The policies of a pod, each with its `containerSelector`.
#[derive(Clone, Debug, Default)]
pub struct Selection(pub Vec<(Arc<Policy>, Option<LabelSelector>)>);

impl Selection {
    /// Returns whether containers can differ in their policies.
    #[must_use]
    pub fn has_selectors(&self) -> bool {
        self.0.iter().any(|(_, selector)| selector.is_some())
    }

    /// Returns whether the policy of one container could stop another that is still unknown.
    #[must_use]
    pub fn enforces_by_container(&self) -> bool {
        let mut selective = self.0.iter().filter(|(_, selector)| selector.is_some());
        selective.any(|(policy, _)| !policy.is_monitored && policy.can_enforce())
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
    let matches = |repo: Option<&str>| {
        selector.matches(|key| match key {
            "name" => Some(container.name.as_str()),
            _ => repo,
        })
    };
    // Only the container runtime knows the registry of a short name. So the policy applies if it would with any.
    let values = selector
        .match_expressions
        .iter()
        .flat_map(|term| &term.values);
    let mut values = values.chain(selector.match_labels.values());
    matches(repo)
        || values.any(|full| {
            repo.is_some_and(|short| may_mean(short, full)) && matches(Some(full.as_str()))
        })
}

/// Returns an image's name without tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.map_or(name, |(name, _)| name)
}

fn may_mean(short: &str, full: &str) -> bool {
    full.split_once('/')
        .is_some_and(|(_, path)| path == short || path.strip_prefix("library/") == Some(short))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_short_image_name_is_selected_but_never_exempted() {
        for (image, expected) in [
            ("host:5000/library/web", [true, false]),
            ("host:5000/library/web:1@sha256:00", [true, false]),
            ("web:1", [true, true]),
            ("other:5000/library/web", [false, true]),
        ] {
            let mut container = Container::default();
            container.image.get_or_insert_default().name = image.to_owned();
            let selected = ["In", "NotIn"].map(|operator| {
                let values = ["host:5000/library/web"];
                let term = json!({"key": "repo", "operator": operator, "values": values});
                let selector: LabelSelector =
                    serde_json::from_value(json!({"matchExpressions": [term]})).unwrap();
                selects(&selector, &container)
            });
            assert_eq!(selected, expected, "{image}");
        }
    }
}

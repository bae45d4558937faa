//! The user's name for the history. The server cannot verify it, and it grants nothing.

use clustermesh_api::names::check_dns_subdomain;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::Api;
use kube::api::PostParams;

use super::Installation;

/// As `kubectl auth whoami` has it, in the form of a node's name, which enrolment wants.
pub(super) async fn name(installation: &Installation) -> String {
    let reviews = Api::<SelfSubjectReview>::all(installation.client().clone());
    let (params, review) = (PostParams::default(), SelfSubjectReview::default());
    let answer = installation
        .call(
            "create selfsubjectreviews",
            "*",
            None,
            reviews.create(&params, &review),
        )
        .await;
    let name = answer
        .ok()
        .and_then(|review| review.status?.user_info?.username)
        .unwrap_or_default();
    let name = name.to_lowercase().replace(
        |letter: char| !letter.is_ascii_alphanumeric() && letter != '.',
        "-",
    );
    if check_dns_subdomain(&name).is_ok() {
        name
    } else {
        "cli".to_owned()
    }
}

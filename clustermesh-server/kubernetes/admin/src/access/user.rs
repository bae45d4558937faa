//! The user's name for the history. The API server checks it when it issues a token, by the chart's admission policy.

use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::Api;
use kube::api::PostParams;

use super::Installation;
use crate::cluster::AUDIENCE;

/// The audience that names the user, as `kubectl auth whoami` does. Without one, the policy allows no token.
pub(super) async fn audience(installation: &Installation) -> Option<String> {
    let reviews = Api::<SelfSubjectReview>::all(installation.client().clone());
    let (params, review) = (PostParams::default(), SelfSubjectReview::default());
    let asked = reviews.create(&params, &review);
    let answer = installation
        .call("create selfsubjectreviews", "*", None, asked)
        .await;
    let name = answer.ok()?.status?.user_info?.username?;
    Some(format!("{AUDIENCE}/user/{name}"))
}

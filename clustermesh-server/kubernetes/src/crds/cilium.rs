//! Our definitions of Cilium's kinds, for clusters that lack Cilium's own.
//!
//! The controller creates them, and no Helm release owns them. So neither `helm uninstall` nor the pruning of a GitOps tool can
//! delete the users' policies with them. Cilium's operator replaces them and their labels if it is installed later.

use anyhow::{Context as _, Result};
use clustermesh_api::manifest::{ApiKind, CILIUM_API_VERSION, Scope};
use clustermesh_kubernetes_admin::cluster::{CONFLICT, CRD_MARK, Said as _, is_our_crd};
use clustermesh_kubernetes_core::custom;
use clustermesh_kubernetes_core::fabric::{CILIUM_ALPHA_KINDS, CILIUM_KINDS};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use tracing::info;

use super::{conditions, definition};

const ALPHA: &str = "cilium.io/v2alpha1";

/// The kinds of policies, and `with_fabric` those of pools, L2 announcements and BGP.
fn all(with_fabric: bool) -> Vec<Value> {
    let policies = custom::kinds().filter(|kind| kind.version == CILIUM_API_VERSION);
    let mut all = Vec::from_iter(policies.map(|kind| crd(kind, kind.plural)));
    for name in CILIUM_KINDS.into_iter().filter(|_| with_fabric) {
        // Cilium cannot take over a CRD whose stored version it lacks.
        let (version, other_versions) = match CILIUM_ALPHA_KINDS.contains(&name) {
            true => (ALPHA, &[][..]),
            false => (CILIUM_API_VERSION, &[ALPHA][..]),
        };
        let kind = ApiKind {
            name,
            version,
            other_versions,
            scope: Scope::Cluster,
            ..ApiKind::BASE
        };
        let plural = format!("{}s", name.to_lowercase().replace("policy", "policie"));
        all.push(crd(&kind, &plural));
    }
    all
}

fn crd(kind: &ApiKind, plural: &str) -> Value {
    // A pruned field would change a policy unnoticed. The controller reads all of it, and names what it does not enforce.
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let description = format!("Cilium's {}, as Clustermesh reads it.", kind.name);
    let schema =
        json!({"type": "object", "description": description, "properties": {"spec": open}});
    let mut version = json!({"served": true, "schema": {"openAPIV3Schema": schema}});
    if custom::is_cilium_policy(kind) {
        let fields = &mut version["schema"]["openAPIV3Schema"]["properties"];
        fields["specs"] = json!({"type": "array", "items": open});
        fields["status"] = conditions(
            "Valid says whether the mesh has taken the policy.",
            "Valid.",
        );
        let column = |name: &str, field: &str, priority: u8| {
            let path = format!(r#".status.conditions[?(@.type=="Valid")].{field}"#);
            json!({"name": name, "type": "string", "jsonPath": path, "priority": priority})
        };
        let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
        version["subresources"] = json!({"status": {}});
        version["additionalPrinterColumns"] = json!([
            age,
            column("Valid", "status", 0),
            column("Reason", "reason", 0),
            column("Message", "message", 1)
        ]);
    }
    let versions = std::iter::once(&kind.version)
        .chain(kind.other_versions)
        .map(|name| {
            let mut version = version.clone();
            version["name"] = name.rsplit('/').next().into();
            version["storage"] = (*name == kind.version).into();
            version
        });
    let mut crd = definition(kind, plural, versions.collect());
    crd["metadata"]["labels"][CRD_MARK.0] = CRD_MARK.1.into();
    if !kind.short_names.is_empty() {
        crd["spec"]["names"]["shortNames"] = json!(kind.short_names);
    }
    crd
}

/// Creates those that are missing, and updates ours.
pub(crate) async fn install(client: &Client, with_fabric: bool) -> Result<()> {
    let api = Api::<CustomResourceDefinition>::all(client.clone());
    // One that is refused must not hold the others back.
    let mut outcome = Ok(());
    for crd in all(with_fabric) {
        let name = crd["metadata"]["name"].as_str().unwrap_or_default();
        let installed = async {
            let found = api.get_metadata_opt(name).await?;
            if found.is_some_and(|found| !is_our_crd(&found.metadata)) {
                return Ok(false);
            }
            // Without force, so that this fails if Cilium has created it just now.
            match api
                .patch(name, &PatchParams::apply(CRD_MARK.1), &Patch::Apply(&crd))
                .await
            {
                Err(Error::Api(status)) if status.code == CONFLICT => Ok(false),
                applied => applied.map(|_| true),
            }
        };
        let installed = installed.await.said().with_context(|| name.to_owned());
        if matches!(installed, Ok(false)) {
            info!(
                crd = name,
                "somebody else has installed or changed this CRD; it stays as it is"
            );
        }
        outcome = outcome.and(installed.map(drop));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use clustermesh_kubernetes_admin::chart::render;
    use http::{Method, Request, Response};
    use kube::client::Body;

    use super::*;

    #[test]
    fn each_keeps_unknown_fields_and_has_the_resource_that_the_controller_watches() {
        let args = clustermesh_kubernetes_core::fabric::FabricArgs {
            cilium_namespace: Some(String::new()),
            ..Default::default()
        };
        let watched = custom::kinds()
            .map(custom::resource)
            .chain(args.kinds().into_iter().map(|kind| kind.resource()));
        let watched = Vec::from_iter(watched.map(|of| json!([of.kind, of.plural, of.version])));
        assert_eq!(all(true).len(), 11);
        for crd in all(true) {
            let (names, versions) = (
                &crd["spec"]["names"],
                crd["spec"]["versions"].as_array().unwrap(),
            );
            assert!(
                watched.contains(&json!([
                    names["kind"],
                    names["plural"],
                    versions[0]["name"]
                ])),
                "{names}"
            );
            for version in versions {
                let spec = &version["schema"]["openAPIV3Schema"]["properties"]["spec"];
                assert_eq!(spec["x-kubernetes-preserve-unknown-fields"], true);
            }
        }
    }

    #[test]
    fn the_controller_may_write_them_only_if_it_is_told_to() {
        for (is_on, namespace) in [(false, "kube-system"), (true, ""), (true, "kube-system")] {
            let set = [
                format!("ciliumCRDs={is_on}"),
                format!("loadBalancer.ciliumNamespace={namespace}"),
            ];
            let chart = render("mesh", "", &set).unwrap();
            assert_eq!(chart.contains("--cilium-crds"), is_on);
            assert!(!chart.contains("kind: CustomResourceDefinition"));
            for crd in all(true) {
                let line = format!("      - {}\n", crd["metadata"]["name"].as_str().unwrap());
                let is_installed = is_on && all(!namespace.is_empty()).contains(&crd);
                assert_eq!(chart.contains(&line), is_installed, "{line}");
            }
        }
    }

    #[tokio::test]
    async fn those_of_cilium_stay_as_they_are() {
        let (patches, patched) = mpsc::channel();
        let service = tower::service_fn(move |request: Request<Body>| {
            let url = request.uri().to_string();
            let is_patch = request.method() == Method::PATCH;
            let failure = |code: u16, reason: &str| {
                (
                    code,
                    json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason}),
                )
            };
            let (code, body) = match (
                is_patch,
                url.contains("/ciliumnetwork"),
                url.contains("/ciliumcidr"),
            ) {
                (true, ..) => failure(CONFLICT, "Conflict"),
                (_, true, _) => (200, json!({"metadata": {}})),
                (_, _, true) => (
                    200,
                    json!({"metadata": {"labels": {(CRD_MARK.0): CRD_MARK.1}}}),
                ),
                _ => failure(404, "NotFound"),
            };
            if is_patch {
                patches.send(url).unwrap();
            }
            let response = Response::builder()
                .status(code)
                .body(Body::from(body.to_string().into_bytes()));
            async { Ok::<_, !>(response.unwrap()) }
        });
        install(&Client::new(service, "mesh"), false).await.unwrap();
        let patched = Vec::from_iter(patched.try_iter());
        assert_eq!(patched.len(), 3, "{patched:?}");
        assert!(
            !patched
                .iter()
                .any(|url| url.contains("/ciliumnetwork") || url.contains("force")),
            "{patched:?}"
        );
    }
}

//! The endpoints of headless Services.

use clustermesh_api::manifest::ServiceEndpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::ResourceExt as _;

use super::listed::Keys;
use super::names::Name;
use crate::translate;
use crate::translate::endpoints::endpoints;

/// The endpoints of a slice that may belong to a headless Service. The nodes know those of all other Services.
#[derive(Debug, PartialEq)]
pub struct HeadlessSlice {
    service: String,
    pub groups: Vec<ServiceEndpoints>,
}

impl HeadlessSlice {
    pub fn keys((namespace, _): &Name, slice: &Self) -> Keys {
        (0, vec![format!("{namespace}/{}", slice.service)])
    }
}

pub fn headless_slice(object: EndpointSlice) -> Option<HeadlessSlice> {
    let manager = object
        .labels()
        .get("endpointslice.kubernetes.io/managed-by");
    // Only Kubernetes' own controller is sure to set the label of headless Services.
    let is_labelled = manager.is_some_and(|name| name == "endpointslice-controller.k8s.io");
    let slice = translate::slice(&object).filter(|slice| slice.is_headless || !is_labelled)?;
    Some(HeadlessSlice {
        groups: endpoints([&slice.given].into_iter()),
        service: slice.service,
    })
}

//! The kinds that the translation reads, and the list of the state that each one fills.

use std::convert::identity;

use k8s_openapi::api::core::v1::Namespace;

use super::addresses::proxy;
use super::api::{Custom, GROUP, RouteKind, versions};
use super::authorities::bundle;
use super::listed::Listed;
use super::names::name_of;
use super::secrets::{PairCheck, SecretParts};
use super::settings::Settings;
use super::slices::headless_slice;
use super::state::State;
use crate::multicluster;
use crate::seen::{Object, Seen};

/// One kind to watch.
pub struct Watch<K: Object> {
    /// The versions to try, in order.
    pub versions: Vec<K::DynamicType>,
    /// A field selector.
    pub fields: Option<String>,
    /// The kind has a CRD, which may not be installed.
    pub may_lack: bool,
}

/// A source of objects, such as an API server.
pub trait Watches {
    /// Starts a watch, and calls `learn` with each of its results.
    fn add<K: Object<DynamicType: Send + Sync>>(
        &mut self,
        watch: Watch<K>,
        learn: impl Fn(&mut State, Seen<K>) + Copy + Send + 'static,
    );
}

/// Adds the built-in kinds, and those of every release of Gateway API. `namespace` is the chart's.
pub fn add_main_kinds(watches: &mut impl Watches, namespace: &str, check_pair: PairCheck) {
    let mut lists = Lists {
        watches,
        is_optional: false,
    };
    let secret = move |secret| SecretParts::read(secret, check_pair);
    let labels = |namespace: Namespace| namespace.metadata.labels.unwrap_or_default();
    let (of_tls, of_chart) = (
        "type=kubernetes.io/tls".to_owned(),
        format!("metadata.namespace={namespace}"),
    );
    lists.add([()], None, labels, |state| &mut state.namespaces);
    lists.add([()], None, identity, |state| &mut state.services);
    lists.add_some([()], None, headless_slice, |state| &mut state.slices);
    lists.add([()], Some(of_chart.clone()), Settings::read, |state| {
        &mut state.configs
    });
    lists.add_some([()], Some(of_tls), secret, |state| &mut state.secrets);
    let opaque = Some("type=Opaque".to_owned());
    lists.add_some([()], opaque, secret, |state| &mut state.opaque_secrets);
    lists.add([()], Some(of_chart), proxy, |state| &mut state.proxies);
    lists.add([()], None, identity, |state| &mut state.ingress_classes);
    lists.add([()], None, identity, |state| &mut state.ingresses);
    lists.add(versions("GatewayClass"), None, Custom::read, |state| {
        &mut state.classes
    });
    lists.add(versions("Gateway"), None, Custom::read, |state| {
        &mut state.gateways
    });
    lists.add(versions("HTTPRoute"), None, Custom::read, |state| {
        &mut state.routes[RouteKind::Http as usize]
    });
    lists.add(versions("ReferenceGrant"), None, Custom::read, |state| {
        &mut state.grants
    });
}

/// Adds the kinds that older releases of Gateway API lack, and those that only they need.
///
/// Wait for [`State::has_gateway_api`], because a load balancer without an API server behind it also says that a kind is missing.
pub fn add_optional_kinds(watches: &mut impl Watches) {
    let mut lists = Lists {
        watches,
        is_optional: true,
    };
    for kind in RouteKind::ALL
        .into_iter()
        .filter(|kind| *kind != RouteKind::Http)
    {
        let read = |object| Some(Custom::read(object));
        lists.add_some(versions(kind.name()), None, read, move |state| {
            &mut state.routes[kind as usize]
        });
    }
    lists.add(versions("ListenerSet"), None, Custom::read, |state| {
        &mut state.listener_sets
    });
    lists.add(versions("BackendTLSPolicy"), None, Custom::read, |state| {
        &mut state.tls_policies
    });
    lists.add([()], None, identity, |state| &mut state.imports);
    lists.add_some([()], None, bundle, |state| &mut state.bundles);
}

struct Lists<'a, W> {
    watches: &'a mut W,
    /// A kind that the API server lacks has no objects.
    is_optional: bool,
}

impl<W: Watches> Lists<'_, W> {
    /// Keeps one list of the state current, with the part of each object that `read` returns.
    fn add<K: Object<DynamicType: Send + Sync>, T: PartialEq + 'static>(
        &mut self,
        versions: impl Into<Vec<K::DynamicType>>,
        fields: Option<String>,
        read: fn(K) -> T,
        place: fn(&mut State) -> &mut Listed<T>,
    ) {
        self.add_some(versions, fields, move |object| Some(read(object)), place);
    }

    /// The same for the objects of which `read` returns something.
    fn add_some<K: Object<DynamicType: Send + Sync>, T: PartialEq + 'static>(
        &mut self,
        versions: impl Into<Vec<K::DynamicType>>,
        fields: Option<String>,
        read: impl Fn(K) -> Option<T> + Copy + Send + 'static,
        place: impl Fn(&mut State) -> &mut Listed<T> + Copy + Send + 'static,
    ) {
        let versions: Vec<K::DynamicType> = versions.into();
        let may_lack = versions
            .iter()
            .any(|version| [GROUP, multicluster::api::GROUP].contains(&&*K::group(version)));
        let watch = Watch::<K> {
            versions,
            fields,
            may_lack,
        };
        let is_optional = self.is_optional;
        self.watches.add(watch, move |state, seen| {
            learn(place(state), seen, read, is_optional)
        });
    }
}

fn learn<K: Object, T: PartialEq>(
    listed: &mut Listed<T>,
    seen: Seen<K>,
    read: impl Fn(K) -> Option<T>,
    is_optional: bool,
) {
    let entry = |mut object: K| {
        object.meta_mut().managed_fields = None;
        Some((name_of(object.meta()), read(object)?))
    };
    match seen {
        Seen::All(objects) => listed.replace(objects.into_iter().filter_map(entry).collect()),
        Seen::Changed(object) => listed.set(name_of(object.meta()), entry(object).map(|of| of.1)),
        Seen::Gone(object) => listed.set(name_of(object.meta()), None),
        Seen::Hidden => listed.is_listed |= is_optional,
    }
}

//! Has a cloud deliver the addresses that the mesh has chosen to a machine. See `docs/reference/clouds.md`.
//!
//! The mesh's store decides which machine gets which address, and the cloud is told exactly that. This crate keeps no
//! record: each call reads the cloud's listing and makes the missing changes. So a call may be cancelled or repeated.
//!
//! A call refreshes rejected credentials once, rereads after a version conflict, and waits for its own changes. It returns
//! throttling and outages to the caller, who backs off for the calls that they concern.

mod aws;
mod azure;
mod credentials;
mod driver;
mod error;
mod gcp;
mod http;
mod model;
mod prefix;
mod routes;
mod settings;
mod wait;

use std::net::IpAddr;

pub use error::{Error, ErrorKind, Extent};
use ipnetwork::IpNetwork;
pub use model::{Assigned, Interface, Machine, Subnet};
pub use prefix::overlaps;
pub use settings::{Delivery, Endpoints, Environment, Provider, Settings};

use crate::driver::{Claim, Driver as _, Order, Scope};
use crate::error::invalid;
use crate::routes::Routed;

/// Longest name of a cluster; it becomes a tag's value.
const CLUSTER_BYTES_MAX: usize = 253;

/// One account or project of a provider. Machines are named by their Node's `spec.providerID`.
///
/// Calls for different machines may run at once. Changes of one machine must run one after the other.
pub struct Cloud {
    scope: Scope,
    api: Api,
}

enum Api {
    Aws(Box<aws::Aws>),
    Gcp(Box<gcp::Gcp>),
    Azure(Box<azure::Azure>),
}

/// Calls a method of the configured [`driver::Driver`].
macro_rules! drive {
    ($cloud:ident.$method:ident($($argument:expr),*)) => {
        match (&$cloud.api, $cloud.scope.settings.delivery) {
            (Api::Aws(api), Delivery::Interfaces) => Box::pin(api.$method($($argument),*)).await,
            (Api::Gcp(api), Delivery::Interfaces) => Box::pin(api.$method($($argument),*)).await,
            (Api::Azure(api), Delivery::Interfaces) => Box::pin(api.$method($($argument),*)).await,
            (Api::Aws(api), Delivery::Routes) => Box::pin(Routed(&**api, &$cloud.scope).$method($($argument),*)).await,
            (Api::Gcp(api), Delivery::Routes) => Box::pin(Routed(&**api, &$cloud.scope).$method($($argument),*)).await,
            (Api::Azure(api), Delivery::Routes) => Box::pin(Routed(&**api, &$cloud.scope).$method($($argument),*)).await,
        }
    };
}

impl Cloud {
    /// Checks the settings, and contacts nobody. `cluster` marks the interfaces and routes that this cluster creates.
    ///
    /// # Errors
    /// `Invalid`, with the setting's name.
    pub fn new(settings: Settings, cluster: &str, environment: Environment) -> Result<Self, Error> {
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        // EC2 reads `*` and `?` in a filter's value as wildcards.
        if !(1..=CLUSTER_BYTES_MAX).contains(&cluster.len()) || !cluster.bytes().all(is_name) {
            return Err(invalid(format!("{cluster:?} is not a cluster's name")));
        }
        if settings.ranges.is_empty() {
            return Err(invalid("`ranges` is empty"));
        }
        if let Some(range) = settings
            .ranges
            .iter()
            .find(|range| !prefix::is_ipv4_cidr(**range))
        {
            return Err(invalid(format!("`ranges`: {range} is not an IPv4 CIDR")));
        }
        let needs_tables =
            settings.delivery == Delivery::Routes && settings.provider != Provider::Gcp;
        if needs_tables == settings.route_tables.is_empty() {
            return Err(invalid(
                "`route_tables` must be set for routes on AWS and Azure, and only then",
            ));
        }
        let scope = Scope {
            settings,
            cluster: cluster.to_owned(),
        };
        let api = match scope.settings.provider {
            Provider::Aws => Api::Aws(Box::new(aws::Aws::new(scope.clone(), &environment)?)),
            Provider::Gcp => Api::Gcp(Box::new(gcp::Gcp::new(scope.clone(), &environment)?)),
            Provider::Azure => {
                Api::Azure(Box::new(azure::Azure::new(scope.clone(), &environment)?))
            }
        };
        Ok(Self { scope, api })
    }

    /// Lists a machine's interfaces and the prefixes that reach it.
    ///
    /// # Errors
    /// `NotFound` if the machine is gone, or a failed call.
    pub async fn inspect(&self, provider_id: &str) -> Result<Machine, Error> {
        drive!(self.inspect(provider_id))
    }

    /// Describes the configured subnets.
    ///
    /// # Errors
    /// `Invalid` if one does not exist, or a failed call.
    pub async fn subnets(&self) -> Result<Vec<Subnet>, Error> {
        let mut subnets = Vec::new();
        for id in &self.scope.settings.subnets {
            subnets.push(match &self.api {
                Api::Aws(api) => api.subnet(id).await?,
                Api::Gcp(api) => api.subnet(id).await?,
                Api::Azure(api) => api.subnet(id).await?,
            });
        }
        Ok(subnets)
    }

    /// Has the cloud deliver as much of `prefixes` as it can to the machine. Takes no address from another machine.
    ///
    /// # Errors
    /// `Invalid` for a prefix outside the ranges, or a failed call. Some prefixes may have been assigned.
    pub async fn assign(
        &self,
        provider_id: &str,
        prefixes: &[IpNetwork],
    ) -> Result<Assigned, Error> {
        self.scope.admit(prefixes)?;
        let order = Order {
            id: provider_id,
            asked: prefixes,
            claim: Claim::Pods,
        };
        drive!(self.assign(order))
    }

    /// Removes from the machine all that lies within `prefixes`. Also cleans up after a machine that is gone.
    ///
    /// # Errors
    /// `Invalid` for a prefix outside the ranges, or a failed call. The prefixes must not be reused then.
    pub async fn unassign(&self, provider_id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        self.scope.admit(prefixes)?;
        drive!(self.unassign(provider_id, prefixes))
    }

    /// Moves a floating address to the machine's primary interface, from whichever machine has it. `holders` are the provider
    /// IDs of the machines that had it last. They may be wrong, and only save a search.
    ///
    /// # Errors
    /// As [`Self::assign`], and the kinds of [`Assigned::shortfall`]. The address may then be on no machine.
    pub async fn move_address(
        &self,
        address: IpAddr,
        provider_id: &str,
        holders: &[String],
    ) -> Result<Machine, Error> {
        let prefixes = [IpNetwork::from(address)];
        self.scope.admit(&prefixes)?;
        let order = Order {
            id: provider_id,
            asked: &prefixes,
            claim: Claim::Floating(holders),
        };
        let assigned = drive!(self.assign(order))?;
        assigned.shortfall.map_or(Ok(assigned.machine), Err)
    }
}

/// For the fuzz target: reads `bytes` as each kind of answer. Returns the errors that they would report, and whether
/// they describe a resource.
#[doc(hidden)]
#[must_use]
pub fn read_any_answer(bytes: &[u8]) -> (Vec<Error>, bool) {
    let answer = http::Answer {
        status: ::http::StatusCode::BAD_REQUEST,
        headers: ::http::HeaderMap::new(),
        body: bytes::Bytes::copy_from_slice(bytes),
    };
    let errors = vec![
        aws::failure(&answer),
        gcp::failure(&answer),
        azure::failure(&answer),
    ];
    let is_json_resource = answer
        .json()
        .is_ok_and(|document| gcp::is_resource(&document) | azure::is_resource(&document));
    (errors, aws::is_resource(bytes) || is_json_resource)
}

//! Delivery by routes, the same on every provider: one route for each prefix in each table.

use ipnetwork::IpNetwork;

use crate::driver::{Claim, Driver, Order, Scope, sha256};
use crate::error::{found, tolerate};
use crate::prefix::is_within;
use crate::wait::Wait;
use crate::{Assigned, Error, ErrorKind, Machine};

/// A route in the cloud.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    /// A route table, or a GCP network.
    pub table: String,
    /// AWS keeps none.
    pub name: String,
    pub prefix: IpNetwork,
    /// An ENI, an instance or an address.
    pub hop: String,
    pub owner: Owner,
}

/// The owner of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The mesh made it for the machine with this [`Routing::key`].
    Machine(String),
    /// It leads to an ENI that is gone.
    Nobody,
    /// It is never changed.
    Foreign,
}

/// A machine as a next hop.
pub(crate) struct Target {
    /// Without prefixes.
    pub machine: Machine,
    pub key: String,
    pub hop: String,
    pub tables: Vec<String>,
    /// Whether the cloud lets it send and receive packets with other addresses than its own.
    pub forwards: bool,
}

impl Target {
    /// Azure's next hop is an address, and a new machine often gets that of a deleted one. The routes that are named for the
    /// deleted machine go with its node, so they do not count.
    fn is_end_of(&self, route: &Route) -> bool {
        let is_named = matches!(&route.owner, Owner::Machine(key) if *key == self.key);
        route.hop == self.hop && (is_named || route.name.is_empty())
    }
}

/// A provider's calls for routes.
pub(crate) trait Routing {
    /// Identifies a machine in [`Owner`], also after it is gone.
    fn key(&self, id: &str) -> Result<String, Error>;
    async fn target(&self, id: &str) -> Result<Target, Error>;
    async fn allow_forwarding(&self, id: &str, target: &Target) -> Result<(), Error>;
    /// The IPv4 routes of all tables.
    async fn routes(&self) -> Result<Vec<Route>, Error>;
    /// Creates a route, in place of the `old` one for the same prefix.
    async fn put(&self, new: &Route, old: Option<&Route>) -> Result<(), Error>;
    async fn delete(&self, route: &Route) -> Result<(), Error>;
}

/// Routes of GCP and Azure have no tags, so their names say whose they are: `clustermesh-CLUSTER-MACHINE-10-1-2-0-24`.
/// Cluster and machine are hashes, since a name has at most 63 characters.
impl Scope {
    fn route_name(&self, key: &str, prefix: IpNetwork) -> String {
        format!(
            "{}{key}-{}",
            self.route_name_start(),
            prefix.to_string().replace(['.', '/'], "-")
        )
    }

    pub fn route_owner(&self, name: &str) -> Owner {
        let rest = name
            .strip_prefix(&self.route_name_start())
            .and_then(|rest| rest.split_once('-'));
        rest.map_or(Owner::Foreign, |(key, _)| Owner::Machine(key.to_owned()))
    }

    fn route_name_start(&self) -> String {
        format!("clustermesh-{}-", name_key(&self.cluster))
    }
}

pub(crate) fn name_key(name: &str) -> String {
    sha256(&name.to_lowercase())[..12].to_owned()
}

pub(crate) struct Routed<'a, R>(pub &'a R, pub &'a Scope);

impl<R: Routing> Routed<'_, R> {
    /// A prefix reaches the machine if it forwards, and all tables lead to it alone.
    fn machine(&self, target: &Target, routes: &[Route]) -> Machine {
        let leading = routes
            .iter()
            .filter(|route| target.forwards && target.is_end_of(route));
        let prefixes = leading.map(|route| route.prefix).filter(|prefix| {
            target.tables.iter().all(|table| {
                let mut same = same(routes, table, *prefix).peekable();
                same.peek().is_some() && same.all(|route| target.is_end_of(route))
            })
        });
        let mut machine = target.machine.clone();
        if let Some(primary) = machine.interfaces.first_mut() {
            primary.prefixes = self.1.ours(prefixes);
        }
        machine
    }

    /// Returns whether it has changed a route.
    async fn point(
        &self,
        target: &Target,
        prefix: IpNetwork,
        routes: &[Route],
        claim: Claim<'_>,
    ) -> Result<bool, Error> {
        let astray = |table| same(routes, table, prefix).filter(|route| !target.is_end_of(route));
        let may_replace = |route: &Route| match &route.owner {
            Owner::Machine(key) => {
                *key == target.key || route.hop == target.hop || claim != Claim::Pods
            }
            Owner::Nobody => true,
            Owner::Foreign => false,
        };
        // All tables are checked first, so that no prefix ends up with two machines.
        if let Some(route) = target
            .tables
            .iter()
            .flat_map(|table| astray(table))
            .find(|route| !may_replace(route))
        {
            let message = format!(
                "{} has a route for {prefix} to another next hop ({})",
                route.table, route.hop
            );
            return Err(Error::new(ErrorKind::Taken, message));
        }
        let mut is_changed = false;
        for table in &target.tables {
            let mut astray: Vec<_> = astray(table).collect();
            let is_missing = same(routes, table, prefix).count() == astray.len();
            is_changed |= is_missing || !astray.is_empty();
            let old = if is_missing { astray.pop() } else { None };
            // GCP allows several routes for one prefix.
            for route in astray {
                found(self.0.delete(route).await)?;
            }
            if is_missing {
                let new = Route {
                    table: table.clone(),
                    name: self.1.route_name(&target.key, prefix),
                    prefix,
                    hop: target.hop.clone(),
                    owner: Owner::Machine(target.key.clone()),
                };
                self.0.put(&new, old).await?;
            }
        }
        Ok(is_changed)
    }

    /// Deletes routes, and waits until they are no longer listed.
    async fn remove(&self, is_doomed: impl Fn(&Route) -> bool) -> Result<(), Error> {
        let mut doomed = self.0.routes().await?;
        doomed.retain(is_doomed);
        for route in &doomed {
            found(self.0.delete(route).await)?;
        }
        let mut wait = Wait::for_listing();
        while !doomed.is_empty()
            && self
                .0
                .routes()
                .await?
                .iter()
                .any(|route| doomed.contains(route))
        {
            wait.pause(None, "deleted routes to leave the listing")
                .await?;
        }
        Ok(())
    }
}

fn same<'a>(
    routes: &'a [Route],
    table: &'a str,
    prefix: IpNetwork,
) -> impl Iterator<Item = &'a Route> {
    routes
        .iter()
        .filter(move |route| route.prefix == prefix && route.table == table)
}

impl<R: Routing> Driver for Routed<'_, R> {
    async fn inspect(&self, id: &str) -> Result<Machine, Error> {
        let target = self.0.target(id).await?;
        Ok(self.machine(&target, &self.0.routes().await?))
    }

    async fn assign(&self, Order { id, asked, claim }: Order<'_>) -> Result<Assigned, Error> {
        let target = self.0.target(id).await?;
        let mut is_changed = !target.forwards;
        if !target.forwards {
            self.0.allow_forwarding(id, &target).await?;
        }
        let routes = self.0.routes().await?;
        let (mut awaited, mut shortfall) = (Vec::new(), None);
        for prefix in self.1.ours(asked.iter().copied()) {
            let result = self.point(&target, prefix, &routes, claim).await;
            if tolerate(
                result.map(|has_changed| is_changed |= has_changed),
                &mut shortfall,
            )? {
                awaited.push(prefix);
            }
        }
        let mut machine = self.machine(&target, &routes);
        let mut wait = Wait::for_listing();
        while is_changed {
            machine = self.inspect(id).await?;
            is_changed = !awaited.iter().all(|prefix| machine.has(*prefix));
            if is_changed {
                wait.pause(None, &format!("the routes to {id} to be listed"))
                    .await?;
            }
        }
        Ok(Assigned { machine, shortfall })
    }

    async fn unassign(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        let key = self.0.key(id)?;
        let hop = found(self.0.target(id).await)?.map(|target| target.hop);
        self.remove(|route| {
            let is_its = match &route.owner {
                Owner::Machine(owner) => *owner == key || Some(&route.hop) == hop.as_ref(),
                Owner::Nobody => true,
                Owner::Foreign => false,
            };
            is_its && is_within(route.prefix, prefixes)
        })
        .await
    }
}

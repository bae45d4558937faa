//! Compute Engine: alias IP ranges on an instance's first interface, and static routes.

mod floating;
mod token;

use http::Method;
use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use self::token::TokenSource;
use crate::credentials::Session;
use crate::driver::{Claim, Driver, Order, Scope};
use crate::error::{found, invalid, misconfigured, tolerate, unexpected};
use crate::http::{
    Answer, Client, Endpoint, PAGES_MAX, Request, encode, form, items, path, text, too_many_pages,
};
use crate::prefix::{is_covered, is_within, parse};
use crate::routes::{Route, Routing, Target, name_key};
use crate::wait::{Wait, despite_conflicts};
use crate::{Assigned, Endpoints, Environment, Error, ErrorKind, Interface, Machine, Subnet};

const INSTANCE: &str = "projects/*/zones/*/instances/*";
const SUBNET: &str = "projects/*/regions/*/subnetworks/*";
/// Compute Engine's limit for one interface.
const ALIASES_MAX: usize = 150;

pub(crate) struct Gcp {
    scope: Scope,
    /// `projects/NAME`, encoded.
    project: String,
    endpoint: Endpoint,
    session: Session<TokenSource>,
}

/// An instance, reduced to its first interface.
struct Instance {
    /// As [`INSTANCE`], not encoded.
    id: String,
    forwards: bool,
    nic: String,
    network: String,
    subnet: String,
    address: IpNetwork,
    fingerprint: String,
    /// Each with its document, which an update must repeat.
    aliases: Vec<(IpNetwork, Value)>,
}

/// The ID within a resource's URL. Only the ID is used, never the URL's host.
fn id_in(url: &Value) -> &str {
    let url = text(url);
    url.find("projects/").map_or(url, |start| &url[start..])
}

impl Instance {
    fn read(document: &Value) -> Result<Self, Error> {
        let nic = &document["networkInterfaces"][0];
        let alias = |alias: &Value| Ok((parse(text(&alias["ipCidrRange"]))?, alias.clone()));
        Ok(Self {
            id: id_in(&document["selfLink"]).to_owned(),
            forwards: document["canIpForward"] == true,
            nic: text(&nic["name"]).to_owned(),
            network: id_in(&nic["network"]).to_owned(),
            subnet: id_in(&nic["subnetwork"]).to_owned(),
            address: parse(text(&nic["networkIP"]))?,
            fingerprint: text(&nic["fingerprint"]).to_owned(),
            aliases: items(&nic["aliasIpRanges"])
                .iter()
                .map(alias)
                .collect::<Result<_, Error>>()?,
        })
    }

    fn held(&self) -> Vec<IpNetwork> {
        self.aliases.iter().map(|(prefix, _)| *prefix).collect()
    }

    fn zone(&self) -> &str {
        self.id.split('/').nth(3).unwrap_or_default()
    }

    fn machine(&self, prefixes: Vec<IpNetwork>) -> Machine {
        let interface = Interface {
            id: self.nic.clone(),
            mac: None,
            addresses: vec![self.address.ip()],
            subnet: self.subnet.clone(),
            network: None,
            gateway: None,
            prefixes,
        };
        Machine {
            zone: self.zone().to_owned(),
            interfaces: vec![interface],
        }
    }
}

/// A subnet's IPv4 ranges with their names. The primary range has none.
fn read_ranges(subnet: &Value) -> Vec<(IpNetwork, Option<String>)> {
    let ranges = std::iter::once(subnet).chain(items(&subnet["secondaryIpRanges"]));
    let read = |range: &Value| {
        Some((
            parse(text(&range["ipCidrRange"])).ok()?,
            range["rangeName"].as_str().map(str::to_owned),
        ))
    };
    ranges
        .filter_map(read)
        .filter(|(cidr, _)| cidr.is_ipv4())
        .collect()
}

impl Gcp {
    pub fn new(scope: Scope, environment: &Environment) -> Result<Self, Error> {
        let settings = &scope.settings;
        let endpoints = settings.endpoints.clone().unwrap_or_else(|| Endpoints {
            api: "https://compute.googleapis.com".into(),
            token: Some("https://sts.googleapis.com".into()),
            // An address: the controller must work before the cluster's DNS does.
            metadata: Some("http://169.254.169.254".into()),
            pod_identity: None,
        });
        for subnet in &settings.subnets {
            path(subnet, SUBNET).map_err(|error| error.about("`subnets`"))?;
        }
        Ok(Self {
            project: path(&format!("projects/{}", settings.project), "projects/*")
                .map_err(|error| error.about("`project`"))?,
            endpoint: Endpoint::remote(&endpoints.api)?,
            session: Session::new(
                Client::new(settings, environment),
                TokenSource::choose(environment, &endpoints)?,
            ),
            scope,
        })
    }

    /// The instance in `gce://PROJECT/ZONE/NAME`.
    fn instance_id(&self, id: &str) -> Result<String, Error> {
        let project = &self.scope.settings.project;
        let parts = id
            .strip_prefix(&format!("gce://{project}/"))
            .and_then(|rest| rest.split_once('/'));
        let (zone, name) = parts.ok_or_else(|| {
            invalid(format!(
                "provider ID {id:?} is not gce://{project}/ZONE/NAME"
            ))
        })?;
        let instance = format!("projects/{project}/zones/{zone}/instances/{name}");
        path(&instance, INSTANCE).map(|_| instance)
    }

    async fn call(
        &self,
        method: Method,
        resource: &str,
        body: Option<&Value>,
    ) -> Result<Value, Error> {
        let target = format!("/compute/v1/{resource}");
        let request = |token: &String| {
            let request = Request::new(method.clone(), &self.endpoint, &target)
                .header("authorization", token);
            match body {
                Some(body) => request.body("application/json", body.to_string()),
                None => request,
            }
        };
        let document = self
            .session
            .call(request, failure)
            .await
            .and_then(|answer| answer.json());
        document.map_err(|error| {
            error.of_call(method != Method::GET).about(&format!(
                "{method} {}",
                resource.split('?').next().unwrap_or_default()
            ))
        })
    }

    /// Makes a change and waits for its operation, which lies below `place`. Most errors only show there.
    async fn change(
        &self,
        method: Method,
        resource: &str,
        body: Option<&Value>,
        place: &str,
    ) -> Result<(), Error> {
        let mut operation = self.call(method, resource, body).await?;
        let name = format!("operations/{}", text(&operation["name"]));
        let mut wait = Wait::for_operation();
        while operation["status"] != "DONE" {
            wait.pause(None, &name).await?;
            let polled = self
                .call(
                    Method::GET,
                    &format!("{place}/{}", path(&name, "operations/*")?),
                    None,
                )
                .await;
            operation =
                polled.map_err(|error| error.recast(ErrorKind::NotFound, ErrorKind::Pending))?;
        }
        match items(&operation["error"]["errors"]).first() {
            None => Ok(()),
            Some(error) => {
                let code = text(&error["code"]);
                Err(Error::reported(
                    kind(code).unwrap_or(ErrorKind::Unexpected),
                    code,
                    text(&error["message"]),
                )
                .of_resource()
                .about(&name))
            }
        }
    }

    async fn list<T>(
        &self,
        resource: &str,
        fields: &str,
        mut read: impl FnMut(&Value) -> Vec<T>,
    ) -> Result<Vec<T>, Error> {
        let (mut all, mut token) = (Vec::new(), String::new());
        let fields = format!("nextPageToken,{fields}");
        for _ in 0..PAGES_MAX {
            let mut query = vec![("fields", fields.as_str())];
            // Else the outage of one zone fails a listing of all zones.
            let is_aggregated = resource.starts_with("aggregated/");
            query.extend(is_aggregated.then_some(("returnPartialSuccess", "true")));
            query.extend((!token.is_empty()).then_some(("pageToken", token.as_str())));
            let target = format!("{}/{resource}?{}", self.project, form(&query));
            let page = self
                .call(Method::GET, &target, None)
                .await
                .map_err(misconfigured)?;
            all.extend(read(&page));
            text(&page["nextPageToken"]).clone_into(&mut token);
            if token.is_empty() {
                return Ok(all);
            }
        }
        Err(too_many_pages())
    }

    async fn instance(&self, id: &str) -> Result<Instance, Error> {
        let document = self.call(Method::GET, &path(id, INSTANCE)?, None).await?;
        Ok(Instance {
            id: id.to_owned(),
            ..Instance::read(&document)?
        })
    }

    async fn ranges(&self, subnet: &str) -> Result<Vec<(IpNetwork, Option<String>)>, Error> {
        Ok(read_ranges(
            &self
                .call(Method::GET, &path(subnet, SUBNET)?, None)
                .await
                .map_err(misconfigured)?,
        ))
    }

    pub async fn subnet(&self, id: &str) -> Result<Subnet, Error> {
        let cidrs = self
            .ranges(id)
            .await?
            .into_iter()
            .map(|(cidr, _)| cidr)
            .collect();
        Ok(Subnet {
            id: id.to_owned(),
            zone: None,
            cidrs,
        })
    }

    /// Replaces the alias ranges with those that `edit` returns, if any. The fingerprint keeps others' changes safe.
    async fn update(
        &self,
        id: &str,
        edit: impl Fn(&Instance) -> Result<Option<Vec<Value>>, Error>,
    ) -> Result<(), Error> {
        despite_conflicts(id, || async {
            let instance = self.instance(id).await?;
            let Some(aliases) = edit(&instance)? else {
                return Ok(());
            };
            let resource = format!(
                "{}/updateNetworkInterface?networkInterface={}",
                path(id, INSTANCE)?,
                encode(&instance.nic)
            );
            let body = json!({"fingerprint": instance.fingerprint, "aliasIpRanges": aliases});
            let place = format!("{}/zones/{}", self.project, encode(instance.zone()));
            self.change(Method::PATCH, &resource, Some(&body), &place)
                .await
        })
        .await
    }

    async fn add(&self, id: &str, prefix: IpNetwork, alias: &Value) -> Result<(), Error> {
        self.update(id, |instance| {
            if is_covered(prefix, &instance.held()) {
                return Ok(None);
            }
            let present = instance.aliases.iter().map(|(_, alias)| alias);
            has_room(instance).map(|()| Some(present.chain([alias]).cloned().collect()))
        })
        .await
    }

    async fn remove(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        let update = self.update(id, |instance| {
            let kept = instance
                .aliases
                .iter()
                .filter(|(prefix, _)| !is_within(*prefix, prefixes));
            let kept: Vec<_> = kept.map(|(_, alias)| alias.clone()).collect();
            Ok((kept.len() < instance.aliases.len()).then_some(kept))
        });
        found(update.await).map(drop)
    }
}

fn has_room(instance: &Instance) -> Result<(), Error> {
    if instance.aliases.len() < ALIASES_MAX {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::MachineFull,
        format!("{} has {ALIASES_MAX} alias IP ranges", instance.id),
    ))
}

impl Driver for Gcp {
    async fn inspect(&self, id: &str) -> Result<Machine, Error> {
        let instance = self.instance(&self.instance_id(id)?).await?;
        Ok(instance.machine(self.scope.ours(instance.held())))
    }

    async fn assign(&self, Order { id, asked, claim }: Order<'_>) -> Result<Assigned, Error> {
        let instance = self.instance(&self.instance_id(id)?).await?;
        let mut machine = instance.machine(self.scope.ours(instance.held()));
        let missing: Vec<_> = asked
            .iter()
            .copied()
            .filter(|prefix| !machine.has(*prefix))
            .collect();
        let mut shortfall = None;
        if missing.is_empty() {
            return Ok(Assigned { machine, shortfall });
        }
        let ranges = self.ranges(&instance.subnet).await?;
        for prefix in missing {
            let range = ranges.iter().find(|(cidr, _)| is_within(prefix, &[*cidr]));
            let alias = match range {
                Some((_, Some(name))) => {
                    json!({"ipCidrRange": prefix.to_string(), "subnetworkRangeName": name})
                }
                Some((_, None)) => json!({"ipCidrRange": prefix.to_string()}),
                None => {
                    return Err(invalid(format!(
                        "{prefix} is in no range of {}",
                        instance.subnet
                    )));
                }
            };
            let added = match claim {
                Claim::Pods => self.add(&instance.id, prefix, &alias).await,
                Claim::Floating(holders) => {
                    self.take_over(&instance, prefix, &alias, holders).await
                }
            };
            tolerate(added, &mut shortfall)?;
        }
        machine = self.inspect(id).await?;
        Ok(Assigned { machine, shortfall })
    }

    async fn unassign(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        self.remove(&self.instance_id(id)?, prefixes).await
    }
}

impl Routing for Gcp {
    fn key(&self, id: &str) -> Result<String, Error> {
        Ok(name_key(&self.instance_id(id)?))
    }

    async fn target(&self, id: &str) -> Result<Target, Error> {
        let instance = self.instance(&self.instance_id(id)?).await?;
        Ok(Target {
            machine: instance.machine(Vec::new()),
            key: self.key(id)?,
            forwards: instance.forwards,
            tables: vec![instance.network],
            hop: instance.id,
        })
    }

    /// Changing it takes the right to rewrite the whole instance, which the controller should not have.
    async fn allow_forwarding(&self, _: &str, target: &Target) -> Result<(), Error> {
        Err(invalid(format!(
            "{} drops routed packets: set canIpForward on it or its template",
            target.hop
        )))
    }

    async fn routes(&self) -> Result<Vec<Route>, Error> {
        let read = |route: &Value| {
            Some(Route {
                table: id_in(&route["network"]).to_owned(),
                name: text(&route["name"]).to_owned(),
                prefix: parse(text(&route["destRange"])).ok()?,
                hop: id_in(&route["nextHopInstance"]).to_owned(),
                owner: self.scope.route_owner(text(&route["name"])),
            })
        };
        let fields = "items(name,network,destRange,nextHopInstance)";
        self.list("global/routes", fields, |page| {
            items(&page["items"]).iter().filter_map(read).collect()
        })
        .await
    }

    async fn put(&self, new: &Route, old: Option<&Route>) -> Result<(), Error> {
        // A route cannot be changed, and two for one prefix would share its traffic.
        if let Some(old) = old {
            found(self.delete(old).await)?;
        }
        let body = json!({
            "name": new.name,
            "description": format!("Clustermesh cluster {}", self.scope.cluster),
            "network": new.table,
            "destRange": new.prefix.to_string(),
            "nextHopInstance": new.hop,
            "priority": 1000,
        });
        let place = format!("{}/global", self.project);
        self.change(
            Method::POST,
            &format!("{place}/routes"),
            Some(&body),
            &place,
        )
        .await
        .map_err(misconfigured)
    }

    async fn delete(&self, route: &Route) -> Result<(), Error> {
        let place = format!("{}/global", self.project);
        let name = path(&route.name, "*").map_err(|_| unexpected("a route has no valid name"))?;
        self.change(
            Method::DELETE,
            &format!("{place}/routes/{name}"),
            None,
            &place,
        )
        .await
    }
}

pub(crate) fn failure(answer: &Answer) -> Error {
    let document = answer.json().unwrap_or_default();
    let reason = text(&document["error"]["errors"][0]["reason"]);
    answer.failure(kind(reason), reason, text(&document["error"]["message"]))
}

/// Calls report a reason in camel case, and operations a code in upper case.
fn kind(code: &str) -> Option<ErrorKind> {
    Some(match code {
        "rateLimitExceeded"
        | "userRateLimitExceeded"
        | "RATE_LIMIT_EXCEEDED"
        | "RESOURCE_OPERATION_RATE_EXCEEDED" => ErrorKind::Throttled,
        "quotaExceeded" | "QUOTA_EXCEEDED" => ErrorKind::Quota,
        "IP_IN_USE_BY_ANOTHER_RESOURCE" => ErrorKind::Taken,
        "IP_SPACE_EXHAUSTED" | "IP_SPACE_EXHAUSTED_WITH_DETAILS" => ErrorKind::SubnetFull,
        "resourceNotReady"
        | "RESOURCE_NOT_READY"
        | "CONDITION_NOT_MET"
        | "RESOURCE_ALREADY_EXISTS" => ErrorKind::Conflict,
        "RESOURCE_NOT_FOUND" => ErrorKind::NotFound,
        "INTERNAL_ERROR" => ErrorKind::Unavailable,
        "invalid" | "INVALID_FIELD_VALUE" | "INVALID_USAGE" => ErrorKind::Invalid,
        _ => return None,
    })
}

/// For the fuzz target.
pub(crate) fn is_resource(document: &Value) -> bool {
    Instance::read(document)
        .map(|instance| instance.machine(instance.held()))
        .is_ok()
        | !read_ranges(document).is_empty()
}

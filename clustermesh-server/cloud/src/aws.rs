//! The EC2 Query API: signed calls, listings and errors.

mod create;
mod eni;
mod interfaces;
mod keys;
mod routes;
mod signature;
mod xml;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use http::Method;
use parking_lot::Mutex;

use self::eni::Eni;
use self::keys::{KeySource, Keys};
use self::xml::Element;
use crate::credentials::Session;
use crate::driver::Scope;
use crate::error::{invalid, misconfigured, unexpected};
use crate::http::{Answer, Client, Endpoint, FORM, PAGES_MAX, Request, form, too_many_pages};
use crate::{Endpoints, Environment, Error, ErrorKind, Subnet, prefix};

/// More than a VPC can have.
const CACHED_SUBNETS_MAX: usize = 4096;

pub(crate) struct Aws {
    scope: Scope,
    region: String,
    endpoint: Endpoint,
    session: Session<KeySource>,
    /// A subnet's zone and CIDR never change.
    subnets: Mutex<BTreeMap<String, Subnet>>,
    /// Part of each client token. It changes when an ENI is gone, whose token would only return that ENI again.
    token_epoch: AtomicU64,
}

/// The parameters of a call.
#[derive(Clone)]
struct Call {
    action: &'static str,
    parameters: Vec<(String, String)>,
}

impl Call {
    fn new(action: &'static str) -> Self {
        Self {
            action,
            parameters: Vec::new(),
        }
        .with("Action", action)
        .with("Version", "2016-11-15")
    }

    fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.parameters.push((name.to_owned(), value.to_string()));
        self
    }

    fn list(self, name: &str, values: impl IntoIterator<Item = impl ToString>) -> Self {
        (1..).zip(values).fold(self, |call, (number, value)| {
            call.with(&format!("{name}.{number}"), value)
        })
    }

    fn filters(self, filters: &[(&str, &str)]) -> Self {
        (1..)
            .zip(filters)
            .fold(self, |call, (number, (name, value))| {
                call.with(&format!("Filter.{number}.Name"), name)
                    .with(&format!("Filter.{number}.Value.1"), value)
            })
    }
}

fn is_plain(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// The DNS suffix of the region's partition.
fn domain(region: &str) -> &'static str {
    const PARTITIONS: [(&str, &str); 6] = [
        ("cn-", "amazonaws.com.cn"),
        ("eusc-", "amazonaws.eu"),
        ("us-iso-", "c2s.ic.gov"),
        ("us-isob-", "sc2s.sgov.gov"),
        ("eu-isoe-", "cloud.adc-e.uk"),
        ("us-isof-", "csp.hci.ic.gov"),
    ];
    let mut partitions = PARTITIONS.into_iter();
    let found = partitions.find(|(start, _)| region.starts_with(start));
    found.map_or("amazonaws.com", |(_, domain)| domain)
}

impl Aws {
    pub fn new(scope: Scope, environment: &Environment) -> Result<Self, Error> {
        let settings = &scope.settings;
        let region = match settings.region.as_str() {
            "" => environment.get("AWS_REGION").unwrap_or_default(),
            region => region,
        };
        if !is_plain(region) {
            return Err(invalid("`region` or AWS_REGION must name an AWS region"));
        }
        let domain = domain(region);
        let endpoints = settings.endpoints.clone().unwrap_or_else(|| Endpoints {
            api: format!("https://ec2.{region}.{domain}"),
            token: Some(format!("https://sts.{region}.{domain}")),
            metadata: Some("http://169.254.169.254".into()),
            pod_identity: environment
                .get("AWS_CONTAINER_CREDENTIALS_FULL_URI")
                .map(str::to_owned),
        });
        Ok(Self {
            region: region.to_owned(),
            endpoint: Endpoint::remote(&endpoints.api)?,
            session: Session::new(
                Client::new(settings, environment),
                KeySource::choose(environment, &endpoints)?,
            ),
            subnets: Mutex::default(),
            token_epoch: AtomicU64::new(rand::random()),
            scope,
        })
    }

    /// The instance in `aws:///ZONE/i-ID`.
    fn instance<'a>(&self, id: &'a str) -> Result<&'a str, Error> {
        let parts = id
            .strip_prefix("aws:///")
            .and_then(|rest| rest.split_once('/'));
        // An instance of another region would look as if it were gone.
        let parts = parts.filter(|(zone, name)| {
            zone.starts_with(&self.region) && name.starts_with("i-") && is_plain(name)
        });
        let wrong = || {
            invalid(format!(
                "provider ID {id:?} is not aws:///ZONE/i-ID in region {}",
                self.region
            ))
        };
        parts.map(|(_, name)| name).ok_or_else(wrong)
    }

    async fn call(&self, call: &Call) -> Result<Element, Error> {
        let body = form(&call.parameters);
        let request = |keys: &Keys| {
            let now = SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs();
            let request = Request::new(Method::POST, &self.endpoint, "/").body(FORM, body.clone());
            signature::sign(request, keys, &self.region, "ec2", now)
        };
        let answer = self.session.call(request, failure).await;
        let root = answer.and_then(|answer| Element::parse(&answer.body));
        let is_change = !call.action.starts_with("Describe");
        root.map_err(|error| error.of_call(is_change).about(call.action))
    }

    /// Reads the members of `set` on all pages. A page may be empty and still have a successor.
    async fn list<T>(
        &self,
        call: Call,
        set: &str,
        read: fn(&Element) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let (mut all, mut next) = (Vec::new(), call.clone());
        for _ in 0..PAGES_MAX {
            let page = self.call(&next).await?;
            // Else any XML document would say that a machine is gone.
            if page.find(set).is_none() {
                return Err(unexpected(format!(
                    "{}: the answer has no {set}",
                    call.action
                )));
            }
            for item in page.items(set) {
                all.push(read(item)?);
            }
            match page.text("nextToken") {
                "" => return Ok(all),
                token => next = call.clone().with("NextToken", token),
            }
        }
        Err(too_many_pages())
    }

    async fn enis(&self, filters: &[(&str, &str)]) -> Result<Vec<Eni>, Error> {
        let call = Call::new("DescribeNetworkInterfaces")
            .filters(filters)
            .with("MaxResults", 100);
        self.list(call, "networkInterfaceSet", Eni::read).await
    }

    /// The instance's ENIs, the primary one first.
    async fn attached(&self, instance: &str) -> Result<Vec<Eni>, Error> {
        let mut enis = self.enis(&[("attachment.instance-id", instance)]).await?;
        enis.sort_by_key(|eni| (eni.position().is_none(), eni.position()));
        if enis.first().is_some_and(Eni::is_primary) {
            return Ok(enis);
        }
        Err(Error::new(
            ErrorKind::NotFound,
            format!("instance {instance} does not exist, or has no ENI"),
        ))
    }

    pub async fn subnet(&self, id: &str) -> Result<Subnet, Error> {
        if let Some(subnet) = self.subnets.lock().get(id) {
            return Ok(subnet.clone());
        }
        let call = Call::new("DescribeSubnets").with("SubnetId.1", id);
        let subnets = self
            .list(call, "subnetSet", read_subnet)
            .await
            .map_err(misconfigured)?;
        let subnet = subnets
            .into_iter()
            .next()
            .ok_or_else(|| invalid(format!("subnet {id} does not exist")))?;
        let mut cache = self.subnets.lock();
        if cache.len() < CACHED_SUBNETS_MAX {
            cache.insert(id.to_owned(), subnet.clone());
        }
        Ok(subnet)
    }
}

fn read_subnet(item: &Element) -> Result<Subnet, Error> {
    Ok(Subnet {
        id: item.required("subnetId")?.to_owned(),
        zone: Some(item.required("availabilityZone")?.to_owned()),
        cidrs: prefix::parse(item.text("cidrBlock")).into_iter().collect(),
    })
}

pub(crate) fn failure(answer: &Answer) -> Error {
    let root = Element::parse(&answer.body).unwrap_or_default();
    let (code, text) = (
        root.text("Errors/Error/Code"),
        root.text("Errors/Error/Message"),
    );
    answer.failure(kind(code, text), code, text)
}

fn kind(code: &str, text: &str) -> Option<ErrorKind> {
    Some(match code {
        "RequestLimitExceeded" | "Throttling" | "ThrottlingException" => ErrorKind::Throttled,
        "AuthFailure"
        | "ExpiredToken"
        | "RequestExpired"
        | "InvalidClientTokenId"
        | "SignatureDoesNotMatch" => ErrorKind::Credentials,
        "UnauthorizedOperation" | "OptInRequired" | "Blocked" => ErrorKind::Denied,
        "InsufficientFreeAddressesInSubnet" => ErrorKind::SubnetFull,
        // EC2 also reports a full subnet like this.
        "InvalidParameterValue" if text.contains("sufficient free") => ErrorKind::SubnetFull,
        "InvalidParameterValue" if text.contains("already has an interface") => ErrorKind::Conflict,
        "PrivateIpAddressLimitExceeded" | "AttachmentLimitExceeded" => ErrorKind::MachineFull,
        "NetworkInterfaceLimitExceeded" | "RouteLimitExceeded" => ErrorKind::Quota,
        "InvalidIPAddress.InUse" | "InsufficientCidrBlocks" => ErrorKind::Taken,
        "RouteAlreadyExists"
        | "InvalidNetworkInterface.InUse"
        | "IncorrectState"
        | "IncorrectInstanceState" => ErrorKind::Conflict,
        _ if code.ends_with(".NotFound") => ErrorKind::NotFound,
        _ if code.starts_with("Invalid") => ErrorKind::Invalid,
        _ => return None,
    })
}

/// For the fuzz target.
pub(crate) fn is_resource(bytes: &[u8]) -> bool {
    Element::parse(bytes).is_ok_and(|item| {
        Eni::read(&item).is_ok()
            | read_subnet(&item).is_ok()
            | eni::Limits::read(&item).is_ok()
            | routes::read_table(&item).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `Aws::new` contacts nobody, and these drivers are never called.
    #[test]
    fn a_region_has_the_domain_of_its_partition() {
        for (region, domain) in [
            ("eu-west-1", "amazonaws.com"),
            ("us-gov-west-1", "amazonaws.com"),
            ("cn-north-1", "amazonaws.com.cn"),
            ("eusc-de-east-1", "amazonaws.eu"),
            ("us-isob-east-1", "sc2s.sgov.gov"),
        ] {
            let settings = serde_json::json!({"provider": "aws", "ranges": [], "region": region});
            let scope = Scope {
                settings: serde_json::from_value(settings).unwrap(),
                cluster: String::new(),
            };
            let aws = Aws::new(scope, &Environment::default()).unwrap();
            assert_eq!(aws.endpoint.authority, format!("ec2.{region}.{domain}"));
        }
    }
}

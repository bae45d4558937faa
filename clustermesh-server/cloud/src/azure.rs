//! Azure Resource Manager: calls, asynchronous operations, listings and errors.

mod interfaces;
mod routes;
mod tables;
mod token;

use http::{Method, StatusCode};
use serde_json::Value;

use self::tables::Queue;
use self::token::TokenSource;
use crate::credentials::Session;
use crate::driver::Scope;
use crate::error::misconfigured;
use crate::http::{
    Answer, Client, Endpoint, PAGES_MAX, Request, items, path, text, too_many_pages,
};
use crate::wait::Wait;
use crate::{Endpoints, Environment, Error, ErrorKind, Subnet, prefix};

const GROUP: &str = "/subscriptions/*/resourceGroups/*";
const SUBNET: &str = "Microsoft.Network/virtualNetworks/*/subnets/*";
const ROUTE_TABLE: &str = "Microsoft.Network/routeTables/*";
const NETWORK_VERSION: &str = "2024-05-01";

pub(crate) struct Azure {
    scope: Scope,
    endpoint: Endpoint,
    session: Session<TokenSource>,
    queue: Queue,
}

/// Path and query for the resource `id` of a `kind` such as [`SUBNET`].
fn target(id: &str, kind: &str, version: &str) -> Result<String, Error> {
    Ok(format!(
        "{}?api-version={version}",
        path(id, &format!("{GROUP}/providers/{kind}"))?
    ))
}

impl Azure {
    pub fn new(scope: Scope, environment: &Environment) -> Result<Self, Error> {
        let settings = &scope.settings;
        path(&settings.resource_group, GROUP).map_err(|error| error.about("`resource_group`"))?;
        for subnet in &settings.subnets {
            target(subnet, SUBNET, NETWORK_VERSION).map_err(|error| error.about("`subnets`"))?;
        }
        for table in &settings.route_tables {
            target(table, ROUTE_TABLE, NETWORK_VERSION)
                .map_err(|error| error.about("`route_tables`"))?;
        }
        let endpoints = settings.endpoints.clone().unwrap_or_else(|| Endpoints {
            api: "https://management.azure.com".into(),
            token: Some("https://login.microsoftonline.com".into()),
            metadata: Some("http://169.254.169.254".into()),
            pod_identity: None,
        });
        Ok(Self {
            endpoint: Endpoint::remote(&endpoints.api)?,
            session: Session::new(
                Client::new(settings, environment),
                TokenSource::choose(environment, &endpoints)?,
            ),
            queue: Queue::default(),
            scope,
        })
    }

    /// A `body` with an ETag only replaces that version of the resource.
    async fn call(
        &self,
        method: Method,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Answer, Error> {
        let request = |token: &String| {
            let mut request =
                Request::new(method.clone(), &self.endpoint, target).header("authorization", token);
            if let Some(body) = body {
                request.headers.extend(
                    body["etag"]
                        .as_str()
                        .map(|etag| ("if-match", etag.to_owned())),
                );
                request = request.body("application/json", body.to_string());
            }
            request
        };
        let answer = self.session.call(request, failure).await;
        let call = format!("{method} {}", name(target));
        answer.map_err(|error| error.of_call(method != Method::GET).about(&call))
    }

    async fn get(&self, target: &str) -> Result<Value, Error> {
        self.call(Method::GET, target, None).await?.json()
    }

    /// Makes a change and waits for its operation.
    async fn change(
        &self,
        method: Method,
        target: &str,
        body: Option<&Value>,
    ) -> Result<(), Error> {
        let mut answer = self.call(method, target, body).await?;
        let status_link = answer.header("azure-asyncoperation");
        let has_status = status_link.is_some();
        let location = answer
            .header("location")
            .filter(|_| answer.status == StatusCode::ACCEPTED);
        let Some(link) = status_link.or(location) else {
            return Ok(());
        };
        let operation = self.endpoint.target_of(link)?;
        let what = format!("the change of {}", name(target));
        let mut wait = Wait::for_operation();
        loop {
            wait.pause(answer.retry_after(), &what).await?;
            let polled = self.call(Method::GET, &operation, None).await;
            answer =
                polled.map_err(|error| error.recast(ErrorKind::NotFound, ErrorKind::Pending))?;
            if has_status {
                let document = answer.json()?;
                match text(&document["status"]) {
                    "Succeeded" => return Ok(()),
                    status @ ("Failed" | "Canceled") => {
                        let code = document["error"]["code"].as_str().unwrap_or(status);
                        let kind = kind(code).unwrap_or(ErrorKind::Unexpected);
                        return Err(Error::reported(
                            kind,
                            code,
                            text(&document["error"]["message"]),
                        )
                        .of_resource()
                        .about(&what));
                    }
                    _ => {}
                }
            } else if answer.status != StatusCode::ACCEPTED {
                return Ok(());
            }
        }
    }

    async fn list<T>(
        &self,
        mut target: String,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        for _ in 0..PAGES_MAX {
            let page = self.get(&target).await.map_err(misconfigured)?;
            all.extend(items(&page["value"]).iter().filter_map(&read));
            match text(&page["nextLink"]) {
                "" => return Ok(all),
                link => target = self.endpoint.target_of(link)?,
            }
        }
        Err(too_many_pages())
    }

    pub async fn subnet(&self, id: &str) -> Result<Subnet, Error> {
        let document = self
            .get(&target(id, SUBNET, NETWORK_VERSION)?)
            .await
            .map_err(misconfigured)?;
        let properties = &document["properties"];
        let cidrs = std::iter::once(&properties["addressPrefix"])
            .chain(items(&properties["addressPrefixes"]));
        let mut cidrs: Vec<_> = cidrs
            .filter_map(|cidr| prefix::parse(text(cidr)).ok())
            .filter(|cidr| cidr.is_ipv4())
            .collect();
        cidrs.dedup();
        Ok(Subnet {
            id: id.to_owned(),
            zone: None,
            cidrs,
        })
    }
}

/// The last name of a path. Whole IDs would fill an event.
fn name(target: &str) -> &str {
    let path = target.split('?').next().unwrap_or_default();
    path.rsplit('/').next().unwrap_or_default()
}

pub(crate) fn failure(answer: &Answer) -> Error {
    let document = answer.json().unwrap_or_default();
    let code = text(&document["error"]["code"]);
    answer.failure(kind(code), code, text(&document["error"]["message"]))
}

fn kind(code: &str) -> Option<ErrorKind> {
    Some(match code {
        "PrivateIPAddressInUse"
        | "PrivateIPAddressIsAllocated"
        | "PrivateIPAddressInReservedRange" => ErrorKind::Taken,
        "SubnetIsFull" => ErrorKind::SubnetFull,
        // `RetryableError` comes with status 429, but means that another operation holds the resource.
        "RetryableError"
        | "AnotherOperationInProgress"
        | "CanceledAndSupersededDueToAnotherOperation"
        | "Canceled"
        | "ReferencedResourceNotProvisioned"
        | "RouteConflict" => ErrorKind::Conflict,
        "InternalServerError" => ErrorKind::Unavailable,
        "SubscriptionNotFound" | "PrivateIPAddressNotInSubnet" => ErrorKind::Invalid,
        _ if code == "QuotaExceeded" || code.ends_with("LimitReached") => ErrorKind::Quota,
        _ => return None,
    })
}

/// For the fuzz target.
pub(crate) fn is_resource(document: &Value) -> bool {
    interfaces::Nic::read(document).is_ok_and(|nic| !nic.with(&[], &nic.held).is_null())
}

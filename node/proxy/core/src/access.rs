//! Access control of a rule. The proxy calls these decisions in the order of [`RouteAccess`]'s fields, and does the I/O between them.

mod counters;
mod external;
mod passwords;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use clustermesh_api::manifest::{Reference, RouteAccess};
use http::header::{LOCATION, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE};
use http::{HeaderValue, Response, StatusCode};
use ipnetwork::IpNetwork;

pub use counters::{Counters, Limits, Slot};
pub(crate) use external::escape;
pub use external::{External, Original};
pub use passwords::{Credentials, Passwords};

/// The key of a password file. `own` is the namespace of the object that refers to it.
#[must_use]
pub fn passwords_key(file: &Reference, own: &str) -> String {
    format!("passwords/{}", file.resolve(own))
}

/// Why no backend gets a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Denial {
    /// The client's address, or the authentication service, forbids it.
    Forbidden,
    /// Its body is too long.
    TooLarge,
    /// The client is beyond a limit.
    Limited(StatusCode),
    /// It lacks valid credentials. The values are for `WWW-Authenticate`.
    Unauthorized(Vec<HeaderValue>),
    /// The client must sign in first.
    SignIn {
        /// The URL of the page for that.
        location: HeaderValue,
        /// The authentication service's cookies.
        cookies: Vec<HeaderValue>,
    },
    /// The password file is missing, or too many passwords wait to be checked.
    Unavailable,
    /// The authentication service has given no usable answer.
    Failed,
}

impl Denial {
    /// The response for the client.
    #[must_use]
    pub fn into_response(self) -> Response<&'static str> {
        let mut response = Response::new("");
        let headers = response.headers_mut();
        let (status, text) = match self {
            Self::Forbidden => (StatusCode::FORBIDDEN, "access is denied\n"),
            Self::TooLarge => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "the request's body is too long for this route\n",
            ),
            Self::Limited(status) => {
                headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
                (status, "this client has sent too many requests\n")
            }
            Self::Unauthorized(challenges) => {
                headers.extend(challenges.into_iter().map(|of| (WWW_AUTHENTICATE, of)));
                (StatusCode::UNAUTHORIZED, "authentication is required\n")
            }
            Self::SignIn { location, cookies } => {
                headers.insert(LOCATION, location);
                headers.extend(cookies.into_iter().map(|of| (SET_COOKIE, of)));
                (StatusCode::FOUND, "")
            }
            Self::Unavailable => (
                StatusCode::SERVICE_UNAVAILABLE,
                "passwords cannot be checked now\n",
            ),
            Self::Failed => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the authentication service has failed\n",
            ),
        };
        *response.status_mut() = status;
        *response.body_mut() = text;
        response
    }
}

/// The access control of one rule.
#[derive(Debug)]
pub struct Access {
    deny: Vec<IpNetwork>,
    allow: Vec<IpNetwork>,
    trusted: Vec<IpNetwork>,
    /// Limit of a request's body.
    pub body_bytes_max: Option<u64>,
    /// For [`Counters::admit`].
    pub limits: Option<Limits>,
    /// Basic authentication.
    pub basic: Option<Basic>,
    /// External authentication.
    pub external: Option<External>,
}

/// The basic authentication of one rule.
#[derive(Debug)]
pub struct Basic {
    /// A [`passwords_key`].
    pub passwords: String,
    challenge: Option<HeaderValue>,
}

impl Basic {
    /// The denial that makes a browser ask for a password.
    #[must_use]
    pub fn challenge(&self) -> Denial {
        Denial::Unauthorized(Vec::from_iter(self.challenge.clone()))
    }
}

fn contains(networks: &[IpNetwork], client: IpAddr) -> bool {
    let client = client.to_canonical();
    networks.iter().any(|network| network.contains(client))
}

impl Access {
    /// `namespace` is that of the route.
    #[must_use]
    pub fn new(spec: &RouteAccess, namespace: &str) -> Self {
        let basic = spec.basic.as_ref().map(|basic| {
            let realm = basic.realm.replace('\\', "\\\\").replace('"', "\\\"");
            Basic {
                passwords: passwords_key(&basic.passwords, namespace),
                challenge: crate::head::header_value(&format!("Basic realm=\"{realm}\"")),
            }
        });
        let (limits, external) = (spec.limits.as_ref(), spec.external.as_ref());
        Self {
            deny: spec.deny.clone(),
            allow: spec.allow.clone(),
            trusted: spec.trusted.clone(),
            body_bytes_max: Some(spec.body_bytes_max).filter(|max| *max > 0),
            limits: limits.map(|of| Limits::new(of, namespace)),
            basic,
            external: external.map(|of| External::new(of, namespace)),
        }
    }

    /// Checks the client's address, and the length of the body if the request declares it.
    ///
    /// # Errors
    /// One of them is refused.
    pub fn screen(&self, client: IpAddr, body_bytes: Option<u64>) -> Result<(), Denial> {
        let is_allowed = self.allow.is_empty() || contains(&self.allow, client);
        if !is_allowed || contains(&self.deny, client) {
            return Err(Denial::Forbidden);
        }
        match body_bytes.zip(self.body_bytes_max) {
            Some((bytes, max)) if bytes > max => Err(Denial::TooLarge),
            _ => Ok(()),
        }
    }

    /// Whether the client needs no authentication.
    #[must_use]
    pub fn trusts(&self, client: IpAddr) -> bool {
        contains(&self.trusted, client)
    }
}

//! Tokens for Resource Manager, from the first source that the environment names.

use http::{Method, StatusCode};

use crate::credentials::{Source, ask, bearer, needed, token_file};
use crate::error::invalid;
use crate::http::{Answer, Client, Endpoint, FORM, Request, form, path, text};
use crate::{Endpoints, Environment, Error};

pub(super) struct TokenSource {
    /// Resource Manager's URL, with a final slash.
    audience: String,
    client_id: Option<String>,
    endpoint: Endpoint,
    /// The tenant and the application's proof. `None` for a managed identity.
    application: Option<(String, Proof)>,
}

enum Proof {
    /// Workload identity: the path of a service account token.
    Federated(String),
    Secret(String),
}

impl TokenSource {
    pub fn choose(environment: &Environment, endpoints: &Endpoints) -> Result<Self, Error> {
        let get = |name| environment.get(name).map(str::to_owned);
        let proof = get("AZURE_CLIENT_SECRET")
            .map(Proof::Secret)
            .or(get("AZURE_FEDERATED_TOKEN_FILE").map(Proof::Federated));
        let client_id = get("AZURE_CLIENT_ID");
        let (endpoint, application) = match (proof, get("AZURE_TENANT_ID"), &client_id) {
            (None, ..) => (
                needed(endpoints.metadata.as_deref(), "metadata", Endpoint::local)?,
                None,
            ),
            (Some(proof), Some(tenant), Some(_)) => {
                let tenant = path(&tenant, "*").map_err(|error| error.about("AZURE_TENANT_ID"))?;
                (
                    needed(endpoints.token.as_deref(), "token", Endpoint::remote)?,
                    Some((tenant, proof)),
                )
            }
            _ => {
                return Err(invalid(
                    "a client secret or federated token needs AZURE_TENANT_ID and AZURE_CLIENT_ID",
                ));
            }
        };
        let audience = format!("{}/", endpoints.api.trim_end_matches('/'));
        Ok(Self {
            audience,
            client_id,
            endpoint,
            application,
        })
    }
}

impl Source for TokenSource {
    type Credentials = String;

    async fn fetch(&self, client: &Client) -> Result<String, Error> {
        let mut fields: Vec<_> = self
            .client_id
            .iter()
            .map(|id| ("client_id", id.clone()))
            .collect();
        let Some((tenant, proof)) = &self.application else {
            fields.extend([
                ("api-version", "2018-02-01".into()),
                ("resource", self.audience.clone()),
            ]);
            let target = format!("/metadata/identity/oauth2/token?{}", form(&fields));
            let request =
                Request::new(Method::GET, &self.endpoint, &target).header("metadata", "true");
            let answer = client.send(request).await?;
            if answer.status.is_success() {
                return bearer(&answer);
            }
            return Err(refusal(&answer).about(&self.endpoint.authority));
        };
        fields.extend([
            ("grant_type", "client_credentials".into()),
            ("scope", format!("{}.default", self.audience)),
        ]);
        match proof {
            Proof::Secret(secret) => fields.push(("client_secret", secret.clone())),
            Proof::Federated(file) => fields.extend([
                (
                    "client_assertion_type",
                    "urn:ietf:params:oauth:client-assertion-type:jwt-bearer".into(),
                ),
                ("client_assertion", token_file(file).await?),
            ]),
        }
        let target = format!("/{tenant}/oauth2/v2.0/token");
        let request = Request::new(Method::POST, &self.endpoint, &target).body(FORM, form(&fields));
        bearer(&ask(client, request).await?)
    }
}

/// Keeps the metadata service's text, unlike [`ask`]: the request holds no secret that it could quote.
fn refusal(answer: &Answer) -> Error {
    let document = answer.json().unwrap_or_default();
    let mut reason = text(&document["error_description"]).to_owned();
    if answer.status == StatusCode::BAD_REQUEST {
        reason += "; set cloud.clientID to the client ID of one of the nodes' managed identities";
    }
    answer.failure(None, text(&document["error"]), &reason)
}

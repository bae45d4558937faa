//! The services that hand out credentials, and the check of each call's signature or token.

use clustermesh_cloud::Provider;
use ring::{digest, hmac};
use serde_json::json;

use crate::Fault;
use crate::aws::REGION;
use crate::server::{Reply, Request, State};

/// The only service account token that the mocks exchange.
pub const SERVICE_ACCOUNT_TOKEN: &str = "secret.service+account&token";
/// The secret of Azure's application `client` in the tenant `tenant`.
pub const CLIENT_SECRET: &str = "secret+of&the=client";
/// An AWS access key and its secret, which never expire.
pub const STATIC_KEYS: (&str, &str) = ("AKIAMOCK", "secret/static");

/// A key's ID, its secret, and the session token.
fn keys(state: &State) -> [String; 3] {
    ["ASIAMOCK", "secret/key", "secret+session"].map(|start| format!("{start}{}", state.generation))
}

fn token(state: &State) -> String {
    format!("secret-token-{}", state.generation)
}

/// `None` for a call of the API itself.
pub fn answer(state: &mut State, request: &Request) -> Option<Reply> {
    let (service, path) = request.path[1..].split_once('/')?;
    if !["metadata-service", "token", "pod-identity"].contains(&service) {
        return None;
    }
    let [id, secret, session] = keys(state);
    let aws = json!({"Code": "Success", "AccessKeyId": id, "SecretAccessKey": secret, "Token": session, "Expiration": "2100-01-01T00:00:00Z"});
    let oauth = json!({"access_token": token(state), "token_type": "Bearer", "expires_in": 3599});
    let has_session = request.header("x-aws-ec2-metadata-token") == "imds-session";
    let has = |name, value: &str| request.get(name) == value;
    let body = match (state.provider, service, request.method.as_str(), path) {
        (Provider::Aws, "metadata-service", "PUT", "latest/api/token")
            if !request
                .header("x-aws-ec2-metadata-token-ttl-seconds")
                .is_empty() =>
        {
            return Some(Reply::new(200, "imds-session"));
        }
        (
            Provider::Aws,
            "metadata-service",
            "GET",
            "latest/meta-data/iam/security-credentials/",
        ) if has_session => {
            return Some(Reply::new(200, "node+role"));
        }
        (
            Provider::Aws,
            "metadata-service",
            "GET",
            "latest/meta-data/iam/security-credentials/node+role",
        ) if has_session => aws.to_string(),
        (Provider::Aws, "pod-identity", "GET", "v1/credentials")
            if request.header("authorization") == SERVICE_ACCOUNT_TOKEN =>
        {
            aws.to_string()
        }
        (Provider::Aws, "token", "POST", "")
            if has("Action", "AssumeRoleWithWebIdentity")
                && has("WebIdentityToken", SERVICE_ACCOUNT_TOKEN)
                && request.get("RoleArn").starts_with("arn:")
                && !has("RoleSessionName", "") =>
        {
            format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <SessionToken>{session}</SessionToken><SecretAccessKey>{secret}</SecretAccessKey><AccessKeyId>{id}</AccessKeyId>\
                 </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            )
        }
        (
            Provider::Gcp,
            "metadata-service",
            "GET",
            "computeMetadata/v1/instance/service-accounts/default/token",
        ) if request.header("metadata-flavor") == "Google" => oauth.to_string(),
        (Provider::Azure, "metadata-service", ..)
            if state.has(Fault::SeveralIdentities) && !has("client_id", "client") =>
        {
            let text = match request.get("client_id") {
                "" => "Multiple user assigned identities exist",
                _ => "Identity not found",
            };
            let refusal = json!({"error": "invalid_request", "error_description": text});
            return Some(Reply::new(400, refusal));
        }
        (Provider::Azure, "metadata-service", "GET", "metadata/identity/oauth2/token")
            if request.header("metadata") == "true"
                && has("api-version", "2018-02-01")
                && has("resource", &format!("{}/", state.url)) =>
        {
            oauth.to_string()
        }
        (Provider::Azure, "token", "POST", "tenant/oauth2/v2.0/token")
            if is_application(state, request) =>
        {
            oauth.to_string()
        }
        (Provider::Gcp, "token", "POST", "v1/token")
            if has(
                "grant_type",
                "urn:ietf:params:oauth:grant-type:token-exchange",
            ) && has(
                "requested_token_type",
                "urn:ietf:params:oauth:token-type:access_token",
            ) && has("subject_token_type", "urn:ietf:params:oauth:token-type:jwt")
                && has("subject_token", SERVICE_ACCOUNT_TOKEN)
                && request.get("audience").starts_with("//iam.googleapis.com/")
                && !has("scope", "") =>
        {
            oauth.to_string()
        }
        // Refusals quote the request, so that tests see whether a driver passes secrets on.
        (Provider::Aws, ..) => {
            let message = request.body.replace('&', "&amp;");
            return Some(Reply::new(
                400,
                format!(
                    "<ErrorResponse><Error><Code>InvalidIdentityToken</Code><Message>{message}</Message></Error></ErrorResponse>"
                ),
            ));
        }
        _ => {
            return Some(Reply::new(
                400,
                json!({"error": "invalid_client", "error_description": request.body, "error_codes": [7_000_215]}),
            ));
        }
    };
    state.logins.push(service.into());
    Some(Reply::new(200, body))
}

fn is_application(state: &State, request: &Request) -> bool {
    let has = |name, value: &str| request.get(name) == value;
    let is_federated = has("client_assertion", SERVICE_ACCOUNT_TOKEN)
        && has(
            "client_assertion_type",
            "urn:ietf:params:oauth:client-assertion-type:jwt-bearer",
        );
    has("grant_type", "client_credentials")
        && has("client_id", "client")
        && has("scope", &format!("{}/.default", state.url))
        && (has("client_secret", CLIENT_SECRET) || is_federated)
}

pub fn is_authentic(state: &State, request: &Request) -> bool {
    match state.provider {
        Provider::Aws => is_signed(state, request).unwrap_or(false),
        _ => request.header("authorization") == format!("Bearer {}", token(state)),
    }
}

fn is_signed(state: &State, request: &Request) -> Option<bool> {
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let hash = |text: &str| hex(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
    let mac = |key: &[u8], text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
            .as_ref()
            .to_vec()
    };

    let rest = request
        .header("authorization")
        .strip_prefix("AWS4-HMAC-SHA256 Credential=")?;
    let (credential, rest) = rest.split_once(", SignedHeaders=")?;
    let (names, signature) = rest.split_once(", Signature=")?;
    let (key_id, scope) = credential.split_once('/')?;
    let [id, secret, session] = keys(state);
    let secret = match request.header("x-amz-security-token") {
        "" if key_id == STATIC_KEYS.0 => STATIC_KEYS.1,
        token if token == session && key_id == id => &secret,
        _ => return None,
    };
    let time = request.header("x-amz-date");
    let mut canonical = format!("{}\n{}\n\n", request.method, request.path);
    for name in names.split(';') {
        canonical += &format!("{name}:{}\n", request.header(name));
    }
    canonical += &format!("\n{names}\n{}", hash(&request.body));
    let key = scope
        .split('/')
        .fold(format!("AWS4{secret}").into_bytes(), |key, part| {
            mac(&key, part)
        });
    let wanted = hex(&mac(
        &key,
        &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(&canonical)),
    ));
    let is_in_scope = scope == format!("{}/{REGION}/ec2/aws4_request", time.get(..8)?);
    Some(signature == wanted && is_in_scope && names.contains("host;x-amz-date"))
}

//! Calls with short-lived credentials, which are cached, and fetched anew when the provider rejects them.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::http::{Answer, Client, Endpoint, Request, text};
use crate::{Error, ErrorKind};

/// Providers renew credentials about five minutes before they expire. Asking more often needs no wall clock.
const REFRESH_AFTER: Duration = Duration::from_secs(180);
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// A source of credentials.
pub(crate) trait Source {
    type Credentials;

    async fn fetch(&self, client: &Client) -> Result<Self::Credentials, Error>;
}

pub(crate) struct Session<S: Source> {
    client: Client,
    source: S,
    /// Locked while fetching, so that concurrent calls fetch once.
    cached: Mutex<Option<(Arc<S::Credentials>, Instant)>>,
}

impl<S: Source> Session<S> {
    pub fn new(client: Client, source: S) -> Self {
        Self {
            client,
            source,
            cached: Mutex::new(None),
        }
    }

    /// Sends the `request` made with current credentials. Returns a successful answer, or its `failure`.
    pub async fn call<'a>(
        &self,
        request: impl Fn(&S::Credentials) -> Request<'a>,
        failure: fn(&Answer) -> Error,
    ) -> Result<Answer, Error> {
        let mut rejected = None;
        loop {
            let credentials = self.credentials(rejected.as_ref()).await?;
            let answer = self.client.send(request(&credentials)).await?;
            if answer.status.is_success() {
                return Ok(answer);
            }
            let error = failure(&answer);
            if error.kind != ErrorKind::Credentials || rejected.replace(credentials).is_some() {
                return Err(error);
            }
        }
    }

    async fn credentials(
        &self,
        rejected: Option<&Arc<S::Credentials>>,
    ) -> Result<Arc<S::Credentials>, Error> {
        let mut cached = self.cached.lock().await;
        cached.take_if(|(known, _)| rejected.is_some_and(|rejected| Arc::ptr_eq(known, rejected)));
        if let Some((known, since)) = &*cached
            && since.elapsed() < REFRESH_AFTER
        {
            return Ok(Arc::clone(known));
        }
        let credentials = match (self.source.fetch(&self.client).await, &*cached) {
            (Ok(fresh), _) => Arc::new(fresh),
            // They may be valid for much longer than the token service is down.
            (Err(_), Some((known, _))) => Arc::clone(known),
            (Err(error), None) => {
                let is_passing =
                    matches!(error.kind, ErrorKind::Throttled | ErrorKind::Unavailable);
                let kind = if is_passing {
                    error.kind
                } else {
                    ErrorKind::Credentials
                };
                return Err(Error {
                    kind,
                    ..error.about("cannot get credentials")
                });
            }
        };
        *cached = Some((Arc::clone(&credentials), Instant::now()));
        Ok(credentials)
    }
}

/// Asks a token or metadata service. Of a refusal only OAuth's code is kept, since the text may quote a secret.
pub(crate) async fn ask(client: &Client, request: Request<'_>) -> Result<Answer, Error> {
    let service = &request.endpoint.authority;
    let answer = client.send(request).await?;
    if answer.status.is_success() {
        return Ok(answer);
    }
    let document = answer.json().unwrap_or_default();
    let number = document["error_codes"][0]
        .as_u64()
        .map(|number| format!("AADSTS{number}"));
    let error = answer.failure(
        None,
        text(&document["error"]),
        number.as_deref().unwrap_or("refused"),
    );
    Err(error.about(service))
}

/// Reads the answer of an OAuth token service into an `Authorization` header.
pub(crate) fn bearer(answer: &Answer) -> Result<String, Error> {
    Ok(format!(
        "Bearer {}",
        required(text(&answer.json()?["access_token"]))?
    ))
}

pub(crate) fn required(field: &str) -> Result<String, Error> {
    match field {
        "" => Err(Error::new(ErrorKind::Credentials, "the answer holds none")),
        _ => Ok(field.to_owned()),
    }
}

/// Reads a projected service account token. The kubelet replaces the file, so it is read for each exchange.
pub(crate) async fn token_file(path: &str) -> Result<String, Error> {
    let mut token = String::new();
    let read = async {
        tokio::fs::File::open(path)
            .await?
            .take(TOKEN_FILE_BYTES_MAX)
            .read_to_string(&mut token)
            .await
    };
    read.await
        .map_err(|error| Error::new(ErrorKind::Credentials, format!("{path}: {error}")))?;
    Ok(token.trim().to_owned())
}

/// The endpoint that the chosen kind of credentials needs.
pub(crate) fn needed(
    url: Option<&str>,
    name: &str,
    parse: fn(&str) -> Result<Endpoint, Error>,
) -> Result<Endpoint, Error> {
    let missing = || {
        crate::error::invalid(format!(
            "the credentials need `endpoints.{name}`, which is not set"
        ))
    };
    parse(url.ok_or_else(missing)?)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Hands out 1 and 2, then fails.
    struct Twice(AtomicU32);

    impl Source for Twice {
        type Credentials = u32;

        async fn fetch(&self, _: &Client) -> Result<u32, Error> {
            match self.0.fetch_add(1, Ordering::Relaxed) + 1 {
                number @ ..=2 => Ok(number),
                _ => Err(Error::new(ErrorKind::NotFound, "no role")),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn credentials_are_renewed_early_and_outlast_their_source_until_rejected() {
        let settings = serde_json::from_str(r#"{"provider": "aws", "ranges": []}"#).unwrap();
        let client = Client::new(&settings, &crate::Environment::default());
        let session = Session::new(client, Twice(AtomicU32::new(0)));
        for wanted in [1, 2, 2] {
            assert_eq!(*session.credentials(None).await.unwrap(), wanted);
            assert_eq!(*session.credentials(None).await.unwrap(), wanted);
            tokio::time::advance(REFRESH_AFTER).await;
        }
        let last = session.credentials(None).await.unwrap();
        let error = session.credentials(Some(&last)).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Credentials);
    }
}

//! Values of heartbeats and canaries: a time as text. Nobody parses it; only the write itself matters.

use bytes::Bytes;
use jiff::{SignedDuration, civil::DateTime};

use super::error::DecodeError;

/// RFC 3339 text, as stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timestamp(pub String);

impl Timestamp {
    /// The time in UTC, whole seconds. A time after the year 9999 becomes the end of that year.
    #[must_use]
    pub fn from_unix_ms(unix_ms: i64) -> Self {
        // jiff's own timestamps lack the last day of 9999, on which certificates without an expiry end.
        const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
        let time = EPOCH.saturating_add(SignedDuration::from_millis(unix_ms));
        Self(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
    }

    /// Takes any text.
    ///
    /// # Errors
    /// The bytes are not UTF-8.
    pub fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let text = std::str::from_utf8(value).map_err(|_| DecodeError::NotUtf8)?;
        Ok(Self(text.to_owned()))
    }

    /// The bytes to store.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Bytes::from(self.0.clone())
    }
}

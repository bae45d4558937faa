//! A token bucket, kept as the time at which it is full again (GCRA).

use std::time::Duration;

/// A sender may be this far ahead of its rate.
const BURST: Duration = Duration::from_millis(100);

/// One limited flow of bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bucket {
    full_at: Duration,
}

impl Bucket {
    /// Takes `bytes` at a rate of `mbits` per second.
    ///
    /// # Errors
    /// The bucket is empty for this long.
    pub fn take(&mut self, bytes: usize, mbits: u32, now: Duration) -> Result<(), Duration> {
        if self.full_at > now + BURST {
            return Err(self.full_at - now - BURST);
        }
        let nanos = (bytes as u64).saturating_mul(8_000) / u64::from(mbits.max(1));
        self.full_at = self.full_at.max(now) + Duration::from_nanos(nanos);
        Ok(())
    }
}

//! Rates and concurrent requests of each client. The rates use the generic cell rate algorithm, which needs one number per client.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::MAX_CLIENT_RATES;
use clustermesh_api::manifest::{ClientLimits, RateLimit};
use http::{HeaderMap, StatusCode};
use ipnetwork::IpNetwork;

use super::{Denial, contains};

/// Clients in each of the two generations of rates. A client is forgotten only after so many others have come since its last request.
pub(super) const GENERATION_CLIENTS: usize = 50_000;

/// The limits of one rule.
#[derive(Debug)]
pub struct Limits {
    zone: Arc<str>,
    /// Nanoseconds between two requests, and how far a client may be ahead.
    rates: Vec<(u64, u64)>,
    concurrent: u32,
    exempt: Vec<IpNetwork>,
    status: StatusCode,
    is_shared: bool,
    has_headers: bool,
}

impl Limits {
    pub(super) fn new(spec: &ClientLimits, namespace: &str) -> Self {
        let rate = |of: &RateLimit| {
            let interval = u64::from(of.seconds) * 1_000_000_000 / u64::from(of.requests.max(1));
            (interval, interval.saturating_mul(of.burst.into()))
        };
        let status = spec.status.and_then(|code| StatusCode::from_u16(code).ok());
        Self {
            zone: format!("{namespace}/{}", spec.zone).into(),
            rates: spec.rates.iter().map(rate).collect(),
            concurrent: spec.concurrent,
            is_shared: spec.shared,
            has_headers: spec.headers,
            exempt: spec.exempt.clone(),
            status: status.unwrap_or(StatusCode::TOO_MANY_REQUESTS),
        }
    }

    fn client(&self, address: IpAddr) -> Client {
        let all = IpAddr::from([0_u8; 4]);
        (
            self.zone.clone(),
            if self.is_shared { all } else { address },
        )
    }
}

type Client = (Arc<str>, IpAddr);
/// For each rate, the time at which the client has its whole burst again.
type Debts = [u64; MAX_CLIENT_RATES];

/// One concurrent request. [`Counters::release`] ends it.
#[derive(Debug)]
pub struct Slot(Client);

/// The counters of all rules. They outlive changes of routes.
#[derive(Debug, Default)]
pub struct Counters {
    recent: HashMap<Client, Debts>,
    older: HashMap<Client, Debts>,
    /// The proxy's limit of concurrent requests bounds this map.
    open: HashMap<Client, u32>,
}

impl Counters {
    /// Counts a request, unless it is refused. `now` is a monotonic time.
    ///
    /// # Errors
    /// The client is beyond a limit.
    pub fn admit(
        &mut self,
        limits: &Limits,
        address: IpAddr,
        now: Duration,
    ) -> Result<Option<Slot>, Denial> {
        if contains(&limits.exempt, address) {
            return Ok(None);
        }
        let client = limits.client(address);
        let is_counted = limits.concurrent > 0;
        let is_busy = is_counted && self.open.get(&client) >= Some(&limits.concurrent);
        if is_busy || !self.take_token(limits, &client, now) {
            return Err(Denial::Limited(limits.status));
        }
        if !is_counted {
            return Ok(None);
        }
        *self.open.entry(client.clone()).or_default() += 1;
        Ok(Some(Slot(client)))
    }

    /// Tells a client of its bucket, if the limits ask for that: the size, the tokens left, and the seconds until the next request may come.
    pub fn describe(&self, limits: &Limits, address: IpAddr, now: Duration, into: &mut HeaderMap) {
        let Some(&(interval, ahead)) = limits.rates.first().filter(|_| limits.has_headers) else {
            return;
        };
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        let debts = self.recent.get(&limits.client(address));
        let (debt, interval) = (
            debts.map_or(0, |of| of[0].saturating_sub(now)),
            interval.max(1),
        );
        let size = (ahead / interval).saturating_add(1);
        let left = size.saturating_sub(debt.div_ceil(interval));
        let seconds = debt.saturating_sub(ahead).div_ceil(1_000_000_000);
        into.insert("x-ratelimit-limit", size.into());
        into.insert("x-ratelimit-remaining", left.into());
        into.insert("x-ratelimit-reset", seconds.into());
    }

    /// Ends a concurrent request.
    pub fn release(&mut self, Slot(client): Slot) {
        match self.open.get_mut(&client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.open.remove(&client)),
        }
    }

    fn take_token(&mut self, limits: &Limits, client: &Client, now: Duration) -> bool {
        if limits.rates.is_empty() {
            return true;
        }
        if self.recent.len() >= GENERATION_CLIENTS && !self.recent.contains_key(client) {
            std::mem::swap(&mut self.recent, &mut self.older);
            self.recent.clear();
        }
        let inherited = || self.older.remove(client).unwrap_or_default();
        let debts = self.recent.entry(client.clone()).or_insert_with(inherited);
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        let mut fits = true;
        for (debt, (interval, ahead)) in debts.iter_mut().zip(&limits.rates) {
            let latest = now.saturating_add(*ahead);
            // The upper bound forgives the debt from a limit that has since been raised.
            *debt = (*debt).clamp(now, latest.saturating_add(*interval));
            fits &= *debt <= latest;
        }
        if fits {
            for (debt, (interval, _)) in debts.iter_mut().zip(&limits.rates) {
                *debt = debt.saturating_add(*interval);
            }
        }
        fits
    }

    #[cfg(test)]
    pub(super) fn entries(&self) -> usize {
        self.recent.len() + self.older.len() + self.open.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_share_a_bucket_and_learn_what_is_left() {
        let spec = ClientLimits {
            rates: vec![RateLimit {
                requests: 2,
                seconds: 60,
                burst: 1,
            }],
            shared: true,
            headers: true,
            ..ClientLimits::default()
        };
        let (limits, mut counters) = (Limits::new(&spec, "shop"), Counters::default());
        for (second, is_admitted, expected) in [
            (0_u8, true, "2 1 0"),
            (1, true, "2 0 29"),
            (2, false, "2 0 28"),
            (90, true, "2 1 0"),
        ] {
            let (client, now) = (
                IpAddr::from([192, 0, 2, second]),
                Duration::from_secs(second.into()),
            );
            assert_eq!(counters.admit(&limits, client, now).is_ok(), is_admitted);
            let mut headers = HeaderMap::new();
            counters.describe(&limits, client, now, &mut headers);
            let values = ["limit", "remaining", "reset"]
                .map(|name| headers[format!("x-ratelimit-{name}")].to_str().unwrap());
            assert_eq!(values.join(" "), expected);
        }
    }
}

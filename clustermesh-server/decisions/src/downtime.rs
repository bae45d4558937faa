//! The times in which the servers were down or had no quorum. They do not count against a machine, which could not report then.
//!
//! The leader writes a heartbeat every minute, so an outage is a gap between two heartbeats. A clock that jumps ahead leaves a
//! gap too, and therefore ends no machine.

use bytes::Bytes;
use clustermesh_api::keys::HEARTBEAT_KEY;
use clustermesh_api::limits::HEARTBEAT_INTERVAL_SECONDS;
use clustermesh_api::records::Timestamp;

use crate::draft::Draft;
use crate::reader::Reader;

const KEY: &str = "clustermesh.io/alloc/downtime";
/// A change of the leader can skip one heartbeat.
const GAP_MS_MIN: i64 = 2_500 * HEARTBEAT_INTERVAL_SECONDS.cast_signed();
/// Past this number, the two closest outages become one.
const OUTAGES_MAX: usize = 256;

/// The outages up to some moment.
pub(crate) struct Downtime {
    /// Start and end of each, ms since 1970, in order.
    outages: Vec<(i64, i64)>,
    now_unix_ms: i64,
}

impl Downtime {
    /// Includes an outage that no heartbeat has ended yet.
    pub(crate) fn read(reader: &dyn Reader, now_unix_ms: i64) -> Self {
        let stored = reader
            .get(KEY.as_bytes())
            .and_then(|kv| serde_json::from_slice(&kv.value).ok());
        let mut outages: Vec<(i64, i64)> = stored.unwrap_or_default();
        let last_unix_ms = last_heartbeat(reader).unwrap_or(now_unix_ms);
        // After a clock was set back, an outage in the future would stop the time for all machines.
        outages.retain_mut(|(start, end)| {
            *end = now_unix_ms.min(last_unix_ms).min(*end);
            *start < *end
        });
        if now_unix_ms.saturating_sub(last_unix_ms) >= GAP_MS_MIN {
            outages.push((last_unix_ms, now_unix_ms));
        }
        Self {
            outages,
            now_unix_ms,
        }
    }

    /// Returns for how long the servers have been up since a time. That is negative for a time in the future.
    pub(crate) fn uptime_ms_since(&self, unix_ms: i64) -> i64 {
        let lengths = self
            .outages
            .iter()
            .map(|(start, end)| end.saturating_sub(unix_ms.max(*start)).max(0));
        lengths.fold(
            self.now_unix_ms.saturating_sub(unix_ms),
            i64::saturating_sub,
        )
    }
}

/// The value of the heartbeat. Readers tell histories apart by it, so it has milliseconds.
#[must_use]
pub fn heartbeat_at(now_unix_ms: i64) -> Bytes {
    let Timestamp(text) = Timestamp::from_unix_ms(now_unix_ms);
    let (seconds, ms) = (text.trim_end_matches('Z'), now_unix_ms.rem_euclid(1000));
    format!("{seconds}.{ms:03}Z").into()
}

fn last_heartbeat(reader: &dyn Reader) -> Option<i64> {
    let value = reader.get(HEARTBEAT_KEY.as_bytes())?.value;
    let time: jiff::Timestamp = str::from_utf8(&value).ok()?.parse().ok()?;
    Some(time.as_millisecond())
}

/// Writes a heartbeat, and records the outage that it ends.
pub fn beat(draft: &mut Draft<'_>, now_unix_ms: i64) {
    let mut outages = Downtime::read(&*draft, now_unix_ms).outages;
    let distance = |later: &usize| outages[*later].0.saturating_sub(outages[*later - 1].1);
    if outages.len() > OUTAGES_MAX
        && let Some(later) = (1..outages.len()).min_by_key(distance)
    {
        outages[later - 1].1 = outages.remove(later).1;
    }
    if outages.is_empty() {
        draft.delete(KEY);
    } else {
        draft.put(KEY, serde_json::json!(outages).to_string());
    }
    draft.put(HEARTBEAT_KEY, heartbeat_at(now_unix_ms));
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::MapReader;
    use crate::allocate::Plan;
    use crate::test_support::commit;

    const DAY_MS: i64 = 86_400_000;

    pub(crate) fn beat_at(reader: &mut MapReader, times: impl IntoIterator<Item = i64>) {
        for now_unix_ms in times {
            let mut draft = Draft::new(&*reader);
            beat(&mut draft, now_unix_ms);
            let txn = draft.into_txn();
            commit(reader, Plan { txn, result: () });
        }
    }

    proptest! {
        #[test]
        fn only_the_time_between_regular_heartbeats_counts(
            pauses in prop::collection::vec(prop_oneof![0..GAP_MS_MIN, GAP_MS_MIN..400 * DAY_MS], 1..20),
        ) {
            let (mut reader, mut now, mut uptime) = (MapReader::default(), DAY_MS, 0);
            for pause in pauses {
                beat_at(&mut reader, [now]);
                now += pause;
                uptime += if pause < GAP_MS_MIN { pause } else { 0 };
                prop_assert_eq!(Downtime::read(&reader, now).uptime_ms_since(DAY_MS), uptime);
            }
        }
    }

    #[test]
    fn a_crash_loop_leaves_a_bounded_record() {
        let mut reader = MapReader::default();
        beat_at(&mut reader, (0..=300).map(|day| day * DAY_MS));
        let downtime = Downtime::read(&reader, 300 * DAY_MS);
        assert_eq!(
            (downtime.outages.len(), downtime.uptime_ms_since(0)),
            (OUTAGES_MAX, 0)
        );
    }

    #[test]
    fn time_counts_again_after_a_wrong_clock_was_set_back() {
        let mut reader = MapReader::default();
        beat_at(&mut reader, [0, 400 * DAY_MS, 60_000, 120_000]);
        assert_eq!(
            Downtime::read(&reader, 180_000).uptime_ms_since(60_000),
            120_000
        );
    }
}

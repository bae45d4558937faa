//! Paces an agent's reports. In a large mesh some revision changes all the time, and every node would report that.

use std::time::Duration;

use clustermesh_rpc::v1::ReportApplied;
use tokio::time::Instant;

const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A report names all clusters.
const PAUSE_PER_CLUSTER: Duration = Duration::from_millis(2);
const PAUSE_PER_NODE: Duration = Duration::from_micros(500);
/// Limit of the nodes' part before a report with news, such as a dead node or a problem.
const NEWS_PAUSE_MAX: Duration = Duration::from_millis(250);
/// The same before one that only has other revisions.
const REVISIONS_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The reports of one session.
#[derive(Debug, Default)]
pub struct ReportPacer {
    /// The last one that was sent, without the fields that change all the time.
    sent: Option<(Instant, ReportApplied)>,
}

impl ReportPacer {
    /// Returns whether to send this report, and the earliest time for the next offer. `nodes` is the size of the mesh.
    pub fn offer(&mut self, report: &ReportApplied, nodes: usize, now: Instant) -> (bool, Instant) {
        let times =
            |pause: Duration, count: usize| pause * u32::try_from(count).unwrap_or(u32::MAX);
        let least = PAUSE_MIN.max(times(PAUSE_PER_CLUSTER, report.sources.len()));
        let pause = |most: Duration| least.max(times(PAUSE_PER_NODE, nodes).min(most));
        let mut news = report.clone();
        news.lagging_features.clear();
        for source in &mut news.sources {
            source.revision = 0;
        }
        for path in news.encryption.iter_mut().flat_map(|of| &mut of.paths) {
            // A large mesh counts only the nodes with traffic.
            (path.nodes, path.round_trip_micros) = (0, 0);
        }
        let is_due = self
            .sent
            .as_ref()
            .is_none_or(|(at, sent)| now >= *at + pause(REVISIONS_PAUSE_MAX) || *sent != news);
        if is_due {
            self.sent = Some((now, news));
        }
        (is_due, now + pause(NEWS_PAUSE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::SourceRevision;

    use super::*;

    /// Reports in ten seconds of steady changes.
    fn sent(clusters: usize, nodes: usize, has_news: bool) -> usize {
        let (mut pacer, begun, mut count) = (ReportPacer::default(), Instant::now(), 0);
        let mut report = ReportApplied {
            sources: vec![SourceRevision::default(); clusters],
            ..ReportApplied::default()
        };
        let mut now = begun;
        while now < begun + Duration::from_secs(10) {
            report.sources[0].revision += 1;
            report.conditions.get_or_insert_default().omitted += u64::from(has_news);
            let (is_due, next) = pacer.offer(&report, nodes, now);
            count += usize::from(is_due);
            now = next;
        }
        count
    }

    #[test]
    fn only_the_revisions_of_a_large_mesh_wait_long() {
        assert_eq!(sent(2, 100, false), 200);
        assert_eq!(sent(30, 33_000, false), 5);
        assert_eq!(sent(30, 33_000, true), 40);
        assert_eq!(sent(250, 33_000, true), 20);
    }
}

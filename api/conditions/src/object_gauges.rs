//! The series by which an alert names its object.

use std::collections::BTreeSet;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::Condition;
use crate::catalogue::kind_of;
use crate::list::turns;

/// Series of one code. Further objects share one more.
const SERIES_MAX: usize = 32;
const OBJECT_CHARACTERS_MAX: usize = 200;

type Labels = [(&'static str, String); 4];

/// 1 for each raised condition, by `code`, `object`, `nodes` and `remedy`.
pub type ObjectGauges = Family<Labels, Gauge>;

/// Keeps the series equal to a list of conditions.
#[derive(Debug)]
pub struct ObjectSeries {
    gauges: ObjectGauges,
    shown: BTreeSet<Labels>,
}

impl ObjectSeries {
    /// Starts without series.
    #[must_use]
    pub fn new(gauges: ObjectGauges) -> Self {
        Self {
            gauges,
            shown: BTreeSet::new(),
        }
    }

    /// A lasting series is never absent in between, because that would restart its alert's timer.
    pub fn update(&mut self, entries: &[Condition]) {
        let mut wanted = BTreeSet::new();
        let ranked = entries.iter().zip(turns(entries));
        for (entry, turn) in ranked.filter(|(entry, _)| !entry.pending) {
            let (object, nodes) = match turn <= SERIES_MAX {
                true => (
                    format!("{:.OBJECT_CHARACTERS_MAX$}", entry.object),
                    entry.nodes.join(", "),
                ),
                false => ("further objects".to_owned(), String::new()),
            };
            let labels = [
                ("code", entry.code.clone()),
                ("object", object),
                ("nodes", nodes),
                ("remedy", kind_of(entry).remedy.to_owned()),
            ];
            self.gauges.get_or_create(&labels).set(1);
            wanted.insert(labels);
        }
        for ended in self.shown.difference(&wanted) {
            self.gauges.remove(ended);
        }
        self.shown = wanted;
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::catalogue::agent::OTHER;

    #[test]
    fn the_series_are_limited_escaped_and_removed() {
        let (gauges, mut registry) = (ObjectGauges::default(), Registry::default());
        registry.register("objects", "", gauges.clone());
        let mut series = ObjectSeries::new(gauges);
        let mut page = |entries: &[Condition]| {
            series.update(entries);
            let mut text = String::new();
            encode(&mut text, &registry).unwrap();
            text
        };
        let many = Vec::from_iter((0..500).map(|number| OTHER.raise(format!("pod {number}"), "")));
        assert_eq!(page(&many).matches("code=").count(), SERIES_MAX + 1);
        let one = page(&[OTHER.raise("a\"b", "")]);
        assert_eq!(one.matches("code=").count(), 1);
        assert!(one.contains(r#"object="a\"b""#), "{one}");
    }
}

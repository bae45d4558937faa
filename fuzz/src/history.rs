//! A record's key and two of its values, as the change history reads them.

use clustermesh_rpc::v1::HistoryEntry;

/// The input has a line for each.
pub(crate) fn describe(input: &[u8]) -> bool {
    let mut lines = input.splitn(3, |byte| *byte == b'\n');
    let key = lines.next().unwrap_or_default();
    let values = [(); 2].map(|()| lines.next().filter(|line| !line.is_empty()));
    let entry = clustermesh_history::of_key(HistoryEntry::default(), key, values);
    let fields = entry.iter().flat_map(|of| &of.diff);
    assert!(
        fields
            .map(|of| of.path.len() + of.before.len() + of.after.len())
            .sum::<usize>()
            < 32 << 10
    );
    entry.is_some()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let old = r#"{"action":"lost","spec":{"headers":["a: b"],"url":"https://u:p@h/?token=t"}}"#;
    let new = r#"{"state":"connected","spec":{"note":"-----BEGIN PRIVATE KEY-----é"}}"#;
    let keys = [
        "services/v1/a/b",
        "sessions/v1/n",
        "alloc/history/Peer/b",
        "alloc/enrolment/machines/m",
    ];
    keys.map(|key| format!("clustermesh.io/{key}\n{old}\n{new}").into_bytes())
        .into()
}

//! The copy's Secrets, which the server writes and the chart's set-up reads.
//!
//! A large copy has a base, in parts, which is written seldom. The head has the changes since, or all records if there is no base.
//! Both are gzipped JSON, and the parts followed by the head are one gzip stream for [`merge`](super::merge).

/// The Secret with the header and the changes.
pub const HEAD: &str = "clustermesh-store";
/// Its annotation with the header.
pub const HEADER: &str = "clustermesh.io/copy";
/// This annotation holds a restored cluster back until an operator removes it. Otherwise it would take over at its original's next restart.
pub const ORIGINAL_SEEN: &str = "clustermesh.io/original-seen";
/// With this annotation, an operator vouches that the original of a restored cluster is gone.
pub const ORIGINAL_GONE: &str = "clustermesh.io/original-gone";
/// The Secret with the newest part of the change history.
pub const HISTORY: &str = "clustermesh-store-history";
/// The key of a part in its Secret.
pub const DATA_KEY: &str = "records.json.gz";
/// The chart's Role names the Secrets of so many parts.
pub const PARTS_MAX: usize = 7;
/// Even in base64, a part stays below Kubernetes' limit of 1 MiB.
pub const PART_BYTES: usize = 750_000;
/// Limit of the records before compression. Base and changes may each have half of it.
pub const PLAIN_BYTES_MAX: u64 = 256 << 20;

/// The Secrets of a base of so many bytes. A new base goes into the other `slot`, so the copy stays whole meanwhile.
pub fn part_names(slot: char, base_bytes: usize) -> impl Iterator<Item = String> {
    (1..=base_bytes.div_ceil(PART_BYTES).min(PARTS_MAX))
        .map(move |number| format!("{HEAD}-{slot}{number}"))
}

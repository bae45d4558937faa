//! The copy's Secrets, which the server writes and the chart's set-up reads.

/// The Secret with the header and the first part.
pub const HEAD: &str = "clustermesh-store";
/// Its annotation with the header.
pub const HEADER: &str = "clustermesh.io/copy";
/// This annotation holds a restored cluster back until an operator removes it. Otherwise it would take over at its original's next restart.
pub const ORIGINAL_SEEN: &str = "clustermesh.io/original-seen";
/// With this annotation, an operator vouches that the original of a restored cluster is gone.
pub const ORIGINAL_GONE: &str = "clustermesh.io/original-gone";
/// The key of a part in its Secret.
pub const DATA_KEY: &str = "records.json.gz";
/// The chart's Role names the Secrets of so many parts.
pub const PARTS_MAX: usize = 8;
/// Limit of the records before compression.
pub const PLAIN_BYTES_MAX: u64 = 128 << 20;

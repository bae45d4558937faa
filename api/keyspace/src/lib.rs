//! How pure planners read one revision of the store, and draft the transaction that changes it.

pub mod address;
pub mod block_index;
pub mod draft;
pub mod identity_usage;
pub mod keys;
pub mod reader;
pub mod step;
pub mod txn;

pub use draft::Draft;
pub use reader::{Kv, MapReader, Reader};

//! The input of all translations: the results of a watch.

use std::fmt::Debug;

use kube_core::Resource;
use serde::de::DeserializeOwned;

/// Objects of one kind that a watch has seen.
#[derive(Clone, Debug)]
pub enum Seen<K> {
    /// All that exist. Known objects that are missing here are gone.
    All(Vec<K>),
    /// One that is new or has changed.
    Changed(K),
    /// One that was deleted.
    Gone(K),
    /// The API server has no such kind, or does not let it be read. Objects that are already known stay.
    Hidden,
}

/// Objects that can be watched.
pub trait Object: Resource + Clone + DeserializeOwned + Debug + Send + 'static {}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + 'static> Object for K {}

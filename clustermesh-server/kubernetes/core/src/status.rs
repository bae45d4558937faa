//! The statuses of objects that others own.

use kube_core::ApiResource;
use serde_json::Value;

/// The status that one version of an object must get.
pub trait Written: Clone + Ord {
    /// The object's kind, namespace and name.
    fn object(&self) -> (ApiResource, &str, &str);
    /// Its `resourceVersion`. An object that has changed since then is decided anew.
    fn version(&self) -> Option<&str>;
    /// A merge patch of its status.
    fn status(&self) -> Value;
}

//! The content of a Kubernetes event.

/// Something that the operator should read beside an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    /// `apiVersion` of the object.
    pub api_version: &'static str,
    /// Its kind.
    pub kind: &'static str,
    /// Its namespace, if it has one.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its uid, without which `kubectl describe` does not find the event.
    pub uid: Option<String>,
    /// One word.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

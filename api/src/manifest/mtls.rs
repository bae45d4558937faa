//! The label that turns transparent mTLS on.

use std::collections::BTreeMap;

use crate::records::NAMESPACE_LABELS_PREFIX;

/// Label of a Namespace, a Pod or a Workload.
pub const MTLS_LABEL: &str = "clustermesh.io/mtls";

/// How a workload with [`MTLS_LABEL`] treats clear text. In both modes it uses mTLS with all others that have the label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MtlsMode {
    /// It accepts clear text, and flows report that.
    Permissive,
    /// It refuses clear text.
    Strict,
}

impl MtlsMode {
    /// The mode by the values of a workload's own label and of its namespace's. The first overrides the second.
    ///
    /// An unknown value is strict, so that a typing error lets no clear text pass.
    #[must_use]
    pub fn new(own: Option<&str>, of_namespace: Option<&str>) -> Option<Self> {
        match own.or(of_namespace)? {
            "disabled" => None,
            "permissive" => Some(Self::Permissive),
            _ => Some(Self::Strict),
        }
    }

    /// The mode by the labels of a Workload, which include those of its namespace.
    #[must_use]
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        let value = |key: &str| labels.get(key).map(String::as_str);
        let of_namespace = format!("{NAMESPACE_LABELS_PREFIX}{MTLS_LABEL}");
        Self::new(value(MTLS_LABEL), value(&of_namespace))
    }
}

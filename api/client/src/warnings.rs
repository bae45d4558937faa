//! Warnings that come with a successful answer, as with Kubernetes' `Warning` header.

use std::sync::OnceLock;

use tonic::Response;

/// The metadata of an answer that holds a warning.
pub const WARNING_METADATA: &str = "clustermesh-warning";

static HANDLER: OnceLock<fn(&str)> = OnceLock::new();

/// Sets the function that gets the warnings of all clients of this process. The first one stays.
pub fn on_warning(handler: fn(&str)) {
    HANDLER.get_or_init(|| handler);
}

/// Reports the answer's warning, and returns its message.
pub(crate) fn report<T>(response: Response<T>) -> T {
    if let (Some(handler), Some(warning)) =
        (HANDLER.get(), response.metadata().get(WARNING_METADATA))
    {
        handler(warning.to_str().unwrap_or_default());
    }
    response.into_inner()
}

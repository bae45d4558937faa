//! Conditions that an agent finds on its own node or VM.

kinds! {
    /// An agent of another release reports a condition that this release does not know.
    OTHER = "other", Warning, check "warning",
    remedy "read the agent's log on that node";
}

//! Steps of plans that are too large for one transaction. Each step has a bounded size and leaves a consistent
//! state.

/// A step plans no further writes once it has this many. With their guards they stay far below the largest log
/// entry.
pub const MAX_STEP_WRITES: usize = 1_024;
/// A step also ends once it has this many guards, because it may check many records and change few.
pub const MAX_STEP_GUARDS: usize = 4 * MAX_STEP_WRITES;

/// State of the plan once a step is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<T, P> {
    /// Everything is done.
    Done(T),
    /// The plan continues from here, on the state that this step leaves.
    More(P),
}

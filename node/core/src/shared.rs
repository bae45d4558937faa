//! Copy-on-write containers. A clone costs one reference count, so the model can publish a snapshot after each round.

mod map;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

pub use map::{Iter, Projected, SharedMap};

/// A value that clones share. Any mutable access copies it whole, unless it has only one owner.
#[derive(Clone, Debug, Default, PartialOrd, Ord)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || *self.0 == *other.0
    }
}

impl<T: Eq> Eq for Shared<T> {}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<I, T: FromIterator<I>> FromIterator<I> for Shared<T> {
    fn from_iter<A: IntoIterator<Item = I>>(items: A) -> Self {
        Self::new(T::from_iter(items))
    }
}

impl<I, T: FromIterator<I>, const N: usize> From<[I; N]> for Shared<T> {
    fn from(items: [I; N]) -> Self {
        Self::from_iter(items)
    }
}

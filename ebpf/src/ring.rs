//! Readers of the rings into which the programs write: flow records, and notices of an egress gateway.

use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

use aya::maps::{Map, MapData, RingBuf};
use clustermesh_ebpf_abi::FlowRecord;

use crate::Error;
use crate::sys::plain::{self, Plain};

/// Takes flow records out of their ring. Its descriptor becomes readable when records arrive (epoll; tokio's `AsyncFd`). Programs
/// write while [`CONFIG_FLOWS`](clustermesh_ebpf_abi::CONFIG_FLOWS) is set.
pub type FlowReader = RingReader<FlowRecord>;

/// Takes records out of a ring. There is one of each kind for the node: two readers at once would share its records between them.
pub struct RingReader<T>(RingBuf<MapData>, PhantomData<T>);

impl<T> std::fmt::Debug for RingReader<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RingReader")
            .field(&self.as_raw_fd())
            .finish()
    }
}

impl<T: Plain> RingReader<T> {
    pub(crate) fn new(map: MapData) -> Result<Self, Error> {
        let ring = Map::from_map_data(map).and_then(RingBuf::try_from);
        ring.map(|ring| Self(ring, PhantomData))
            .map_err(|error| Error::Ring(Box::new(error)))
    }

    /// The oldest record that is waiting; `None` when there is none.
    pub fn next_record(&mut self) -> Option<T> {
        while let Some(item) = self.0.next() {
            if let Some(record) = plain::from_bytes(&item) {
                return Some(record);
            }
        }
        None
    }
}

impl<T> AsFd for RingReader<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl<T> AsRawFd for RingReader<T> {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

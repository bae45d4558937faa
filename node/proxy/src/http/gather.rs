//! Writes several slices to a socket. `send` costs less than `writev`, which passes through the kernel's file layer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

/// Up to this length, copying the slices together costs less than `writev`.
const JOINED_BYTES_MAX: usize = 1 << 10;

pub(super) fn poll_write(
    socket: &mut (impl AsyncWrite + Unpin),
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let socket = Pin::new(socket);
    if let [only] = slices {
        return socket.poll_write(context, only);
    }
    if slices.iter().map(|slice| slice.len()).sum::<usize>() > JOINED_BYTES_MAX {
        return socket.poll_write_vectored(context, slices);
    }
    let (mut joined, mut length) = ([0; JOINED_BYTES_MAX], 0);
    for slice in slices {
        joined[length..][..slice.len()].copy_from_slice(slice);
        length += slice.len();
    }
    socket.poll_write(context, &joined[..length])
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn all_slices_leave_in_one_write_on_both_sides_of_the_limit() {
        for length in [0, JOINED_BYTES_MAX - 4, JOINED_BYTES_MAX - 3] {
            let (body, mut socket) = (vec![7; length], Vec::<u8>::new());
            let slices = [IoSlice::new(b"head"), IoSlice::new(&body)];
            let context = &mut Context::from_waker(Waker::noop());
            let written = poll_write(&mut socket, context, &slices);
            assert!(matches!(written, Poll::Ready(Ok(count)) if count == 4 + length));
            assert_eq!(socket, [&b"head"[..], &body[..]].concat());
        }
    }
}

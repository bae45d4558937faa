//! Lines of JSON on a Unix socket, with file descriptors beside them.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use bytes::BytesMut;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

const LINE_BYTES_MAX: usize = 64 << 20;
const READ_BYTES: usize = 16 << 10;
const DESCRIPTORS_MAX: usize = 16;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX));

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

pub(super) struct Writer<'a> {
    stream: &'a UnixStream,
    buffer: Vec<u8>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(stream: &'a UnixStream) -> Self {
        let buffer = Vec::new();
        Self { stream, buffer }
    }

    pub(super) fn push(&mut self, message: &impl Serialize) -> io::Result<()> {
        let start = self.buffer.len();
        let written = serde_json::to_writer(&mut self.buffer, message);
        match written {
            Ok(()) => self.buffer.push(b'\n'),
            Err(_) => self.buffer.truncate(start),
        }
        Ok(written?)
    }

    /// The descriptors travel with the first byte, so they arrive before the line that counts them.
    pub(super) async fn flush(&mut self, mut descriptors: &[Arc<OwnedFd>]) -> io::Result<()> {
        let mut rest = &self.buffer[..];
        while !rest.is_empty() {
            let send = || {
                let borrowed: Vec<_> = descriptors.iter().map(|fd| fd.as_fd()).collect();
                let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
                let mut control = SendAncillaryBuffer::new(&mut space);
                if !borrowed.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&borrowed))
                {
                    let text = format!("an entry has more than {DESCRIPTORS_MAX} file descriptors");
                    return Err(invalid(text));
                }
                let data = [IoSlice::new(rest)];
                Ok(sendmsg(
                    self.stream,
                    &data,
                    &mut control,
                    SendFlags::NOSIGNAL,
                )?)
            };
            let sent = self.stream.async_io(Interest::WRITABLE, send).await?;
            (rest, descriptors) = (&rest[sent..], &[]);
        }
        self.buffer.clear();
        Ok(())
    }
}

pub(super) struct Reader<'a> {
    stream: &'a UnixStream,
    buffer: BytesMut,
    descriptors: VecDeque<OwnedFd>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(stream: &'a UnixStream) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            descriptors: VecDeque::new(),
        }
    }

    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..].iter().position(|b| *b == b'\n') {
                let line = self.buffer.split_to(searched + end + 1);
                return serde_json::from_slice(&line).map_err(|error| {
                    invalid(format!(
                        "{error}; run the same version in all of the node's processes"
                    ))
                });
            }
            searched = self.buffer.len();
            if searched > LINE_BYTES_MAX {
                return Err(invalid(format!("a message exceeds {LINE_BYTES_MAX} bytes")));
            }
            let stream = self.stream;
            if stream
                .async_io(Interest::READABLE, || self.receive())
                .await?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Takes the descriptors of the line that was read last.
    pub(super) fn descriptors(&mut self, count: usize) -> io::Result<Vec<Arc<OwnedFd>>> {
        if count > self.descriptors.len() {
            let text = "file descriptors were lost; raise the limit of open files";
            return Err(invalid(text.to_owned()));
        }
        Ok(self.descriptors.drain(..count).map(Arc::new).collect())
    }

    fn receive(&mut self) -> io::Result<usize> {
        let mut bytes = [0; READ_BYTES];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let data = &mut [IoSliceMut::new(&mut bytes)];
        let read = recvmsg(self.stream, data, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
        self.buffer.extend_from_slice(&bytes[..read]);
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors);
            }
        }
        Ok(read)
    }
}

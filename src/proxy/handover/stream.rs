//! The frames on the blocking Unix stream that carries the batches.
//!
//! A frame has three little-endian 32-bit numbers: of sockets, of bytes of JSON, and of unsent bytes.
//! Then follow one byte for each group of attached sockets, the JSON, and the unsent bytes. The
//! receiver confirms each frame with one byte.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use crate::socket::attachments::{Incoming, Outgoing};

/// The most sockets in one message: `SCM_MAX_FD` in Linux.
const GROUP: usize = 253;

/// The time between two attempts while descriptors or memory are exhausted.
pub(crate) const SHORTAGE_PAUSE: Duration = Duration::from_millis(10);

pub(crate) fn write(mut stream: &UnixStream, text: &[u8], attachments: Outgoing) -> io::Result<()> {
    let Outgoing { sockets, bytes } = attachments;
    let lengths = [sockets.len(), text.len(), bytes.len()];
    stream.write_all(
        lengths
            .map(|length| (length as u32).to_le_bytes())
            .as_flattened(),
    )?;
    for group in sockets.chunks(GROUP) {
        write_sockets(stream, group)?;
    }
    // A connection that the new daemon closes would stay open as long as these copies.
    drop(sockets);
    stream.write_all(text)?;
    stream.write_all(&bytes)
}

fn write_sockets(stream: &UnixStream, sockets: &[OwnedFd]) -> io::Result<()> {
    let sockets: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(GROUP))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&sockets));
    loop {
        let byte = [IoSlice::new(&[0])];
        match sendmsg(stream, &byte, &mut ancillary, SendFlags::NOSIGNAL) {
            Ok(_) => return Ok(()),
            Err(Errno::INTR | Errno::TOOMANYREFS | Errno::NOMEM | Errno::NOBUFS) => {
                std::thread::park_timeout(SHORTAGE_PAUSE);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The JSON and the attachments of the next frame. `None` at the end of the stream.
pub(crate) fn read(mut stream: &UnixStream) -> io::Result<Option<(Vec<u8>, Incoming)>> {
    let mut lengths = [[0; 4]; 3];
    match stream.read_exact(lengths.as_flattened_mut()) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    let [sockets, text, bytes] = lengths.map(|length| u32::from_le_bytes(length) as usize);
    let mut attachments = Incoming::default();
    for _ in 0..sockets.div_ceil(GROUP) {
        attachments.add_sockets(read_sockets(stream)?);
    }
    let text = read_bytes(stream, text)?;
    attachments.bytes = read_bytes(stream, bytes)?;
    Ok(Some((text, attachments)))
}

fn read_bytes(stream: &UnixStream, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if stream.take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// A plain read would close the sockets for which this process has no free descriptor. A peek leaves
/// them in the stream for the next attempt.
fn read_sockets(mut stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(GROUP))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
        let peeked = retry_on_intr(|| {
            recvmsg(
                stream,
                &mut [IoSliceMut::new(&mut [0])],
                &mut ancillary,
                flags,
            )
        })?;
        let mut sockets = Vec::new();
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                sockets.extend(received);
            }
        }
        if !peeked.flags.contains(ReturnFlags::CTRUNC) {
            stream.read_exact(&mut [0])?;
            return Ok(sockets);
        }
        drop(sockets);
        std::thread::park_timeout(SHORTAGE_PAUSE);
    }
}

pub(super) fn confirm(mut stream: &UnixStream) -> io::Result<()> {
    stream.write_all(&[0])
}

pub(super) fn await_confirmation(mut stream: &UnixStream) -> io::Result<()> {
    stream.read_exact(&mut [0])
}

//! Encodes and decodes chitchat's messages.
//!
//! chitchat 0.13 does not export its encoding: only its own UDP socket can use it. So a thread has such a socket on the
//! loopback interface, connected to a plain one, and passes each message from one socket to the other:
//!
//! ```text
//!   encode:  message ──> chitchat's socket ── lo ──> plain socket ──> bytes
//!   decode:  bytes ──> plain socket ── lo ──> chitchat's socket ──> message
//! ```
//!
//! A call takes about 0.1 ms and blocks the calling thread. A received message is first checked for its size in memory.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use chitchat::transport::{RecvOutcome, Socket, UdpSocket as ChitchatSocket};
use chitchat::{ChitchatEnvelope, ChitchatMessage, ProtocolVersion};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use chinthe_wire::seal::MAX_DATAGRAM;

/// The longest wait for a message on the loopback interface.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The magic number and the protocol version that a message starts with.
const HEADER: [u8; 3] = [0x53, 0xb0, 1];
/// How many compressed blocks a message can have. chitchat starts a new block after 16 KiB, so a full datagram has a few
/// dozen.
const MAX_BLOCKS: usize = 64;

/// Starts a new thread after an error.
pub(super) struct Codec {
    jobs: Option<Sender<Job>>,
}

/// Work for the codec's thread. An error means that the sockets do not work any more.
type Job = Box<dyn FnOnce(&mut Sockets) -> io::Result<()> + Send>;

impl Codec {
    pub(super) fn start() -> io::Result<Self> {
        Ok(Self { jobs: Some(start_thread()?) })
    }

    /// `None` if the message is too large for a datagram.
    pub(super) fn encode(&mut self, message: ChitchatEnvelope) -> io::Result<Option<Vec<u8>>> {
        self.run(|sockets| sockets.encode(message))
    }

    /// `None` if the bytes are not a message.
    pub(super) fn decode(&mut self, bytes: Vec<u8>) -> io::Result<Option<ChitchatEnvelope>> {
        if !is_plausible(&bytes) {
            return Ok(None);
        }
        self.run(move |sockets| sockets.decode(&bytes))
    }

    fn run<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Sockets) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let jobs = self.jobs.take().map_or_else(start_thread, Ok)?;
        let (sender, result) = mpsc::channel();
        let job = move |sockets: &mut Sockets| {
            let _ = sender.send(work(sockets)?);
            Ok(())
        };
        let has_ended = || io::Error::from(io::ErrorKind::BrokenPipe);
        jobs.send(Box::new(job)).map_err(|_| has_ended())?;
        let result = result.recv().map_err(|_| has_ended())?;
        self.jobs = Some(jobs);
        Ok(result)
    }
}

/// The fuzzing target: decodes a message. A panic of chitchat's decoder would only end the codec's thread.
pub fn fuzz(bytes: &[u8]) {
    let _ = Codec { jobs: None }.decode(bytes.to_vec());
}

/// The thread ends with the sender, or after an error.
fn start_thread() -> io::Result<Sender<Job>> {
    let (jobs, received) = mpsc::channel::<Job>();
    let (opened, is_open) = mpsc::channel();
    thread::Builder::new().name("gossip-codec".into()).spawn(move || {
        let mut sockets = match Sockets::open() {
            Ok(sockets) => sockets,
            Err(error) => return drop(opened.send(Err(error))),
        };
        let _ = opened.send(Ok(()));
        while let Ok(job) = received.recv()
            && job(&mut sockets).is_ok()
        {}
    })?;
    is_open.recv().map_err(io::Error::other)??;
    Ok(jobs)
}

struct Sockets {
    runtime: Runtime,
    chitchat: ChitchatSocket,
    plain: UdpSocket,
    plain_address: SocketAddr,
    /// [`end_marker`], encoded.
    end_marker: Vec<u8>,
    buffer: Box<[u8]>,
}

impl Sockets {
    fn open() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let chitchat = runtime.block_on(ChitchatSocket::open(any_port)).map_err(io::Error::other)?;
        let plain = UdpSocket::bind(any_port)?;
        // Other programs of this machine can't send to a connected socket.
        plain.connect(chitchat.local_addr().map_err(io::Error::other)?)?;
        plain.set_read_timeout(Some(TIMEOUT))?;
        let plain_address = plain.local_addr()?;
        let buffer = vec![0; MAX_DATAGRAM].into();
        let mut sockets = Self { runtime, chitchat, plain, plain_address, end_marker: Vec::new(), buffer };
        sockets.end_marker = sockets.encode(end_marker())?.unwrap_or_default();
        Ok(sockets)
    }

    fn encode(&mut self, message: ChitchatEnvelope) -> io::Result<Option<Vec<u8>>> {
        if self.runtime.block_on(self.chitchat.send(self.plain_address, message)).is_err() {
            return Ok(None);
        }
        let length = self.plain.recv(&mut self.buffer)?;
        Ok(Some(self.buffer[..length].to_vec()))
    }

    fn decode(&mut self, bytes: &[u8]) -> io::Result<Option<ChitchatEnvelope>> {
        self.plain.send(bytes)?;
        // chitchat's socket skips bytes that are not a message, so only a second message shows that there was none.
        self.plain.send(&self.end_marker)?;
        let mut decoded = None;
        loop {
            let RecvOutcome { from_addr, envelope, .. } = self
                .runtime
                .block_on(async { timeout(TIMEOUT, self.chitchat.recv()).await })?
                .map_err(io::Error::other)?;
            if from_addr != self.plain_address {
                continue;
            }
            if envelope == end_marker() {
                return Ok(decoded);
            }
            decoded = Some(envelope);
        }
    }
}

/// Never equal to a peer's message, whose protocol version is 1.
fn end_marker() -> ChitchatEnvelope {
    ChitchatEnvelope { version: ProtocolVersion::V0, message: ChitchatMessage::BadCluster }
}

/// Whether `message` has the outline of a chitchat message and does not need too much memory.
///
/// ```text
///   header 3 | type 1 |  syn: blocks, cluster   syn-ack: blocks, blocks   ack: blocks   bad cluster: -
///   blocks:  (kind 1 | length 2 | bytes)*  0
/// ```
///
/// A block decompresses to at most 64 KiB, but chitchat accepts any number of blocks: a datagram full of small ones
/// would take 100 MB.
fn is_plausible(message: &[u8]) -> bool {
    fn skip_outline(message: &[u8]) -> Option<&[u8]> {
        let (kind, rest) = message.strip_prefix(&HEADER)?.split_first()?;
        let mut blocks_left = MAX_BLOCKS;
        match kind {
            0 => skip_text(skip_blocks(rest, &mut blocks_left)?),
            1 => skip_blocks(skip_blocks(rest, &mut blocks_left)?, &mut blocks_left),
            2 => skip_blocks(rest, &mut blocks_left),
            3 => Some(rest),
            _unknown => None,
        }
    }
    skip_outline(message).is_some_and(<[u8]>::is_empty)
}

fn skip_blocks<'a>(mut rest: &'a [u8], blocks_left: &mut usize) -> Option<&'a [u8]> {
    loop {
        let (kind, after) = rest.split_first()?;
        match kind {
            0 => return Some(after),
            1 | 2 => {}
            _unknown => return None,
        }
        *blocks_left = blocks_left.checked_sub(1)?;
        rest = skip_text(after)?;
    }
}

/// Skips two bytes of length and that many bytes.
fn skip_text(rest: &[u8]) -> Option<&[u8]> {
    let (length, rest) = rest.split_first_chunk()?;
    rest.get(usize::from(u16::from_le_bytes(*length))..)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn envelope() -> ChitchatEnvelope {
        ChitchatEnvelope { version: ProtocolVersion::V1, message: ChitchatMessage::BadCluster }
    }

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        [&HEADER, &[kind][..], body].concat()
    }

    #[test]
    fn an_encoded_message_can_be_decoded() {
        let mut codec = Codec::start().unwrap();
        let bytes = codec.encode(envelope()).unwrap().unwrap();
        assert_eq!(codec.decode(bytes).unwrap(), Some(envelope()));
    }

    #[test]
    fn the_codec_works_again_after_an_error() {
        let mut codec = Codec::start().unwrap();
        let broken = codec.run(|_sockets| Err::<(), _>(io::ErrorKind::TimedOut.into()));
        assert!(broken.is_err());
        let bytes = codec.encode(envelope()).unwrap().unwrap();
        assert_eq!(codec.decode(bytes).unwrap(), Some(envelope()));
    }

    #[test]
    fn messages_with_a_correct_outline_are_plausible() {
        assert!(is_plausible(&message(0, &[2, 3, 0, 9, 9, 9, 0, 1, 0, b'c'])));
        assert!(is_plausible(&message(1, &[1, 1, 0, 9, 0, 0])));
        assert!(is_plausible(&message(2, &[0])));
        assert!(is_plausible(&message(3, &[])));
    }

    #[test]
    fn a_message_with_too_many_blocks_is_refused() {
        let with_blocks = |blocks| message(2, &[[1, 1, 0, 9].repeat(blocks), vec![0]].concat());
        assert!(is_plausible(&with_blocks(MAX_BLOCKS)));
        assert!(!is_plausible(&with_blocks(MAX_BLOCKS + 1)));
    }

    #[test]
    fn another_protocol_version_is_refused() {
        let mut old = message(3, &[]);
        old[2] = 0;
        assert!(!is_plausible(&old));
    }

    #[test]
    fn bytes_after_the_end_of_a_message_are_refused() {
        assert!(!is_plausible(&message(2, &[0, 0])));
        assert!(!is_plausible(&message(3, &[0])));
    }

    proptest! {
        #[test]
        fn checking_the_outline_never_panics(bytes: Vec<u8>, kind in 0_u8..5) {
            let _ = is_plausible(&bytes);
            let _ = is_plausible(&message(kind, &bytes));
        }

        #[test]
        fn invalid_content_in_a_correct_outline_does_no_harm(kind in 0_u8..4, bytes: Vec<u8>, text: [u8; 3]) {
            let length = u16::try_from(bytes.len()).unwrap().to_le_bytes();
            let block = [&[2][..], &length, &bytes, &[0]].concat();
            let body = match kind {
                0 => [&block, &[3, 0][..], &text].concat(),
                1 => [&block[..], &block].concat(),
                2 => block,
                _bad_cluster => Vec::new(),
            };
            let bytes = message(kind, &body);
            prop_assert!(is_plausible(&bytes));
            let mut codec = Codec::start().unwrap();
            prop_assert!(codec.decode(bytes).is_ok());
            let bytes = codec.encode(envelope()).unwrap().unwrap();
            prop_assert_eq!(codec.decode(bytes).unwrap(), Some(envelope()));
        }
    }
}

//! Encodes and decodes chitchat's messages.
//!
//! chitchat compresses only the values in a message. Its digest has about 50 bytes for each node,
//! and would need IP fragments from 28 nodes on. So the whole message is compressed here. A
//! received message is first checked for its size in memory.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::catch_unwind;
use std::time::Duration;

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use tokio::time::Instant;
use zstd::bulk::{Compressor, Decompressor};

use super::Urgency;

/// The magic number and the protocol version that a message starts with.
const HEADER: [u8; 3] = [0x53, 0xb0, 0];
/// In bytes, before the compression. chitchat limits a message to about the size of a datagram.
const MAX_MESSAGE: usize = 1 << 16;
/// How many compressed blocks a message can have. chitchat starts a new block after 16 KiB, so a
/// full datagram has a few dozen.
const MAX_BLOCKS: usize = 64;
/// The bytes of a node's heartbeat and of its two versions in a digest.
const NODE_VERSIONS: usize = 24;
/// An instance counts as silent if its heartbeat has not risen for this time.
const SILENCE: Duration = Duration::from_secs(2);
/// Messages are urgent for this long after a change, so that also a repeated exchange is.
const URGENT_TIME: Duration = Duration::from_secs(4);

thread_local! {
    // A new context asks the processor for its features. In a virtual machine that takes longer
    // than a whole exchange.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Encodes and decodes the messages of one instance, and keeps dead instances from spreading.
///
/// chitchat passes a dead instance on for 30 s, and each new daemon begins that time again. While
/// daemons start more often, the cluster would never forget one. So a sent digest names only instances
/// that were seen alive here.
///
/// In each exchange, chitchat sends all values of the instances that the peer's digest lacks. So a
/// received digest is completed with the silent instances, as if the peer had their values.
pub(super) struct Codec {
    own: ChitchatId,
    /// The instances of chitchat's last digest.
    known: HashMap<ChitchatId, KnownInstance>,
    /// The [hash](hash_of_versions) of the last digest that was sent or received, and since when all
    /// have had it.
    versions: (u64, Instant),
}

struct KnownInstance {
    /// The instance's bytes in the digest.
    entry: Vec<u8>,
    heartbeat: u64,
    /// When the heartbeat last rose.
    alive_at: Option<Instant>,
}

impl Codec {
    pub(super) fn new(own: ChitchatId) -> Self {
        Self {
            own,
            known: HashMap::new(),
            versions: (0, Instant::now()),
        }
    }

    /// `None` if there is no memory for the compression.
    pub(super) fn encode(&mut self, message: &ChitchatMessage) -> Option<Vec<u8>> {
        let bytes = message.serialize_to_vec();
        let bytes = self.filter_digest(&bytes).unwrap_or(bytes);
        self.record_versions(&bytes);
        compress(&bytes)
    }

    /// Of the message that was encoded last. A node that answers has no news itself, but sees in the
    /// other one's digest that it lacks some.
    pub(super) fn urgency(&self) -> Urgency {
        if self.versions.1.elapsed() < URGENT_TIME {
            Urgency::News
        } else {
            Urgency::Routine
        }
    }

    fn record_versions(&mut self, message: &[u8]) {
        if let Some(hash) = hash_of_versions(message).filter(|hash| *hash != self.versions.0) {
            self.versions = (hash, Instant::now());
        }
    }

    /// `None` if the bytes are not a message.
    pub(super) fn decode(&mut self, bytes: &[u8]) -> Option<ChitchatMessage> {
        let message = decompress(bytes)?;
        self.record_versions(&message);
        let message = self.complete_digest(&message).unwrap_or(message);
        // A panic of chitchat's decoder would restart gossip.
        catch_unwind(|| parse(&message)).ok()?
    }

    fn filter_digest(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let SplitMessage {
            header,
            count,
            mut rest,
        } = split_at_digest(message)?;
        let before = std::mem::take(&mut self.known);
        let mut kept = Vec::new();
        for _ in 0..count {
            let start = rest;
            let id = ChitchatId::deserialize(&mut rest).ok()?;
            let heartbeat = u64::from_le_bytes(*rest.first_chunk()?);
            rest = rest.get(NODE_VERSIONS..)?;
            let entry = &start[..start.len() - rest.len()];
            if id == self.own {
                kept.push(entry);
                continue;
            }
            let alive_at = match before.get(&id) {
                Some(known) if heartbeat > known.heartbeat => Some(Instant::now()),
                Some(known) => known.alive_at,
                None => None,
            };
            if alive_at.is_some() {
                kept.push(entry);
            }
            self.known.insert(
                id,
                KnownInstance {
                    entry: entry.into(),
                    heartbeat,
                    alive_at,
                },
            );
        }
        let count = (kept.len() as u16).to_le_bytes();
        Some([header, &count, &kept.concat(), rest].concat())
    }

    fn complete_digest(&self, message: &[u8]) -> Option<Vec<u8>> {
        let SplitMessage {
            header,
            count,
            rest,
        } = split_at_digest(message)?;
        let is_silent =
            |known: &&KnownInstance| known.alive_at.is_none_or(|at| at.elapsed() > SILENCE);
        let silent: Vec<_> = self
            .known
            .values()
            .filter(is_silent)
            .map(|known| &known.entry[..])
            .collect();
        let count = u16::try_from(usize::from(count) + silent.len()).ok()?;
        // The peer's entries come last, and so replace these.
        Some([header, &count.to_le_bytes(), &silent.concat(), rest].concat())
    }
}

/// A message that is split at its digest.
struct SplitMessage<'a> {
    /// The bytes before the digest.
    header: &'a [u8],
    /// The number of the digest's entries.
    count: u16,
    /// The bytes from the first entry on.
    rest: &'a [u8],
}

/// Returns `None` for a message without a digest. chitchat doesn't export that type.
fn split_at_digest(message: &[u8]) -> Option<SplitMessage<'_>> {
    let (header, mut rest) = message.split_at_checked(HEADER.len() + 1)?;
    let count = u16::deserialize(&mut rest).ok()?;
    matches!(header, [.., 0 | 1]).then_some(SplitMessage {
        header,
        count,
        rest,
    })
}

/// Equal for two digests that name the same instances with the same latest versions. `None` for a
/// message without a digest.
fn hash_of_versions(message: &[u8]) -> Option<u64> {
    let SplitMessage {
        count, mut rest, ..
    } = split_at_digest(message)?;
    let mut hasher = DefaultHasher::new();
    for _ in 0..count {
        let id = ChitchatId::deserialize(&mut rest).ok()?;
        let versions;
        (versions, rest) = rest.split_at_checked(NODE_VERSIONS)?;
        (id, versions.last_chunk::<8>()).hash(&mut hasher);
    }
    Some(hasher.finish())
}

/// The first byte of a message that bypasses chitchat. Those of chitchat start with zstd's magic number.
const DIRECT: u8 = 3;
/// Other versions use other first bytes below this one.
const DIRECT_VERSIONS: u8 = 16;

/// `None` if there is no memory for the compression.
pub(super) fn encode_direct(message: &[u8]) -> Option<Vec<u8>> {
    Some([vec![DIRECT], compress(message)?].concat())
}

/// Whether the message bypasses chitchat, in this version or in another.
pub(super) fn is_direct(bytes: &[u8]) -> bool {
    matches!(bytes, [1..DIRECT_VERSIONS, ..])
}

/// `None` for a message of another version.
pub(super) fn decode_direct(bytes: &[u8]) -> Option<Vec<u8>> {
    decompress(bytes.strip_prefix(&[DIRECT])?)
}

fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    COMPRESSOR
        .with_borrow_mut(|context| context.compress(bytes))
        .ok()
}

fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    DECOMPRESSOR
        .with_borrow_mut(|context| context.decompress(bytes, MAX_MESSAGE))
        .ok()
}

/// The fuzzing target: decodes a message, with and without the compression.
pub fn fuzz(bytes: &[u8]) {
    let _ = (decompress(bytes).as_deref().map(parse), parse(bytes));
}

fn parse(mut message: &[u8]) -> Option<ChitchatMessage> {
    is_plausible(message).then(|| ChitchatMessage::deserialize(&mut message).ok())?
}

/// Whether `message` has the outline of a chitchat message and does not need too much memory.
///
/// ```text
///   header 3 | type 1 |  syn: digest, cluster   syn-ack: digest, blocks   ack: blocks   bad cluster: -
///   digest:  count 2 | (id | versions 24)*
///   blocks:  (kind 1 | length 2 | bytes)*  0
/// ```
///
/// A block decompresses to at most 64 KiB, but chitchat accepts any number of blocks: a datagram
/// full of small ones would take 100 MB.
fn is_plausible(message: &[u8]) -> bool {
    fn skip_outline(message: &[u8]) -> Option<&[u8]> {
        let (kind, rest) = message.strip_prefix(&HEADER)?.split_first()?;
        match kind {
            0 => skip_text(skip_digest(rest)?),
            1 => skip_blocks(skip_digest(rest)?),
            2 => skip_blocks(rest),
            3 => Some(rest),
            _unknown => None,
        }
    }
    skip_outline(message).is_some_and(<[u8]>::is_empty)
}

fn skip_digest(mut rest: &[u8]) -> Option<&[u8]> {
    for _node in 0..u16::deserialize(&mut rest).ok()? {
        ChitchatId::deserialize(&mut rest).ok()?;
        rest = rest.get(NODE_VERSIONS..)?;
    }
    Some(rest)
}

fn skip_blocks(mut rest: &[u8]) -> Option<&[u8]> {
    for _block in 0..=MAX_BLOCKS {
        match rest.split_first()? {
            (0, after) => return Some(after),
            (1 | 2, after) => rest = skip_text(after)?,
            _unknown => return None,
        }
    }
    None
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

    fn compressed(bytes: &[u8]) -> Vec<u8> {
        zstd::bulk::compress(bytes, 0).unwrap()
    }

    /// A digest of nodes with IPv4 addresses.
    fn digest(nodes: u16) -> Vec<u8> {
        let mut bytes = nodes.to_le_bytes().to_vec();
        for node in 0..nodes {
            let address = ([10, 0, 0, node as u8], 7780).into();
            ChitchatId::new(
                format!("node{node}"),
                1_790_000_000_000 + u64::from(node) * 997,
                address,
            )
            .serialize(&mut bytes);
            bytes.extend(
                [5000 + u64::from(node) * 7, 0, 40]
                    .map(u64::to_le_bytes)
                    .concat(),
            );
        }
        bytes
    }

    fn syn(nodes: u16) -> Vec<u8> {
        message(0, &[digest(nodes), vec![1, 0, b'c']].concat())
    }

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        [&HEADER, &[kind][..], body].concat()
    }

    /// The codec of the first node of a [`digest`].
    fn codec() -> Codec {
        Codec::new(ChitchatId::deserialize(&mut &digest(1)[2..]).unwrap())
    }

    fn decode(bytes: &[u8]) -> Option<ChitchatMessage> {
        codec().decode(bytes)
    }

    #[test]
    fn a_peer_gets_the_values_of_a_silent_instance_only_if_its_digest_has_that() {
        let mut codec = codec();
        codec.encode(&parse(&syn(2)).unwrap());
        assert_eq!(codec.decode(&compressed(&syn(1))), parse(&syn(2)));
        let mut later = syn(2);
        later[HEADER.len() + 1 + digest(2).len() - NODE_VERSIONS] += 1;
        assert_eq!(codec.decode(&compressed(&later)), parse(&later));
        codec.encode(&parse(&later).unwrap());
        assert_eq!(codec.decode(&compressed(&syn(1))), parse(&syn(1)));
    }

    #[test]
    fn another_instance_is_passed_on_only_after_its_heartbeat_has_risen() {
        let mut codec = codec();
        let mut sent = |bytes: &[u8]| decode(&codec.encode(&parse(bytes).unwrap()).unwrap());
        for _ in 0..2 {
            assert_eq!(sent(&syn(2)), parse(&syn(1)));
        }
        let mut later = syn(2);
        later[HEADER.len() + 1 + digest(2).len() - NODE_VERSIONS] += 1;
        for _ in 0..2 {
            assert_eq!(sent(&later), parse(&later));
        }
    }

    #[test]
    fn an_encoded_message_can_be_decoded() {
        let bytes = codec().encode(&ChitchatMessage::BadCluster).unwrap();
        assert_eq!(decode(&bytes), Some(ChitchatMessage::BadCluster));
    }

    #[test]
    fn the_digest_of_the_largest_cluster_fits_into_two_datagrams() {
        let bytes = compress(&syn(64)).unwrap();
        assert!(
            bytes.len() + chinthe_wire::seal::OVERHEAD < 1400,
            "{}",
            bytes.len()
        );
    }

    #[test]
    fn a_message_that_decompresses_to_more_than_a_datagram_is_refused() {
        assert!(decode(&compressed(&syn(1000))).is_some());
        assert!(parse(&syn(2000)).is_some() && decode(&compressed(&syn(2000))).is_none());
    }

    #[test]
    fn messages_with_a_correct_outline_are_plausible() {
        assert!(is_plausible(&syn(3)));
        assert!(is_plausible(&message(
            1,
            &[digest(2), vec![1, 1, 0, 9, 0]].concat()
        )));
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
        let mut other = message(3, &[]);
        other[2] = 1;
        assert!(!is_plausible(&other));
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
                0 => [&digest(1), &[3, 0][..], &text].concat(),
                1 => [digest(1), block].concat(),
                2 => block,
                _bad_cluster => Vec::new(),
            };
            let bytes = message(kind, &body);
            prop_assert!(is_plausible(&bytes));
            // Without `catch_unwind`.
            let _ = parse(&bytes);
        }
    }
}

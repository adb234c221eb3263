//! Encodes and decodes chitchat's messages.
//!
//! chitchat compresses only the values in a message. Its digest has about 50 bytes for each node,
//! and would need IP fragments from 28 nodes on. So the whole message is compressed here. A
//! received message is first checked for its size in memory.

use std::cell::RefCell;
use std::panic::catch_unwind;

use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use zstd::bulk::{Compressor, Decompressor};

/// The magic number and the protocol version that a message starts with.
const HEADER: [u8; 3] = [0x53, 0xb0, 0];
/// In bytes, before the compression. chitchat limits a message to about the size of a datagram.
const MAX_MESSAGE: usize = 1 << 16;
/// How many compressed blocks a message can have. chitchat starts a new block after 16 KiB, so a
/// full datagram has a few dozen.
const MAX_BLOCKS: usize = 64;
/// The bytes of a node's heartbeat and of its two versions in a digest.
const NODE_VERSIONS: usize = 24;

thread_local! {
    // A new context asks the processor for its features. In a virtual machine that takes longer
    // than a whole exchange.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// `None` if there is no memory for the compression.
pub(super) fn encode(message: &ChitchatMessage) -> Option<Vec<u8>> {
    COMPRESSOR
        .with_borrow_mut(|context| context.compress(&message.serialize_to_vec()))
        .ok()
}

/// `None` if the bytes are not a message.
pub(super) fn decode(bytes: &[u8]) -> Option<ChitchatMessage> {
    let message = DECOMPRESSOR
        .with_borrow_mut(|context| context.decompress(bytes, MAX_MESSAGE))
        .ok()?;
    // A panic of chitchat's decoder would restart gossip.
    catch_unwind(|| parse(&message)).ok()?
}

/// The fuzzing target: decodes a message, with and without the compression.
pub fn fuzz(bytes: &[u8]) {
    let _ = (decode(bytes), parse(bytes));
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

    #[test]
    fn an_encoded_message_can_be_decoded() {
        let bytes = encode(&ChitchatMessage::BadCluster).unwrap();
        assert_eq!(decode(&bytes), Some(ChitchatMessage::BadCluster));
    }

    #[test]
    fn the_digest_of_the_largest_cluster_fits_into_two_datagrams() {
        let bytes = encode(&parse(&syn(64)).unwrap()).unwrap();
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

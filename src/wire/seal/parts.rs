//! Messages that are too long for one datagram.
//!
//! Each part is sealed as a datagram of its own, so a machine without the secret can't add or
//! change one. The parts of a message have consecutive counters. The body of a part, with the
//! offsets in bytes:
//!
//! ```text
//!  0                 1                 2
//!  | index, from 0   | number of parts | content |
//! ```

use std::collections::BTreeMap;

use super::{MAX_BODY, MAX_DATAGRAM, OVERHEAD, Reject};

/// The longest content of a part in bytes.
const MAX_CONTENT: usize = MAX_DATAGRAM - OVERHEAD - 2;
const MAX_PARTS: usize = MAX_BODY / MAX_CONTENT + 1;
/// How many messages of one sender can be incomplete. The network can mix the parts of messages
/// that are sent together.
const MAX_INCOMPLETE: usize = 4;

/// The bodies of a message's parts. The last one is never full, and can be without content. None if
/// it is longer than [`MAX_BODY`].
pub(super) fn split(message: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let count = if message.len() > MAX_BODY {
        0
    } else {
        (message.len() / MAX_CONTENT + 1) as u8
    };
    (0..count)
        .zip(message.chunks(MAX_CONTENT).chain([&[][..]]))
        .map(move |(index, content)| [&[index, count], content].concat())
}

/// The content of a part if it is the first one of its message.
pub(super) fn beginning(part: &[u8]) -> Option<&[u8]> {
    match part {
        [0, _count, content @ ..] => Some(content),
        _ => None,
    }
}

/// The incomplete messages of one incarnation of a sender, by the counter of their first part.
#[derive(Default)]
pub(super) struct Reassembly(BTreeMap<u64, Vec<Option<Vec<u8>>>>);

impl Reassembly {
    /// Adds the part from the datagram with this counter. Returns the message if it is complete
    /// now.
    pub(super) fn add(&mut self, counter: u64, part: &[u8]) -> Result<Option<Vec<u8>>, Reject> {
        let [index, count, content @ ..] = part else {
            return Err(Reject::Malformed);
        };
        let first = counter
            .checked_sub(u64::from(*index))
            .ok_or(Reject::Malformed)?;
        let index = usize::from(*index);
        let count = usize::from(*count);
        if index >= count || count > MAX_PARTS || content.len() > MAX_CONTENT {
            return Err(Reject::Malformed);
        }
        let parts = self.0.entry(first).or_insert_with(|| vec![None; count]);
        *parts.get_mut(index).ok_or(Reject::Malformed)? = Some(content.to_vec());
        if parts.iter().all(Option::is_some) {
            return Ok(self
                .0
                .remove(&first)
                .map(|parts| parts.into_iter().flatten().collect::<Vec<_>>().concat()));
        }
        if self.0.len() > MAX_INCOMPLETE {
            self.0.pop_first();
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn random_parts_need_limited_memory(parts in prop::collection::vec((0..80_u64, 0..70_u8, 0..70_u8), 0..100)) {
            let mut reassembly = Reassembly::default();
            for (counter, index, count) in parts {
                let _ = reassembly.add(counter, &[index, count, 0]);
                prop_assert!(reassembly.0.len() <= MAX_INCOMPLETE);
                prop_assert!(reassembly.0.values().all(|parts| parts.len() <= MAX_PARTS));
            }
        }
    }
}

//! Netlink attributes: the parts of a message that follow its headers.
//!
//! ```text
//!   | length 2 | kind 2 | payload, padded to 4 | …   numbers in the payload are big-endian
//! ```

use std::time::Duration;

use super::{HEADER, NLM_F_REQUEST};

/// The flag of a netlink attribute whose payload consists of further attributes.
const NLA_F_NESTED: u16 = 0x8000;
/// The length of the `nfgenmsg` header (family, version and resource id), which follows the netlink
/// header in each netfilter message.
pub(crate) const NETFILTER_HEADER: usize = 4;

/// The encoded attributes of a netlink message, or of a nested attribute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Starts a list of attributes that is preceded by the raw bytes of a kernel structure, whose
    /// length is a multiple of four bytes.
    pub(crate) fn starting_with_struct(structure: &[u8]) -> Self {
        Self(structure.to_vec())
    }

    /// Builds one netlink attribute for each pair of attribute type and 32-bit number.
    pub(crate) fn from_numbers(numbers: &[(u16, u32)]) -> Self {
        numbers.iter().fold(Self::new(), |all, (kind, number)| {
            all.number(*kind, *number)
        })
    }

    pub(crate) fn bytes(mut self, kind: u16, payload: &[u8]) -> Self {
        // No payload is longer than 64 KiB. If one were, the kernel would refuse the attribute for
        // its wrong length.
        let length = u16::try_from(payload.len() + 4).unwrap_or(u16::MAX);
        // Reserve room for a few more attributes, to avoid reallocations: a change of the fence
        // builds several attributes for every VIP.
        self.0
            .reserve(payload.len() + if self.0.is_empty() { 48 } else { 4 });
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(payload);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn number(self, kind: u16, number: u32) -> Self {
        self.bytes(kind, &number.to_be_bytes())
    }

    /// Appends a netlink attribute with a duration, as 64-bit milliseconds.
    pub(crate) fn duration(self, kind: u16, duration: Duration) -> Self {
        self.bytes(kind, &(duration.as_millis() as u64).to_be_bytes())
    }

    pub(crate) fn name(self, kind: u16, name: &str) -> Self {
        self.bytes(kind, &[name.as_bytes(), &[0]].concat())
    }

    /// Adds other attributes after these.
    pub(crate) fn append(mut self, others: &Self) -> Self {
        self.0.extend(&others.0);
        self
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn nested(self, kind: u16, attributes: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &attributes.0)
    }
}

/// The payloads of all netlink attributes of the type `kind` in `bytes`.
pub(crate) fn attribute_payloads(bytes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    let all = std::iter::from_fn(move || {
        let header = *rest.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let payload = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((
            u16::from_ne_bytes([header[2], header[3]]) & !NLA_F_NESTED,
            payload,
        ))
    });
    all.filter_map(move |(found, payload)| (found == kind).then_some(payload))
}

/// The first netlink attribute of the type `kind` in `bytes`, as a big-endian 32-bit number.
pub(crate) fn find_u32_attribute(bytes: &[u8], kind: u16) -> Option<u32> {
    Some(u32::from_be_bytes(
        *attribute_payloads(bytes, kind).next()?.first_chunk()?,
    ))
}

/// Encodes one netfilter request with its netlink and `nfgenmsg` headers. The port id is left at
/// zero.
pub(crate) fn encode_netfilter_message(
    kind: u16,
    flags: u16,
    sequence: usize,
    netfilter_header: [u8; NETFILTER_HEADER],
    attributes: &Attributes,
) -> Vec<u8> {
    let length = HEADER + netfilter_header.len() + attributes.0.len();
    let mut bytes = Vec::with_capacity(length);
    bytes.extend((length as u32).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((flags | NLM_F_REQUEST).to_ne_bytes());
    bytes.extend((sequence as u32).to_ne_bytes());
    bytes.extend([0; 4]);
    bytes.extend(netfilter_header);
    bytes.extend(&attributes.0);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attribute_has_its_length_in_front_and_is_padded_to_four_bytes() {
        let attributes = Attributes::new().name(1, "ab").number(2, 0x0102_0304);
        assert_eq!(attributes.0[..2], 7u16.to_ne_bytes());
        assert_eq!(attributes.0[2..4], 1u16.to_ne_bytes());
        assert_eq!(attributes.0[4..8], [b'a', b'b', 0, 0]);
        assert_eq!(attributes.0[12..], [1, 2, 3, 4]);
        let nested = Attributes::new().nested(3, &attributes);
        assert_eq!(nested.0[2..4], (3 | NLA_F_NESTED).to_ne_bytes());
        assert_eq!(nested.0[4..], attributes.0);
    }
}

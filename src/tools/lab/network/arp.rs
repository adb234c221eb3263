//! ARP frames for the monitor (RFC 826): writes requests, reads all.

use std::net::Ipv4Addr;

use super::net::Mac;

/// The operation of a request.
pub(crate) const REQUEST: u16 = 1;
/// The operation of a reply.
pub(crate) const REPLY: u16 = 2;
/// The `EtherType` of ARP.
pub(crate) const ARP: u16 = 0x0806;
/// Hardware and protocol type with the lengths of their addresses: Ethernet and IPv4.
const KIND: [u8; 6] = [0, 1, 8, 0, 6, 4];
const BROADCAST: Mac = [0xff; 6];

/// The content of an ARP packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) operation: u16,
    pub(crate) sender_mac: Mac,
    pub(crate) sender: Ipv4Addr,
    pub(crate) target_mac: Mac,
    pub(crate) target: Ipv4Addr,
}

impl Frame {
    /// Reads an Ethernet frame. `None` if it isn't ARP for IPv4.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let (_, rest) = bytes.split_at_checked(12)?;
        let rest = rest.strip_prefix(&ARP.to_be_bytes())?.strip_prefix(&KIND)?;
        let (operation, rest) = rest.split_first_chunk::<2>()?;
        let (sender_mac, rest) = rest.split_first_chunk::<6>()?;
        let (sender, rest) = rest.split_first_chunk::<4>()?;
        let (target_mac, rest) = rest.split_first_chunk::<6>()?;
        let (target, _) = rest.split_first_chunk::<4>()?;
        Some(Self {
            operation: u16::from_be_bytes(*operation),
            sender_mac: *sender_mac,
            sender: (*sender).into(),
            target_mac: *target_mac,
            target: (*target).into(),
        })
    }
}

/// A broadcast request for `target`.
pub(crate) fn request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mut frame = Vec::with_capacity(42);
    frame.extend(BROADCAST);
    frame.extend(mac);
    frame.extend(ARP.to_be_bytes());
    frame.extend(KIND);
    frame.extend(REQUEST.to_be_bytes());
    frame.extend(mac);
    frame.extend(sender.octets());
    frame.extend([0; 6]);
    frame.extend(target.octets());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 69);
    const MONITOR: Mac = [2, 0, 0, 0, 0, 1];

    #[test]
    fn a_request_can_be_read_again() {
        let frame = Frame::read(&request(MONITOR, Ipv4Addr::new(192, 168, 56, 200), VIP)).unwrap();
        assert_eq!(
            (frame.operation, frame.sender_mac, frame.target),
            (REQUEST, MONITOR, VIP)
        );
    }

    #[test]
    fn a_truncated_frame_is_refused() {
        let whole = request(MONITOR, VIP, VIP);
        assert!((0..whole.len()).all(|length| Frame::read(&whole[..length]).is_none()));
    }
}

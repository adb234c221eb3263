//! The PROXY protocol: a header in front of a connection, by which a backend learns the client's
//! address. Its description is `doc/proxy-protocol.txt` of haproxy.

use std::net::{IpAddr, SocketAddr};

/// The first bytes of each header of version 2.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, and whether the connection is a client's.
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;
/// The longest header of version 1, with its line end (section 2.1).
const LONGEST_LINE: usize = 107;
/// The longest accepted header of version 2, as in haproxy.
pub const LONGEST: usize = 16 * 1024;
/// The bytes of a header of version 2 in front of the addresses.
const FIXED_PART: usize = 16;
/// The types of further fields whose length has a limit (section 2.2).
const AUTHORITY: u8 = 0x02;
const CHECKSUM: u8 = 0x03;
const UNIQUE_ID: u8 = 0x05;

/// The text header of version 1 for a connection from `client` to `target`. `None`: the connection
/// is no client's.
pub fn version_1(addresses: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let Some((client, target)) = addresses else {
        return b"PROXY UNKNOWN\r\n".to_vec();
    };
    let family = if client.is_ipv4() { "TCP4" } else { "TCP6" };
    let text = format!(
        "PROXY {family} {} {} {} {}\r\n",
        client.ip(),
        target.ip(),
        client.port(),
        target.port()
    );
    text.into_bytes()
}

/// The binary header of version 2.
pub fn version_2(addresses: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let mut header = SIGNATURE.to_vec();
    let Some((client, target)) = addresses else {
        header.extend([LOCAL, 0, 0, 0]);
        return header;
    };
    // The IP version in the upper bits, TCP in the lower ones, and the length of what follows.
    header.extend(if client.is_ipv4() {
        [PROXY, 0x11, 0, 12]
    } else {
        [PROXY, 0x21, 0, 36]
    });
    header.extend(crate::ip::octets(client.ip()));
    header.extend(crate::ip::octets(target.ip()));
    header.extend(client.port().to_be_bytes());
    header.extend(target.port().to_be_bytes());
    header
}

/// What the first bytes of a connection are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// A header of `length` bytes. It has no addresses of client and target if the connection is no
    /// TCP client's.
    Complete {
        /// The size of the header in bytes.
        length: usize,
        /// Source and destination; `None` if the header has no addresses.
        addresses: Option<(SocketAddr, SocketAddr)>,
    },
    /// The beginning of a header.
    Incomplete,
    /// No header.
    Malformed,
}

/// Reads a header of either version. Data may follow it.
pub fn read(bytes: &[u8]) -> Header {
    let begins_like = |start: &[u8]| {
        bytes
            .iter()
            .zip(start)
            .all(|(byte, expected)| byte == expected)
    };
    let header = if begins_like(b"PROXY ") {
        read_version_1(bytes)
    } else if begins_like(&SIGNATURE) {
        read_version_2(bytes)
    } else {
        None
    };
    header.unwrap_or(Header::Malformed)
}

fn read_version_1(bytes: &[u8]) -> Option<Header> {
    let Some(end) = bytes
        .iter()
        .take(LONGEST_LINE)
        .position(|byte| *byte == b'\n')
    else {
        return (bytes.len() < LONGEST_LINE).then_some(Header::Incomplete);
    };
    let line = str::from_utf8(&bytes[..end]).ok()?.strip_suffix('\r')?;
    let addresses = match line.split(' ').collect::<Vec<_>>()[..] {
        [_, "UNKNOWN", ..] => None,
        [
            _,
            family @ ("TCP4" | "TCP6"),
            client,
            target,
            client_port,
            target_port,
        ] => {
            let address = |ip: &str, port: &str| {
                let address = SocketAddr::new(ip.parse().ok()?, port.parse().ok()?);
                (address.is_ipv4() == (family == "TCP4") && !port.starts_with('+'))
                    .then_some(address)
            };
            Some((address(client, client_port)?, address(target, target_port)?))
        }
        _ => return None,
    };
    Some(Header::Complete {
        length: end + 1,
        addresses,
    })
}

fn read_version_2(bytes: &[u8]) -> Option<Header> {
    let Some((start @ &[.., command, family, high, low], _)) =
        bytes.split_first_chunk::<FIXED_PART>()
    else {
        return Some(Header::Incomplete);
    };
    let length = start.len() + usize::from(u16::from_be_bytes([high, low]));
    if length > LONGEST || !matches!(command, LOCAL | PROXY) {
        return None;
    }
    let Some(header) = bytes.get(..length) else {
        return Some(Header::Incomplete);
    };
    let addresses = match (command, family) {
        (PROXY, 0x11) => Some(read_addresses::<4>(header)?),
        (PROXY, 0x21) => Some(read_addresses::<16>(header)?),
        // The sender's own connection, an unknown protocol, UDP, or a Unix socket.
        (LOCAL, _) | (_, 0x00 | 0x12 | 0x22 | 0x31 | 0x32) => None,
        _ => return None,
    };
    Some(Header::Complete { length, addresses })
}

/// `None` if the header is too short, or a field behind the ports is malformed.
fn read_addresses<const LENGTH: usize>(header: &[u8]) -> Option<(SocketAddr, SocketAddr)>
where
    IpAddr: From<[u8; LENGTH]>,
{
    let (client, rest) = header.get(FIXED_PART..)?.split_first_chunk::<LENGTH>()?;
    let (target, rest) = rest.split_first_chunk::<LENGTH>()?;
    let (client_port, rest) = rest.split_first_chunk()?;
    let (target_port, fields) = rest.split_first_chunk()?;
    check_fields(header, fields)?;
    let address = |ip: [u8; LENGTH], port| SocketAddr::new(ip.into(), u16::from_be_bytes(port));
    Some((
        address(*client, *client_port),
        address(*target, *target_port),
    ))
}

/// Checks the `fields` (TLVs) with which `header` ends: their lengths, and the checksum if there is
/// one.
fn check_fields(header: &[u8], mut fields: &[u8]) -> Option<()> {
    let mut has_checksum = false;
    while !fields.is_empty() {
        let (&[kind, high, low], rest) = fields.split_first_chunk()?;
        let (value, next) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
        let is_valid = match kind {
            AUTHORITY => value.len() <= 255,
            UNIQUE_ID => value.len() <= 128,
            // A second one is refused, because each costs a pass over the whole header.
            CHECKSUM => {
                let parts = [&header[..header.len() - rest.len()], &[0; 4], next];
                !std::mem::replace(&mut has_checksum, true)
                    && value == crc32c(&parts.concat()).to_be_bytes()
            }
            _ => true,
        };
        fields = is_valid.then_some(next)?;
    }
    Some(())
}

/// The checksum of RFC 4960 appendix B.
fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |sum: u32, _| (sum >> 1) ^ ((sum & 1) * 0x82f6_3b78);
    !bytes.iter().fold(u32::MAX, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), shift)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(client: &str, target: &str) -> (SocketAddr, SocketAddr) {
        (
            client.parse().expect("an address"),
            target.parse().expect("an address"),
        )
    }

    #[test]
    fn a_header_is_read_back_when_its_last_byte_has_arrived() {
        let both = [
            ("192.0.2.1:1", "192.0.2.69:80"),
            ("[2001:db8::1]:65535", "[::1]:80"),
        ];
        for addresses in both
            .map(|(client, target)| Some(addresses(client, target)))
            .into_iter()
            .chain([None])
        {
            for header in [version_1(addresses), version_2(addresses)] {
                let length = header.len();
                assert!((0..length).all(|end| read(&header[..end]) == Header::Incomplete));
                assert_eq!(
                    read(&[&header[..], b"data\r\n"].concat()),
                    Header::Complete { length, addresses }
                );
            }
        }
    }

    #[test]
    fn malformed_headers_are_recognized() {
        let lines = [
            "G",
            "PROXY \r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 +1 2\r\n",
            "PROXY TCP4 192.0.2.1 ::1 1 2\r\n",
            "PROXY TCP6 ::1 ::1 1 2 3\r\n",
            &"PROXY ".repeat(18),
        ];
        for line in lines {
            assert_eq!(read(line.as_bytes()), Header::Malformed, "{line}");
        }
        for rest in [
            [0x11, 0x11, 0, 12],
            [0x22, 0, 0, 0],
            [PROXY, 0x11, 0, 0],
            [PROXY, 0x41, 0, 0],
            [PROXY, 0x11, 255, 255],
        ] {
            assert_eq!(
                read(&[&SIGNATURE[..], &rest].concat()),
                Header::Malformed,
                "{rest:?}"
            );
        }
    }

    #[test]
    fn version_1_is_a_line_of_text() {
        let ipv4 = version_1(Some(addresses("192.0.2.1:40000", "192.0.2.69:80")));
        assert_eq!(ipv4, b"PROXY TCP4 192.0.2.1 192.0.2.69 40000 80\r\n");
        let ipv6 = version_1(Some(addresses("[2001:db8::1]:40000", "[2001:db8::69]:80")));
        assert_eq!(ipv6, b"PROXY TCP6 2001:db8::1 2001:db8::69 40000 80\r\n");
        assert_eq!(version_1(None), b"PROXY UNKNOWN\r\n");
    }

    #[test]
    fn version_2_has_the_addresses_in_binary() {
        let ipv4 = version_2(Some(addresses("192.0.2.1:258", "192.0.2.69:80")));
        assert_eq!(
            ipv4[12..],
            [0x21, 0x11, 0, 12, 192, 0, 2, 1, 192, 0, 2, 69, 1, 2, 0, 80]
        );
        let ipv6 = version_2(Some(addresses("[2001:db8::1]:258", "[2001:db8::69]:80")));
        assert_eq!(
            (ipv6.len(), &ipv6[12..18]),
            (52, &[0x21, 0x21, 0, 36, 0x20, 0x01][..])
        );
        assert_eq!(version_2(None)[12..], [0x20, 0, 0, 0]);
    }

    #[test]
    fn further_fields_must_fill_the_header_exactly_and_its_checksum_must_be_right() {
        let with = |fields: &[u8]| {
            let mut header = version_2(Some(addresses("192.0.2.1:1", "192.0.2.69:80")));
            header[15] += fields.len() as u8;
            [&header, fields].concat()
        };
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let sum = crc32c(&with(&[CHECKSUM, 0, 4, 0, 0, 0, 0, 4, 0, 0])).to_be_bytes();
        for (fields, is_valid) in [
            (&[AUTHORITY, 0, 1, b'a', 0xe0, 0, 0][..], true),
            (&[AUTHORITY, 0, 2, b'a'], false),
            (&[AUTHORITY, 0, 1, b'a', 0xe0, 0], false),
            (&[&[UNIQUE_ID, 0, 129][..], &[7; 129]].concat(), false),
            (&[&[CHECKSUM, 0, 4][..], &sum, &[4, 0, 0]].concat(), true),
            (
                &[&[CHECKSUM, 0, 4][..], &sum, &[0xe0, 0, 0]].concat(),
                false,
            ),
            (&[CHECKSUM, 0, 0], false),
        ] {
            assert_eq!(
                read(&with(fields)) != Header::Malformed,
                is_valid,
                "{fields:?}"
            );
        }
    }
}

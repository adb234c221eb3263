//! The server name in a client's first bytes (RFC 6066, section 3).
//!
//! Only the lengths that lead to the name are read. A TLS library also refuses the versions and
//! extensions that it couldn't serve itself, but that is for the backend to decide.

/// The content type of a handshake record, and the major version of SSL 3.0 and all later ones.
const RECORD_START: [u8; 2] = [22, 3];
const CLIENT_HELLO: u8 = 1;
/// The bytes of a hello's version and its random number.
const FIXED_FIELDS: usize = 2 + 32;
const SERVER_NAME_EXTENSION: [u8; 2] = [0, 0];
const HOST_NAME: [u8; 1] = [0];
/// The limit of DNS (RFC 1035). It also bounds the work for the name's suffixes.
const LONGEST_NAME: usize = 255;

/// A hello of this size counts as another protocol. With post-quantum keys, one has about 2 kB.
pub(crate) const LONGEST_HELLO: usize = 32 * 1024;

/// What the first bytes of a client are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hello {
    /// The beginning of a TLS hello.
    Incomplete,
    /// A TLS hello with this server name, in lower case and without a final dot.
    Named(String),
    /// A hello without a name, or another protocol.
    Other,
}

/// Reads all `bytes` that a client has sent so far.
pub fn read_hello(bytes: &[u8]) -> Hello {
    let mut records = Fields(bytes);
    let mut message = Vec::new();
    loop {
        // A request in another protocol can be shorter than a record's header.
        let mut start = records.0.iter().zip(RECORD_START);
        if start.any(|(byte, expected)| *byte != expected) {
            return Hello::Other;
        }
        let Some(record) = records.take(3).and_then(|_| records.take_vector(2)) else {
            return if bytes.len() < LONGEST_HELLO {
                Hello::Incomplete
            } else {
                Hello::Other
            };
        };
        message.extend_from_slice(record.0);
        match message.split_first() {
            Some((&CLIENT_HELLO, rest)) => {
                if let Some(hello) = Fields(rest).take_vector(3) {
                    return find_name(hello).map_or(Hello::Other, Hello::Named);
                }
            }
            Some(_) => return Hello::Other,
            None => {}
        }
    }
}

/// `hello` is the body of a `ClientHello` (RFC 8446, section 4.1.2).
fn find_name(mut hello: Fields<'_>) -> Option<String> {
    hello.take(FIXED_FIELDS)?;
    // The session's id, the cipher suites and the methods of compression.
    for length_bytes in [1, 2, 1] {
        hello.take_vector(length_bytes)?;
    }
    let extensions = hello.take_vector(2)?;
    let mut extension = extensions.find_entry(&SERVER_NAME_EXTENSION)?;
    let name = extension.take_vector(2)?.find_entry(&HOST_NAME)?.0;
    let name = name.strip_suffix(b".").unwrap_or(name);
    (1..=LONGEST_NAME)
        .contains(&name.len())
        .then(|| String::from_utf8_lossy(name).to_ascii_lowercase())
}

/// The unread bytes of a TLS structure. Each method returns `None` if they end too early.
struct Fields<'b>(&'b [u8]);

impl<'b> Fields<'b> {
    fn take(&mut self, count: usize) -> Option<&'b [u8]> {
        self.0.split_off(..count)
    }

    /// Takes a length of `length_bytes` bytes, and then that many bytes.
    fn take_vector(&mut self, length_bytes: usize) -> Option<Self> {
        let digits = self.take(length_bytes)?.iter();
        let length = digits.fold(0, |length, byte| length << 8 | usize::from(*byte));
        self.take(length).map(Self)
    }

    /// The content of the first entry with this type, in a list of types and vectors.
    fn find_entry(mut self, kind: &[u8]) -> Option<Self> {
        loop {
            let (found, content) = (self.take(kind.len())?, self.take_vector(2)?);
            if found == kind {
                return Some(content);
            }
        }
    }
}

/// The hello of a real TLS client that asks for `name`. `None` if the name is not valid.
pub fn example_hello(name: &str, protocols: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    #[expect(deprecated, reason = "the client never completes its handshake")]
    let provider = rustls::crypto::ring::default_provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .ok()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    config.alpn_protocols = protocols;
    let name = name.to_owned().try_into().ok()?;
    let mut client = rustls::ClientConnection::new(config.into(), name).ok()?;
    let mut hello = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut hello).ok()?;
    }
    Some(hello)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADER: usize = 5;

    /// Spreads the one record of `hello` over records of the repeated `sizes`.
    fn into_records(hello: &[u8], sizes: &[u16]) -> Vec<u8> {
        let (header, mut rest) = hello.split_at(HEADER);
        let mut records = Vec::new();
        for size in sizes.iter().cycle() {
            let part = rest.split_off(..rest.len().min((*size).into())).unwrap();
            if part.is_empty() {
                break;
            }
            records.extend([&header[..3], &(part.len() as u16).to_be_bytes(), part].concat());
        }
        records
    }

    proptest! {
        #[test]
        fn a_hello_that_is_split_at_any_byte_has_the_same_name(
            name in "[a-zA-Z]{1,20}(\\.[a-zA-Z]{1,20}){0,4}",
            protocols in 0..30_usize,
            sizes in prop::collection::vec(prop_oneof![3..20_u16, 1..9000_u16], 1..5),
            cut: prop::sample::Index,
            later in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let hello = example_hello(&name, vec![vec![b'p'; 200]; protocols]).unwrap();
            let records = into_records(&hello, &sizes);
            prop_assume!(records.len() < LONGEST_HELLO);
            prop_assert_eq!(read_hello(&records[..cut.index(records.len())]), Hello::Incomplete);
            let named = Hello::Named(name.to_lowercase());
            prop_assert_eq!(&read_hello(&records), &named);
            prop_assert_eq!(read_hello(&[records, later].concat()), named);
        }
    }

    #[test]
    fn a_hello_in_records_of_one_byte_has_its_name() {
        let hello = example_hello("a.org", Vec::new()).unwrap();
        assert_eq!(
            read_hello(&into_records(&hello, &[1])),
            Hello::Named("a.org".into())
        );
    }

    /// A hello of the version 3.`minor` with the name between other extensions, each given by its type.
    fn bare_hello(minor: u8, name: &str, before: &[u8], after: &[u8]) -> Vec<u8> {
        let vector = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat();
        let others = |kinds: &[u8]| {
            kinds
                .iter()
                .flat_map(|kind| [0, *kind, 0, 1, 7])
                .collect::<Vec<_>>()
        };
        let names = vector(&[vec![0], vector(name.as_bytes())].concat());
        let extensions = [others(before), vec![0, 0], vector(&names), others(after)].concat();
        let suites = vec![0, 0, 2, 0, 0x2f, 1, 0];
        let body = [vec![3, minor], vec![0; 32], suites, vector(&extensions)].concat();
        [
            vec![22, 3, 1],
            vector(&[vec![1, 0], vector(&body)].concat()),
        ]
        .concat()
    }

    proptest! {
        #[test]
        fn a_hello_has_its_name_whatever_its_version_its_labels_and_its_other_extensions_are(
            minor in 0..5_u8,
            name in "[a-z_*-]{1,70}(\\.[a-z0-9-]{1,70}){0,2}",
            before in prop::collection::vec(1..60_u8, 0..6),
            after in prop::collection::vec(1..60_u8, 0..6),
        ) {
            let hello = bare_hello(minor, &name, &before, &after);
            prop_assert_eq!(read_hello(&hello), Hello::Named(name));
        }
    }

    #[test]
    fn a_final_dot_is_no_part_of_the_name() {
        // rustls sends no final dot.
        let mut hello = example_hello("a.orgx", Vec::new()).unwrap();
        let name = hello
            .windows(6)
            .position(|bytes| bytes == b"a.orgx")
            .unwrap();
        hello[name + 5] = b'.';
        assert_eq!(read_hello(&hello), Hello::Named("a.org".into()));
    }

    #[test]
    fn other_bytes_are_recognized_without_waiting() {
        let nameless = example_hello("192.0.2.1", Vec::new()).unwrap();
        let huge = example_hello("a.org", vec![vec![b'p'; 200]; 200]).unwrap();
        for bytes in [
            &b"\n"[..],
            b"GET / HTTP/1.1",
            b"\x16\x03\x01\x00\x04\x02\0\0\0",
            &nameless,
            &bare_hello(3, &"a.".repeat(200), &[], &[]),
            &huge[..LONGEST_HELLO],
        ] {
            assert_eq!(read_hello(bytes), Hello::Other);
        }
    }
}

//! The server name in a client's first bytes (RFC 6066, section 3).

use rustls::ContentType;
use rustls::server::Acceptor;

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
pub fn read_hello(mut bytes: &[u8]) -> Hello {
    // rustls would wait for a whole record header, but a request can be shorter.
    if bytes
        .first()
        .is_some_and(|first| *first != u8::from(ContentType::Handshake))
    {
        return Hello::Other;
    }
    let is_too_long = bytes.len() >= LONGEST_HELLO;
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() {
        if acceptor.read_tls(&mut bytes).is_err() {
            return Hello::Other;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let named = |name: &str| Hello::Named(name.to_owned());
                return accepted
                    .client_hello()
                    .server_name()
                    .map_or(Hello::Other, named);
            }
            Ok(None) => {}
            Err(_) => return Hello::Other,
        }
    }
    if is_too_long {
        Hello::Other
    } else {
        Hello::Incomplete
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
            &huge[..LONGEST_HELLO],
        ] {
            assert_eq!(read_hello(bytes), Hello::Other);
        }
    }
}

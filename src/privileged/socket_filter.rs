//! The instructions of socket filters (classic BPF), by which the kernel drops packets before a socket receives them.

use socket2::SockFilter;

pub(crate) fn load_byte(offset: u32) -> SockFilter {
    SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, offset)
}

/// Loads four bytes as a number in the network's byte order.
pub(crate) fn load_word(offset: u32) -> SockFilter {
    SockFilter::new((libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, 0, 0, offset)
}

/// Skips the next instructions, `count` of them, unless the loaded number is `value`.
pub(crate) fn skip_unless(value: u32, count: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, 0, count, value)
}

/// Accepts the first `length` bytes of the packet. Zero drops it.
pub(crate) fn accept(length: u32) -> SockFilter {
    SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, length)
}

/// The indexes of the packets that a socket with this filter receives.
#[cfg(test)]
pub(crate) fn accepted(filter: &[SockFilter], packets: &[Vec<u8>]) -> Vec<usize> {
    use socket2::{Domain, Socket, Type};
    use std::io::{ErrorKind, Read};

    let (sender, receiver) =
        Socket::pair(Domain::UNIX, Type::DGRAM.nonblocking(), None).expect("a socket pair");
    receiver.attach_filter(filter).expect("the kernel accepts the filter");
    let mut accepted = Vec::new();
    for (index, packet) in packets.iter().enumerate() {
        // For a packet that the filter drops, sending can fail.
        let _ = sender.send(packet);
        let mut buffer = [0; 256];
        match (&receiver).read(&mut buffer) {
            Ok(length) => {
                assert_eq!(buffer[..length], packet[..]);
                accepted.push(index);
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
    accepted
}

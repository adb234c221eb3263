//! Waits for the holder's next advertisement.
//!
//! How late a silent failure is noticed depends on its position between two advertisements. With
//! faults at evenly distributed positions, few runs are enough for a stable median.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use chinthe_lab::Machine;
use socket2::{Domain, Protocol, Socket, Type};

/// The `EtherType` of IPv4.
const IPV4: u16 = 0x0800;
/// The prefix of Ethernet addresses for IPv4 multicast.
const TO_MANY: [u8; 3] = [0x01, 0x00, 0x5e];
/// Offsets in the frame.
const SENDER: std::ops::Range<usize> = 6..12;
const PROTOCOL: usize = 14 + 9;
/// The multicast groups of chinthe's beacons and of VRRP.
const UDP: u8 = 17;
const VRRP: u8 = 112;

/// Waits for the next advertisement of `holder`, at most for the given time. Returns whether it
/// arrived.
pub(crate) fn await_beat(
    listener: &Machine,
    holder: &Machine,
    timeout: Duration,
) -> io::Result<bool> {
    let socket = || {
        Socket::new(
            Domain::PACKET,
            Type::RAW,
            Some(Protocol::from(i32::from(IPV4.to_be()))),
        )
    };
    let mut socket = listener.namespace().within(socket)?;
    let end = Instant::now() + timeout;
    let mut frame = [0; 64];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        socket.set_read_timeout(Some(left))?;
        match socket.read(&mut frame) {
            Ok(length) if is_beat(&frame[..length], holder.mac()) => return Ok(true),
            Ok(_) => {}
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            Err(e) => return Err(e),
        }
    }
}

fn is_beat(frame: &[u8], holder: [u8; 6]) -> bool {
    frame.starts_with(&TO_MANY)
        && frame.get(SENDER) == Some(&holder[..])
        && matches!(frame.get(PROTOCOL), Some(&(UDP | VRRP)))
}

//! Counts the ARP broadcasts on the segment, except those of the ARP monitor.

use std::cell::Cell;
use std::io::{self, Read};

use chinthe_lab::Machine;
use socket2::{Domain, Protocol, Socket, Type};

/// The `EtherType` of ARP.
const ARP: u16 = 0x0806;
const BROADCAST: [u8; 6] = [0xff; 6];
/// The size of the receive buffer in bytes.
const BUFFER: usize = 4 << 20;

/// A socket on the monitor's machine. It receives no packets that this machine sends.
pub(crate) struct Broadcasts {
    socket: Socket,
    count: Cell<u64>,
}

impl Broadcasts {
    pub(crate) fn open(monitor: &Machine) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ARP.to_be()));
        let socket = monitor
            .namespace()
            .within(|| Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol)))?;
        socket.set_recv_buffer_size(BUFFER)?;
        Ok(Self {
            socket,
            count: Cell::new(0),
        })
    }

    /// The number so far. The kernel keeps only some hundred packets between two calls.
    pub(crate) fn count(&self) -> u64 {
        let mut destination = [0; 6];
        while (&self.socket).read(&mut destination).is_ok() {
            self.count
                .set(self.count.get() + u64::from(destination == BROADCAST));
        }
        self.count.get()
    }
}

//! The limit of the data that one direction of a connection keeps in the kernel.
//!
//! The kernel grows a receive buffer by what a program reads within one round trip, and never shrinks
//! it. The first large reads of a transfer would make it several megabytes large, and with a slow
//! target it would stay full. The send buffer would add another megabyte. So the proxy stops that
//! autotuning at the start of a transfer, and doubles both buffers whenever they limit the speed. A
//! fast transfer soon returns to the kernel's autotuning, unless its source is on the local network.
//!
//! Small buffers for all transfers would slow the fast ones down. Smaller reads or `TCP_WINDOW_CLAMP`
//! alone would still leave more than a megabyte in the receive buffer of a slow one.

use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use libc::{IPPROTO_TCP, SO_RCVLOWAT, SOL_SOCKET, TCP_NOTSENT_LOWAT, c_int};
use serde::{Deserialize, Serialize};

use super::side::{PIPE_SIZE, Side};

const KIB: usize = 1024;

/// The limit applies after this many bytes, and no read before that is larger. So small exchanges
/// need no system call for it, and the kernel has not grown the buffer yet.
const UNLIMITED_START: usize = 32 * KIB;

/// The first limit in bytes: the kernel's default for a receive buffer.
const FIRST_LIMIT: usize = 128 * KIB;

/// The limit has this many sizes. The last one is 1 MiB.
const STEPS: u8 = 4;

const _: () = assert!(UNLIMITED_START << (STEPS + 1) == PIPE_SIZE);

/// The receive buffer has room for this many bytes when autotuning returns. The kernel grows a buffer
/// only after a new record of bytes per round trip, which needs a larger buffer than before.
const FINAL_BUFFER: usize = 4096 * KIB;

/// A source with a shorter round trip gets [`LOCAL_BUFFER`] instead of autotuning. Its transfer may
/// become slow later, as that of a video player does, and the kernel shrinks no buffer.
const LOCAL_ROUND_TRIP: Duration = Duration::from_millis(1);

/// This allows 2 GB/s at [`LOCAL_ROUND_TRIP`]. With less than two pipes, a transfer loses a tenth of
/// its speed even without any delay.
const LOCAL_BUFFER: usize = 2 * PIPE_SIZE;

/// The limit doubles when the target has taken this multiple of it without a pause.
const RUN_FACTOR: usize = 4;

/// A target that takes nothing for this time has paused. At the first limit, that is a target below
/// some megabytes per second.
const PAUSE: Duration = Duration::from_millis(10);

/// `SO_BUF_LOCK` of Linux 5.14, and its flag `SOCK_RCVBUF_LOCK`.
const SO_BUF_LOCK: c_int = 72;
const RECEIVE_BUFFER_LOCK: usize = 2;

/// How far the source of one direction may be ahead of its target.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct ReadAhead {
    /// 0 before the limit applies, 1 to [`STEPS`] while it does, and more afterwards.
    step: u8,
    /// The KiB that were read since the last step or pause.
    run: u16,
}

impl ReadAhead {
    /// The most bytes that the next read may return.
    pub(super) fn read_size(self) -> usize {
        // The size doubles with each step: half of the limit, and finally a whole pipe.
        UNLIMITED_START << self.step
    }

    /// Whether the target has taken several buffers of data without a pause.
    pub(super) fn has_grown(self) -> bool {
        self.step > 1
    }

    pub(super) fn record_read(&mut self, bytes: usize) {
        self.run = self.run.saturating_add((bytes / KIB) as u16);
    }

    /// Records that the target has accepted nothing for this time.
    pub(super) fn record_wait(&mut self, waited: Duration) {
        if waited >= PAUSE && self.step > 0 {
            self.run = 0;
        }
    }

    /// Takes the next step if it is due. Call it when the target has accepted all that was read.
    #[inline]
    pub(super) fn adapt(&mut self, source: &Side, target: &Side) {
        if self.is_step_due(!source.readable) {
            self.step += 1;
            self.run = 0;
            self.apply(source, target.socket());
        }
    }

    #[inline]
    fn is_step_due(self, is_source_empty: bool) -> bool {
        let run = usize::from(self.run) * KIB;
        if run < UNLIMITED_START {
            return false;
        }
        match self.step {
            0 => true,
            // The target waits for the source. A distant one sends one buffer per round trip.
            1..=STEPS if is_source_empty => run >= self.limit(),
            1..=STEPS => run >= RUN_FACTOR * self.limit(),
            _ => false,
        }
    }

    fn limit(self) -> usize {
        FIRST_LIMIT << (self.step - 1)
    }

    #[cold]
    fn apply(self, source: &Side, target: &TcpStream) {
        if self.step > STEPS {
            if source.shortest_round_trip() < LOCAL_ROUND_TRIP {
                fix_receive_buffer(source.socket(), LOCAL_BUFFER);
            } else {
                grow_receive_buffer(source.socket(), FINAL_BUFFER);
            }
            // 0 restores the host's setting.
            set_option(target, IPPROTO_TCP, TCP_NOTSENT_LOWAT, 0);
            return;
        }
        fix_receive_buffer(source.socket(), self.limit());
        // This doesn't limit the data in flight, so a distant target stays as fast.
        set_option(target, IPPROTO_TCP, TCP_NOTSENT_LOWAT, self.limit() / 2);
    }
}

/// Makes room for `bytes` in the receive buffer, and leaves its autotuning on.
///
/// The kernel grows the buffer so that it can reach a low-water mark (`tcp_set_rcvlowat`). Unlike
/// `SO_RCVBUF`, that follows `tcp_rmem` instead of the small `rmem_max`. It also never shrinks a
/// buffer, which would drop data in flight.
fn grow_receive_buffer(socket: &TcpStream, bytes: usize) {
    set_option(socket, SOL_SOCKET, SO_BUF_LOCK, 0);
    set_option(socket, SOL_SOCKET, SO_RCVLOWAT, bytes);
    set_option(socket, SOL_SOCKET, SO_RCVLOWAT, 1);
}

/// Makes room for `bytes` in the receive buffer, and switches its autotuning off.
fn fix_receive_buffer(socket: &TcpStream, bytes: usize) {
    grow_receive_buffer(socket, bytes);
    set_option(socket, SOL_SOCKET, SO_BUF_LOCK, RECEIVE_BUFFER_LOCK);
}

/// Ignores an error: a kernel without the option only keeps more data.
#[allow(unsafe_code)]
fn set_option(socket: &TcpStream, level: c_int, name: c_int, value: usize) {
    let value = value as c_int;
    let length = size_of_val(&value) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of `value`. The descriptor stays open while `socket` is
    // borrowed.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            length,
        )
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The KiB until the limit ends, if that happens within 100 MB. The target waits for this time
    /// after each read.
    fn kib_until_unlimited(waited: Duration, is_source_empty: bool) -> Option<usize> {
        let mut read_ahead = ReadAhead::default();
        let mut bytes = 0;
        while read_ahead.step <= STEPS && bytes < 100_000_000 {
            bytes += read_ahead.read_size();
            read_ahead.record_read(read_ahead.read_size());
            read_ahead.record_wait(waited);
            if read_ahead.is_step_due(is_source_empty) {
                read_ahead.step += 1;
                read_ahead.run = 0;
            }
        }
        (read_ahead.step > STEPS).then_some(bytes / KIB)
    }

    #[test]
    fn the_limit_ends_for_a_fast_target_and_sooner_if_the_target_waits_for_the_source() {
        assert_eq!(kib_until_unlimited(PAUSE, false), None);
        assert_eq!(kib_until_unlimited(PAUSE / 2, false), Some(7712));
        assert_eq!(kib_until_unlimited(Duration::ZERO, true), Some(1952));
    }
}

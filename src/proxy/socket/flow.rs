//! One direction of a proxied connection: reads from one side and writes to the other.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::attachments::{Incoming, Outgoing};
use super::read_ahead::ReadAhead;
use super::side::{Pipe, Pipes, Read, Side};

/// What a worker relays data with. All its connections use the same buffers.
#[derive(Debug)]
pub(crate) struct TransferBuffers {
    /// Empty between two turns.
    buffer: Box<[u8]>,
    pipes: Pipes,
    /// Whether data was spliced. The worker resets it.
    pub(crate) was_spliced: bool,
}

impl TransferBuffers {
    pub(crate) fn new(pipes: usize) -> Self {
        Self {
            buffer: vec![0; BUFFER_SIZE].into_boxed_slice(),
            pipes: Pipes::new(pipes),
            was_spliced: false,
        }
    }

    /// Memory that is free until the next transfer.
    pub(crate) fn scratch(&mut self) -> &mut [u8] {
        &mut self.buffer
    }
}

/// One direction.
///
/// ```text
///          end of stream or error          all data written
///   Open ─────────────────────────▶ Ending ────────────────▶ Done
///     │                               │                       │
///     └───────────────────────────────┴───────────────────────┴─ the target has failed ─▶ Abandoned
/// ```
///
/// Data is copied through the worker's buffer. When several reads in a row fill the buffer, the
/// flow switches to `splice(2)`, which moves data within the kernel. When little data arrives, it
/// switches back.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    state: FlowState,
    method: Method,
    read_ahead: ReadAhead,
    /// The target got the end of the stream before it had sent its own.
    has_ended_first: bool,
    /// Data that the target has not accepted yet. Nothing is read until it is written.
    unsent: Option<Box<Unsent>>,
}

/// A [`Flow`] on its way to a new daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedFlow {
    state: FlowState,
    /// The socket options that go with it stay in force.
    read_ahead: ReadAhead,
    has_ended_first: bool,
    /// The position among the attached bytes.
    unsent: Range<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
enum FlowState {
    #[default]
    Open,
    Ending,
    Done,
    Abandoned,
}

/// How data is moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// `full` is the number of reads in a row that filled the buffer.
    Copy { full: u8 },
    /// `small` is the number of splices in a row that moved less than [`SMALL_SPLICE`].
    Splice { small: u8 },
}

#[derive(Debug)]
enum Unsent {
    Bytes { bytes: Vec<u8>, written: usize },
    Piped { pipe: Pipe, left: usize },
}

/// What one turn of a flow did.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    /// Bytes written to the target.
    pub(crate) written: u64,
    /// Whether any byte was read or written.
    pub(crate) is_active: bool,
    /// The flow has used up its turn and can continue immediately.
    pub(crate) has_more: bool,
}

impl Progress {
    /// Combines this turn with the next one.
    pub(crate) fn and(self, next: Self) -> Self {
        Self {
            written: self.written + next.written,
            is_active: self.is_active | next.is_active,
            has_more: next.has_more,
        }
    }

    fn add_written(&mut self, count: usize) {
        self.written += count as u64;
        self.is_active |= count > 0;
    }
}

impl Flow {
    /// Relays data until nothing more can be done now, within [`READS_PER_TURN`] and [`BYTES_PER_TURN`].
    ///
    /// `is_last` means that the other direction is done. The end of the stream is then sent by
    /// closing the socket.
    #[inline]
    pub(crate) fn advance(
        &mut self,
        from: &mut Side,
        to: &mut Side,
        buffers: &mut TransferBuffers,
        is_last: bool,
    ) -> Progress {
        // Usually only one direction has data. The other one needs no call.
        let is_idle = match self.state {
            FlowState::Open => !from.readable && !to.is_reset && self.unsent.is_none(),
            FlowState::Ending => false,
            FlowState::Done | FlowState::Abandoned => true,
        };
        if is_idle {
            Progress::default()
        } else {
            self.relay(from, to, buffers, is_last)
        }
    }

    fn relay(
        &mut self,
        from: &mut Side,
        to: &mut Side,
        buffers: &mut TransferBuffers,
        is_last: bool,
    ) -> Progress {
        let mut progress = Progress::default();
        let mut reads = 0;
        loop {
            if to.is_reset {
                self.abandon();
            }
            match self.state {
                FlowState::Done | FlowState::Abandoned => return progress,
                FlowState::Open | FlowState::Ending if self.unsent.is_some() => {
                    if !to.writable || !self.write_unsent(to, &mut buffers.pipes, &mut progress) {
                        if to.is_reset {
                            continue;
                        }
                        return progress;
                    }
                }
                FlowState::Ending => {
                    // After a reset, closing the socket informs the target.
                    if !is_last && !from.is_reset {
                        to.shut_down_write();
                        self.has_ended_first = !to.has_ended();
                    }
                    self.state = FlowState::Done;
                }
                FlowState::Open => {
                    self.read_ahead.adapt(from, to);
                    // While the target's send buffer is full, unread data fills the sender's window
                    // and slows it down.
                    if !from.readable || !to.writable {
                        return progress;
                    }
                    if reads == READS_PER_TURN || progress.written >= BYTES_PER_TURN {
                        progress.has_more = true;
                        return progress;
                    }
                    reads += 1;
                    match self.pipe(from, &mut buffers.pipes) {
                        Some(pipe) => {
                            buffers.was_spliced = true;
                            self.splice(from, to, pipe, &mut buffers.pipes, &mut progress);
                        }
                        None => self.copy(from, to, &mut buffers.buffer, &mut progress),
                    }
                }
            }
        }
    }

    /// Records that the connection has moved no data for the time that `waited` returns.
    #[inline]
    pub(crate) fn record_wait(&mut self, waited: impl FnOnce() -> Duration) {
        if self.is_blocked() {
            self.read_ahead.record_wait(waited());
        }
    }

    /// Stops reading. Data that was read is still written.
    pub(crate) fn end(&mut self) {
        match self.state {
            FlowState::Open => self.state = FlowState::Ending,
            FlowState::Ending | FlowState::Done | FlowState::Abandoned => {}
        }
    }

    /// Stops reading and writing, because the target has failed.
    pub(crate) fn abandon(&mut self) {
        *self = Self {
            state: FlowState::Abandoned,
            ..Self::default()
        };
    }

    /// Whether a turn of the flow is likely to move megabytes.
    #[inline]
    pub(crate) fn is_bulk(&self) -> bool {
        matches!(self.method, Method::Splice { small: 0 }) && self.read_ahead.has_grown()
    }

    /// Whether reading has ended.
    pub(crate) fn is_ending(&self) -> bool {
        self.state != FlowState::Open
    }

    /// Whether the target has not accepted all data.
    pub(crate) fn is_blocked(&self) -> bool {
        self.unsent.is_some()
    }

    /// Whether the target got the end of the stream before it had sent its own.
    pub(crate) fn has_ended_first(&self) -> bool {
        self.has_ended_first
    }

    /// Whether reading and writing have ended.
    pub(crate) fn is_done(&self) -> bool {
        matches!(self.state, FlowState::Done | FlowState::Abandoned)
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.state == FlowState::Abandoned
    }

    pub(crate) fn export(self, out: &mut Outgoing) -> MovedFlow {
        let unsent = match self.unsent.map(|unsent| *unsent) {
            None => 0..0,
            Some(Unsent::Bytes { bytes, written }) => out.add_bytes(&bytes[written..]),
            Some(Unsent::Piped { pipe, left }) => {
                let start = out.bytes.len();
                pipe.drain_into(&mut out.bytes);
                if out.bytes.len() == start + left {
                    start..start + left
                } else {
                    // No attachment has this position, so the new daemon cuts the connection.
                    usize::MAX - left..usize::MAX
                }
            }
        };
        MovedFlow {
            state: self.state,
            read_ahead: self.read_ahead,
            has_ended_first: self.has_ended_first,
            unsent,
        }
    }

    /// `None` if the unsent data is missing.
    pub(crate) fn import(moved: &MovedFlow, attachments: &Incoming) -> Option<Self> {
        let bytes = attachments.bytes.get(moved.unsent.clone())?.to_vec();
        Some(Self {
            state: moved.state,
            method: Method::default(),
            read_ahead: moved.read_ahead,
            has_ended_first: moved.has_ended_first,
            unsent: (!bytes.is_empty()).then(|| Box::new(Unsent::Bytes { bytes, written: 0 })),
        })
    }

    fn copy(&mut self, from: &mut Side, to: &mut Side, buffer: &mut [u8], progress: &mut Progress) {
        let size = buffer.len().min(self.read_ahead.read_size());
        let buffer = &mut buffer[..size];
        match from.read(buffer) {
            Read::Bytes { count, last } => {
                self.read_ahead.record_read(count);
                if last {
                    self.state = FlowState::Ending;
                }
                self.method = self.method.after_copy(count == buffer.len());
                let bytes = &buffer[..count];
                // With `last`, the kernel sends the end of the stream in the same segment as these
                // bytes.
                let written = to.write(bytes, last);
                progress.add_written(written);
                progress.is_active = true;
                if written < count && !to.is_reset {
                    let bytes = bytes[written..].to_vec();
                    self.unsent = Some(Box::new(Unsent::Bytes { bytes, written: 0 }));
                }
            }
            Read::EndOfStream | Read::Reset => self.state = FlowState::Ending,
            Read::WouldBlock => {}
        }
    }

    /// A pipe, if the next data should be spliced and a pipe is free.
    fn pipe(&self, from: &Side, pipes: &mut Pipes) -> Option<Pipe> {
        match self.method {
            // A splice never gets past the mark of urgent data. A read does.
            Method::Splice { .. } if !from.has_urgent_data => pipes.take(),
            Method::Splice { .. } | Method::Copy { .. } => None,
        }
    }

    fn splice(
        &mut self,
        from: &mut Side,
        to: &mut Side,
        pipe: Pipe,
        pipes: &mut Pipes,
        progress: &mut Progress,
    ) {
        match from.splice_into(&pipe, self.read_ahead.read_size()) {
            Read::Bytes { count, .. } => {
                self.read_ahead.record_read(count);
                self.method = self.method.after_splice(count);
                progress.is_active = true;
                let written = to.splice_from(&pipe, count);
                progress.add_written(written);
                if written == count {
                    pipes.give_back(pipe);
                } else if !to.is_reset {
                    self.unsent = Some(Box::new(Unsent::Piped {
                        pipe,
                        left: count - written,
                    }));
                }
            }
            Read::EndOfStream => {
                // At the mark of urgent data a splice reports the end although more data follows.
                // Only a read can tell the difference.
                self.method = Method::default();
                pipes.give_back(pipe);
            }
            Read::Reset => {
                self.state = FlowState::Ending;
                pipes.give_back(pipe);
            }
            Read::WouldBlock => pipes.give_back(pipe),
        }
    }

    /// Returns whether all unsent data has been written.
    fn write_unsent(&mut self, to: &mut Side, pipes: &mut Pipes, progress: &mut Progress) -> bool {
        let Some(unsent) = &mut self.unsent else {
            return true;
        };
        let is_complete = match &mut **unsent {
            Unsent::Bytes { bytes, written } => {
                let rest = &bytes[*written..];
                let count = to.write(rest, self.state == FlowState::Ending);
                let is_complete = count == rest.len();
                *written += count;
                progress.add_written(count);
                is_complete
            }
            Unsent::Piped { pipe, left } => {
                let count = to.splice_from(pipe, *left);
                *left -= count;
                progress.add_written(count);
                *left == 0
            }
        };
        if is_complete
            && let Some(unsent) = self.unsent.take()
            && let Unsent::Piped { pipe, .. } = *unsent
        {
            pipes.give_back(pipe);
        }
        is_complete
    }
}

impl Method {
    fn after_copy(self, is_full: bool) -> Self {
        match self {
            Self::Copy { full } if is_full && full + 1 >= FULL_READS => Self::Splice { small: 0 },
            Self::Copy { full } if is_full => Self::Copy { full: full + 1 },
            Self::Copy { .. } => Self::Copy { full: 0 },
            // No pipe was free.
            Self::Splice { .. } if is_full => self,
            Self::Splice { .. } => Self::Copy { full: 0 },
        }
    }

    fn after_splice(self, count: usize) -> Self {
        match self {
            Self::Splice { .. } if count >= SMALL_SPLICE => Self::Splice { small: 0 },
            Self::Splice { small } if small + 1 < SMALL_SPLICES => {
                Self::Splice { small: small + 1 }
            }
            Self::Splice { .. } | Self::Copy { .. } => Self::Copy { full: 0 },
        }
    }
}

impl Default for Method {
    fn default() -> Self {
        Self::Copy { full: 0 }
    }
}

/// Size of a worker's buffer in bytes: the most that one read returns.
const BUFFER_SIZE: usize = 64 * 1024;

/// Reads of one direction before other connections get their turn.
const READS_PER_TURN: usize = 8;

/// A turn also ends after this many bytes. A small request waits for about one turn in each direction.
/// With half of this size, downloads lose about a tenth of their rate.
const BYTES_PER_TURN: u64 = 2 << 20;

/// A flow switches to splicing after this many full reads in a row.
const FULL_READS: u8 = 2;

/// Below this many bytes, two copies take less time than the two system calls of a splice.
const SMALL_SPLICE: usize = 16 * 1024;

/// A flow switches to copying after this many small splices in a row.
const SMALL_SPLICES: u8 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_reads_switch_to_splicing_and_small_splices_switch_back() {
        let mut method = Method::default();
        for _ in 0..FULL_READS {
            assert!(matches!(method, Method::Copy { .. }));
            method = method.after_copy(true);
        }
        assert!(matches!(method, Method::Splice { .. }));
        for _ in 1..SMALL_SPLICES {
            method = method.after_splice(SMALL_SPLICE - 1);
        }
        method = method.after_splice(SMALL_SPLICE);
        assert!(matches!(method, Method::Splice { small: 0 }));
        for _ in 0..SMALL_SPLICES {
            assert!(matches!(method, Method::Splice { .. }));
            method = method.after_splice(1);
        }
        assert_eq!(method, Method::default());
    }

    #[test]
    fn only_full_reads_in_a_row_switch_to_splicing() {
        let method = Method::default()
            .after_copy(true)
            .after_copy(false)
            .after_copy(true);
        assert!(matches!(method, Method::Copy { .. }));
    }
}

//! The bounded queue between the threads that log and the one that writes.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// The capacity of the log's queue, in lines. That is about 2 MB, more than a failover writes at
/// `debug`.
pub(super) const QUEUE_LINES: usize = 8192;
/// How long a process that ends waits for its log to be written, in case the reader is blocked.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The sending end of the queue.
#[derive(Debug, Clone)]
pub(super) struct Queue {
    lines: SyncSender<Vec<u8>>,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Lines in the queue, and the one that is being written.
    waiting: AtomicU64,
    dropped: AtomicU64,
}

/// A guard that, when it is dropped, waits until the log's queue is empty, for a second at most.
pub(super) struct Flush(Arc<Counts>);

impl Queue {
    /// Starts the thread that writes the log. It writes each line with one call, because the
    /// journal takes each call as one entry.
    pub(super) fn start(mut to: impl Write + Send + 'static) -> io::Result<(Self, Flush)> {
        let (lines, received) = sync_channel::<Vec<u8>>(QUEUE_LINES);
        let counts = Arc::new(Counts::default());
        let of_writer = Arc::clone(&counts);
        thread::Builder::new().name("log".into()).spawn(move || {
            for line in received {
                // A failure of the log can't be logged.
                let _ = to.write_all(&line);
                of_writer.waiting.fetch_sub(1, Ordering::Release);
            }
        })?;
        let flush = Flush(Arc::clone(&counts));
        Ok((Self { lines, counts }, flush))
    }

    /// Queues a line. Never blocks: if the queue is full, the line is dropped and counted.
    pub(super) fn push(&self, line: Vec<u8>) {
        self.counts.waiting.fetch_add(1, Ordering::Relaxed);
        if self.lines.try_send(line).is_err() {
            self.counts.waiting.fetch_sub(1, Ordering::Relaxed);
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Like [`push`](Self::push), for lines that come at a high rate. They leave half of the queue to
    /// the others.
    pub(super) fn push_frequent(&self, line: Vec<u8>) {
        if self.counts.waiting.load(Ordering::Relaxed) < QUEUE_LINES as u64 / 2 {
            self.push(line);
        } else {
            self.count_dropped(1);
        }
    }

    pub(super) fn count_dropped(&self, lines: u64) {
        self.counts.dropped.fetch_add(lines, Ordering::Relaxed);
    }

    pub(super) fn dropped(&self) -> u64 {
        self.counts.dropped.load(Ordering::Relaxed)
    }
}

impl Drop for Flush {
    #[expect(
        clippy::disallowed_methods,
        reason = "only at the end of the process; a signal would cost time for each line"
    )]
    fn drop(&mut self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while self.0.waiting.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_lines_leave_room_for_an_event_and_are_counted_when_dropped() {
        let (lines, written) = sync_channel(QUEUE_LINES);
        let queue = Queue {
            lines,
            counts: Arc::default(),
        };
        for _ in 0..2 * QUEUE_LINES {
            queue.push_frequent(b"connection".into());
        }
        queue.push(b"event".into());
        let written: Vec<_> = written.try_iter().collect();
        assert_eq!(written.last().unwrap(), b"event");
        assert_eq!(
            queue.dropped() as usize + written.len(),
            2 * QUEUE_LINES + 1
        );
    }
}

//! A connection on which a health check and a backend take turns.

use std::task::Poll;

use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use super::failure::{of_io_error, wrong_answer};
use super::stream::{Stream, close_later, until};
use chinthe_model::CheckFailure;

/// The longest part of an answer that is compared, in bytes. The same as haproxy's buffer.
pub(crate) const LONGEST_ANSWER: usize = 16 * 1024;

/// The most bytes that are read after the verdict. A backend that sends more gets a reset.
const LONGEST_REST: u64 = 256 * 1024;

pub(crate) struct Conversation {
    stream: Box<dyn Stream>,
    /// What the backend has sent since this side last sent something.
    answer: Vec<u8>,
    /// Why no further bytes arrive.
    end: Option<CheckFailure>,
    /// Every operation fails after this time.
    deadline: Instant,
}

impl Conversation {
    pub(crate) fn new(stream: Box<dyn Stream>, deadline: Instant) -> Self {
        Self {
            stream,
            answer: Vec::new(),
            end: None,
            deadline,
        }
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) -> Result<(), CheckFailure> {
        self.answer.clear();
        let write = async {
            self.stream.write_all(bytes).await.map_err(of_io_error)?;
            self.stream.flush().await.map_err(of_io_error)
        };
        until(self.deadline, write).await
    }

    /// Continues with TLS.
    pub(crate) async fn encrypt<F>(
        &mut self,
        handshake: impl FnOnce(Box<dyn Stream>) -> F,
    ) -> Result<(), CheckFailure>
    where
        F: Future<Output = Result<Box<dyn Stream>, CheckFailure>>,
    {
        let plain = std::mem::replace(&mut self.stream, Box::new(io::empty()));
        self.stream = until(self.deadline, handshake(plain)).await?;
        Ok(())
    }

    /// Closes the connection, and continues on another one.
    pub(crate) fn replace(&mut self, next: Self) {
        std::mem::replace(self, next).close();
    }

    /// Reads until `judge` has a result. It gets the answer so far, which is never empty, and
    /// whether that is the whole answer: the connection has ended in any way, or `limit` bytes have
    /// arrived.
    ///
    /// The error is the reason why there is no result.
    pub(crate) async fn judge<T>(
        &mut self,
        limit: usize,
        judge: impl Fn(&[u8], bool) -> Poll<T>,
    ) -> Result<T, CheckFailure> {
        loop {
            let is_whole = self.end.is_some() || self.answer.len() >= limit;
            if !self.answer.is_empty()
                && let Poll::Ready(result) = judge(&self.answer, is_whole)
            {
                return Ok(result);
            }
            if is_whole {
                return Err(self.end.clone().unwrap_or(CheckFailure::Closed));
            }
            let mut room = (&mut self.stream).take((limit - self.answer.len()) as u64);
            self.answer.reserve(1024);
            self.end = match timeout_at(self.deadline, room.read_buf(&mut self.answer)).await {
                Ok(Ok(0)) => Some(CheckFailure::Closed),
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(of_io_error(error)),
                Err(_elapsed) => return Err(CheckFailure::Timeout),
            };
        }
    }

    /// Reads until the answer is complete. If that does not happen, the beginning of the answer is
    /// the reason.
    pub(crate) async fn receive(
        &mut self,
        is_complete: impl Fn(&[u8]) -> bool,
    ) -> Result<&[u8], CheckFailure> {
        let judge = |answer: &[u8], _| {
            if is_complete(answer) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        };
        match self.judge(LONGEST_ANSWER, judge).await {
            Ok(()) => Ok(&self.answer),
            Err(failure) => Err(if self.answer.is_empty() {
                failure
            } else {
                self.unexpected()
            }),
        }
    }

    /// What has been received since this side last sent something.
    pub(crate) fn answer(&self) -> &[u8] {
        &self.answer
    }

    /// The failure for an answer that is not the right one.
    pub(crate) fn unexpected(&self) -> CheckFailure {
        wrong_answer(&self.answer)
    }

    /// Ends the connection in an orderly way, because some servers log or count the others.
    pub(crate) fn close(self) {
        let Self { mut stream, .. } = self;
        close_later(async move {
            // Closing a socket with unread data would send a reset.
            let _ = stream.shutdown().await;
            let _ = io::copy(&mut stream.take(LONGEST_REST), &mut io::sink()).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_end_of_a_check_reads_a_page_but_not_an_endless_reply() {
        for (length, is_read) in [(100_000, true), (1_000_000, false)] {
            let (ours, mut backend) = io::duplex(4096);
            Conversation::new(Box::new(ours), Instant::now()).close();
            let written = backend.write_all(&vec![0; length]).await;
            assert_eq!(written.is_ok(), is_read, "{length}");
        }
    }
}

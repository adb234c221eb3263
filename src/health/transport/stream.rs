//! A connection with or without TLS, and the time limits for work on it.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout, timeout_at};

use chinthe_model::CheckFailure;

/// A connection, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Fails with a timeout if `work` has not ended at `deadline`.
pub(crate) async fn until<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, CheckFailure>>,
) -> Result<T, CheckFailure> {
    timeout_at(deadline, work)
        .await
        .unwrap_or(Err(CheckFailure::Timeout))
}

/// Carries out the end of a connection in the background, so that the result of the check does not
/// wait for it.
pub(crate) fn close_later(end: impl Future<Output = ()> + Send + 'static) {
    /// For backends that keep the connection open.
    const LONGEST_END: Duration = Duration::from_secs(1);
    tokio::spawn(timeout(LONGEST_END, end));
}

//! The runtime for HTTP clients that are called from synchronous code.

/// Runs the future of an HTTP client in a runtime of its own. Fails if that can't start.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(tokio::task::LocalSet::new().run_until(work));
    // Unlike a drop of the runtime, this doesn't wait for a DNS lookup that is still running.
    runtime.shutdown_background();
    Ok(result)
}

//! Runs one instance of chitchat after the other: when one fails, the next one starts after a
//! pause.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Report;
use super::context::Context;
use super::instance::{self, Failure, InstanceExit};
use super::limits::MAX_GENERATION;

/// Returns the time in milliseconds since the epoch.
pub(super) type WallClock = Box<dyn Fn() -> u64 + Send + Sync>;

/// The pause after the first failure. It doubles with each failure that follows soon.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// After an instance that ran this long, the pause is the first one again.
const LONG_RUN: Duration = Duration::from_secs(60);

/// Runs until the node leaves or the handle is dropped.
pub(super) async fn run(
    context: Arc<Context>,
    clock: WallClock,
    address: watch::Receiver<SocketAddr>,
    mut leave: watch::Receiver<Option<Duration>>,
) {
    let mut pause = FIRST_PAUSE;
    let mut restarts = 0;
    // The highest generation of this node so far.
    let mut generation = 0;
    loop {
        let started_at = Instant::now();
        // The time of day if possible, and always higher than all generations before.
        generation = clock().min(MAX_GENERATION).max(generation + 1);
        // In a task of its own, so that a panic ends only this instance.
        let instance = instance::run(
            Arc::clone(&context),
            generation,
            address.clone(),
            leave.clone(),
        );
        let cause = match tokio::spawn(instance).await {
            Ok(Ok(InstanceExit::Left)) => return,
            Ok(Ok(InstanceExit::Moved)) => continue,
            Ok(Err(failure)) => {
                if let Failure::Outranked(other) = failure {
                    generation = generation.max(other);
                }
                failure.to_string()
            }
            Err(panic) => panic.to_string(),
        };
        restarts += 1;
        (context.report)(Report::Died { restarts });
        if started_at.elapsed() >= LONG_RUN {
            pause = FIRST_PAUSE;
        }
        tracing::error!(
            cause,
            restarts,
            ?pause,
            "gossip has failed and will be restarted"
        );
        tokio::select! {
            // The node leaves. No instance is there to tell the others.
            _ = leave.changed() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

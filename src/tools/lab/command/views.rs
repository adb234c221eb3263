//! `chinthe lab --script views`: the health views move the VIP, and a backend's limit holds through
//! that move.

use std::time::Duration;

use super::runner::Runner;
use super::script::{Action, Expectation};
use crate::cluster::settings::DATABASE_LIMIT;
use crate::error::LabError;
use crate::system::wait::pause;

/// The smallest number of nodes: the VIP moves once.
pub(crate) const NODES: usize = 2;
/// The smallest number of web servers: the holder loses one.
pub(crate) const BACKENDS: usize = 2;

/// The time limit for the start, and for the move, which needs 15 s.
const TIMEOUT: Duration = Duration::from_secs(40);
/// The time in which a node that ignored the limit would have connected its clients.
const QUEUE_TIME: Duration = Duration::from_secs(2);

/// Runs the script in a lab with [`ConfigSource::Views`](crate::ConfigSource::Views). Returns a
/// summary in one sentence.
pub(crate) fn run(runner: &mut Runner) -> Result<String, LabError> {
    let holder = |name: &str| Action::Expect(Expectation::Holder(name.into()), TIMEOUT);
    runner.start_client()?;
    runner.print("Each node checks the web servers, and the nodes share their views by gossip.");
    runner.perform(&holder("ha1"))?;

    runner.print(&format!(
        "web2 also runs a database, whose backend has max_connections = {DATABASE_LIMIT}."
    ));
    let mut first = runner.lab.idle_clients(DATABASE_LIMIT)?;
    first.await_replies()?;
    runner.print(&format!(
        "{DATABASE_LIMIT} clients are connected to it through ha1"
    ));

    runner.print("Now ha1 alone loses its way to web1. That counts when it has lasted for 15 s.");
    runner.perform(&Action::Cut {
        from: "ha1".into(),
        to: "web1".into(),
    })?;
    runner.perform(&holder("ha2"))?;
    runner.perform(&Action::Command("explain".into(), vec!["vi_1".into()]))?;

    runner.print(&format!(
        "The database's clients stay on ha1. Now {DATABASE_LIMIT} more arrive at ha2."
    ));
    let mut second = runner.lab.idle_clients(DATABASE_LIMIT)?;
    pause(QUEUE_TIME);
    check_limit(runner)?;
    runner.print("they wait, because the limit counts for the whole cluster");
    drop(first);
    second.await_replies()?;
    runner.print("the first clients have left, and the waiting ones are connected");

    let most = check_limit(runner)?;
    runner.finish()?;
    Ok(format!(
        "the VIP went to a node that reaches all web servers; the database had {most} connections at most."
    ))
}

/// The most connections that the database has had at once. Fails if they exceed its limit.
fn check_limit(runner: &Runner) -> Result<usize, LabError> {
    let most = runner.lab.web("web2")?.most_sessions();
    if most > DATABASE_LIMIT {
        return Err(LabError::Other(format!(
            "the database has had {most} connections, and its limit is {DATABASE_LIMIT}"
        )));
    }
    Ok(most)
}

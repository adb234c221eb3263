//! Open connections whose clients are a process of their own. With the servers' ends, one process
//! would have too many open files.

use std::env;
use std::error::Error;
use std::io::{self, BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, ExitCode, Stdio};
use std::time::Instant;

use chinthe_lab::{Lab, Sessions, holds_within};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::echo::assert_all_survive;
use crate::support::harness::Outcome;

/// The variable with the number of connections. It makes this test program the clients' process.
const COUNT: &str = "CHINTHE_TEST_SESSIONS";

/// The test's handle on the process.
pub(crate) struct SessionProcess {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl SessionProcess {
    /// Returns when all connections work.
    pub(crate) fn start(lab: &Lab, count: usize) -> Result<Self, Box<dyn Error>> {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )?;
        let mut command = lab.machine("client")?.command(env::current_exe()?);
        command
            .env(COUNT, count.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let answers = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines();
        let mut process = Self { child, answers };
        process.await_progress()?;
        Ok(process)
    }

    /// Waits until data has passed on all connections that are in use.
    pub(crate) fn await_progress(&mut self) -> Outcome {
        writeln!(self.child.stdin.as_ref().ok_or("no pipe")?)?;
        assert_eq!(
            self.answers.next().transpose()?.as_deref(),
            Some("true"),
            "all connections continue"
        );
        Ok(())
    }

    /// Lets the process run [`assert_all_survive`], and fails if it does.
    pub(crate) fn finish(mut self) -> Outcome {
        assert!(self.child.wait()?.success(), "connections have ended");
        Ok(())
    }
}

/// Runs the clients if this process was started for that. Each line of the input asks for their
/// progress, and its end closes them.
pub(crate) fn main() -> Option<ExitCode> {
    let sessions =
        Sessions::open(env::var(COUNT).ok()?.parse().ok()?).expect("the connections open");
    for _ in io::stdin().lines().map_while(Result::ok) {
        let since = Instant::now();
        println!(
            "{}",
            holds_within(WAIT_TIMEOUT, || sessions.have_progressed_since(since))
        );
    }
    assert_all_survive(sessions);
    Some(ExitCode::SUCCESS)
}

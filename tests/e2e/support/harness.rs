//! Runs each test in its own process, most of them in a sandbox.

use std::env;
use std::error::Error;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use chinthe_lab::{Sandbox, enter, holds_within, show_logs};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::support::{admission, host};

/// The result of a test. An error fails it, like a panic.
pub(crate) type Outcome = Result<(), Box<dyn Error>>;

/// Makes a [`Test`] of a function, whose name is the sentence that it proves. `test_fn!(name)` runs
/// inside a sandbox, and `test_fn!(outside name)` starts labs of its own.
macro_rules! test_fn {
    (outside $body:ident) => {
        Test::outside(concat!(module_path!(), "::", stringify!($body)), $body)
    };
    ($($body:ident)::+) => {
        Test::inside(concat!(module_path!(), $("::", stringify!($body)),+), $($body)::+)
    };
}
pub(crate) use test_fn;

/// A test, and how the harness runs it.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Test {
    /// The path of the test's function, with the name of this crate.
    path: &'static str,
    body: Body,
    timeout: Duration,
    alone: bool,
    is_long: bool,
    rewrites_packets: bool,
    is_in_user_namespace: bool,
}

#[derive(Clone, Copy)]
enum Body {
    Inside(fn(Sandbox) -> Outcome),
    Outside(fn() -> Outcome),
    Seeded(fn(Sandbox, u64) -> Outcome, u64),
}

impl Test {
    /// A test inside a sandbox.
    pub(crate) const fn inside(path: &'static str, body: fn(Sandbox) -> Outcome) -> Self {
        Self::new(path, Body::Inside(body))
    }

    /// A test that starts labs from outside.
    pub(crate) const fn outside(path: &'static str, body: fn() -> Outcome) -> Self {
        Self::new(path, Body::Outside(body))
    }

    /// A test inside a sandbox that gets a seed. Its name ends with the seed.
    pub(crate) const fn seeded(
        path: &'static str,
        body: fn(Sandbox, u64) -> Outcome,
        seed: u64,
    ) -> Self {
        Self::new(path, Body::Seeded(body, seed))
    }

    const fn new(path: &'static str, body: Body) -> Self {
        Self {
            path,
            body,
            timeout: USUAL_TIMEOUT,
            alone: false,
            is_long: false,
            rewrites_packets: false,
            is_in_user_namespace: false,
        }
    }

    fn name(&self) -> String {
        let path = self
            .path
            .trim_start_matches(concat!(env!("CARGO_CRATE_NAME"), "::"));
        match self.body {
            Body::Seeded(_, seed) => format!("{path}::seed_{seed}"),
            Body::Inside(_) | Body::Outside(_) => path.to_owned(),
        }
    }

    /// Changes the time limit.
    pub(crate) const fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Leaves the test to `tests/run --long`, which passes `--ignored`: it is a variant of another
    /// test, needs a database or a browser, or takes long.
    pub(crate) const fn long(self) -> Self {
        Self {
            is_long: true,
            ..self
        }
    }

    /// A long test that needs the machine alone: it has a flood, thousands of connections or many
    /// nodes, or it measures time.
    pub(crate) const fn heavy(self) -> Self {
        Self {
            alone: true,
            ..self.long()
        }
    }

    /// Runs the test like an unprivileged container, also for root.
    pub(crate) const fn in_user_namespace(self) -> Self {
        Self {
            is_in_user_namespace: true,
            ..self
        }
    }

    /// Skips the test where [`Sandbox::forbids_packet_rewriting`].
    pub(crate) const fn rewrites_packets(self) -> Self {
        Self {
            rewrites_packets: true,
            ..self
        }
    }
}

/// The default time limit, after which a test is killed with all its processes. It only ends a test
/// that hangs: each wait has a limit of its own.
const USUAL_TIMEOUT: Duration = Duration::from_secs(300);

/// The first argument of a test's process. The second one is the test's name.
const RUN_ONE: &str = "--run-one";

/// Instead of a test's name: only check whether a sandbox can be entered, and print
/// [`NO_REWRITING`] if that applies.
const PROBE: &str = "--probe";

/// The reason to skip a test that [rewrites packets](Test::rewrites_packets).
const NO_REWRITING: &str =
    "without root, this kernel forbids nftables rules that rewrite packets; run the tests as root";

/// Set this variable to 1 to fail instead of skipping tests with missing programs.
const REQUIRE: &str = "CHINTHE_REQUIRE_PEERS";

/// The largest recorded output of a test in bytes.
const MOST_OUTPUT: u64 = 4 * 1024 * 1024;

/// The beginning of the line with which a test reports that it can't run here.
const SKIPPED: &str = "skipped: ";

/// Whether tests with missing programs fail instead of being skipped.
pub(crate) fn peers_are_required() -> bool {
    env::var(REQUIRE).is_ok_and(|value| value == "1")
}

/// The duration of an endurance test: `CHINTHE_ENDURANCE_SECONDS`, or 20 s.
pub(crate) fn endurance() -> Result<Duration, Box<dyn Error>> {
    Ok(Duration::from_secs(
        env::var("CHINTHE_ENDURANCE_SECONDS").map_or(Ok(20), |text| text.parse())?,
    ))
}

/// Whether a program is installed. Without it the test has to be skipped, or fails if such programs
/// are required.
pub(crate) fn is_installed(program: &str, package: &str) -> bool {
    let search = Command::new("sh")
        .args(["-c", "command -v \"$0\"", program])
        .stdout(Stdio::null())
        .status();
    let is_found = search.is_ok_and(|status| status.success());
    if !is_found {
        assert!(!peers_are_required(), "{program} is missing");
        println!("{SKIPPED}{program} is missing; to install it: sudo apt-get install {package}");
    }
    is_found
}

/// Runs the tests that the command line selects.
pub(crate) fn main(tests: &[Test]) -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [first, name] = &arguments[..]
        && first == RUN_ONE
    {
        return run_one(tests, name);
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads = if arguments.nocapture {
        Some(1)
    } else {
        arguments.test_threads.or(Some(admission::most_at_once()))
    };
    let shows_output = arguments.nocapture;
    let mut tests = tests.to_vec();
    tests.sort_by_key(|test| test.alone);
    let trials = tests.into_iter().map(|test| {
        Trial::ignorable_test(test.name(), move || run_trial(&test, shows_output))
            .with_ignored_flag(test.is_long)
    });
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

/// Runs a test when the machine is free for it.
fn run_trial(test: &Test, shows_output: bool) -> Result<Completion, Failed> {
    static SANDBOXES: LazyLock<Result<String, String>> = LazyLock::new(check_sandboxes);
    match &*SANDBOXES {
        Err(reason) if peers_are_required() => return Err(reason.into()),
        // The summary of `tests/run` collects reasons of one line.
        Err(reason) => {
            return Ok(Completion::ignored_with(
                SKIPPED.to_owned() + &reason.trim().replace('\n', "; "),
            ));
        }
        Ok(output) if test.rewrites_packets && output.contains(NO_REWRITING) => {
            return Ok(Completion::ignored_with(SKIPPED.to_owned() + NO_REWRITING));
        }
        Ok(_) => {}
    }
    let run = || run_process(test, shows_output);
    let output = if test.alone {
        admission::alone(run)
    } else {
        admission::beside_others(run)
    }?;
    Ok(output
        .lines()
        .find(|line| line.starts_with(SKIPPED))
        .map_or(Completion::Completed, Completion::ignored_with))
}

/// Runs a single test in this process.
fn run_one(tests: &[Test], name: &str) -> ExitCode {
    // The test ends with the test program, and each lab ends with its test.
    if set_parent_process_death_signal(Some(Signal::KILL)).is_err() {
        return ExitCode::FAILURE;
    }
    let body = if name == PROBE {
        Body::Inside(|sandbox| {
            if sandbox.forbids_packet_rewriting() {
                println!("{NO_REWRITING}");
            }
            Ok(())
        })
    } else if let Some(test) = tests.iter().find(|test| test.name() == name) {
        test.body
    } else {
        eprintln!("there is no test called {name}");
        return ExitCode::FAILURE;
    };
    match body {
        Body::Outside(body) => verdict(body),
        Body::Inside(body) => verdict_in_sandbox(body),
        Body::Seeded(body, seed) => verdict_in_sandbox(|sandbox| body(sandbox, seed)),
    }
}

fn verdict_in_sandbox(body: impl FnOnce(Sandbox) -> Outcome) -> ExitCode {
    let inside = |mut sandbox: Sandbox| {
        // Clients and web servers are threads of this process.
        chinthe_proxy::grow_descriptor_table();
        sandbox.prepare_hosts_with(host::prepare);
        let status = verdict(|| body(sandbox));
        if status == ExitCode::SUCCESS {
            return 0;
        }
        // A test that failed before its lab started has no logs.
        let _ = show_logs(&mut io::stderr());
        1
    };
    enter(inside).unwrap_or_else(|e| {
        eprintln!("{e}");
        ExitCode::FAILURE
    })
}

fn verdict(body: impl FnOnce() -> Outcome) -> ExitCode {
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(e)) => {
            eprintln!("error: {e}");
            ExitCode::FAILURE
        }
        // The panic is already printed.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Checks whether this host allows sandboxes. Returns the output of [`PROBE`]; the error is the
/// reason.
fn check_sandboxes() -> Result<String, String> {
    let output = Command::new(own_program())
        .args([RUN_ONE, PROBE])
        .output()
        .map_err(|e| e.to_string())?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// Runs the process of a test, and kills it after the time limit. Returns its output, also as the
/// error.
fn run_process(test: &Test, shows_output: bool) -> Result<String, String> {
    let (reader, writer) = io::pipe().map_err(|e| e.to_string())?;
    let mut command = Command::new(own_program());
    if test.is_in_user_namespace {
        command = Command::new("unshare");
        command.arg("--map-root-user").arg(own_program());
    }
    command.args([RUN_ONE, &test.name()]).stdin(Stdio::null());
    if shows_output {
        drop(writer);
    } else {
        command
            .stdout(writer.try_clone().map_err(|e| e.to_string())?)
            .stderr(writer);
    }
    let mut child = command.spawn().map_err(|e| e.to_string())?;
    drop(command);
    let listener = thread::spawn(move || {
        let mut output = Vec::new();
        let mut reader = reader;
        // Further output is read and dropped, because a full pipe would block the test.
        let _ = reader.by_ref().take(MOST_OUTPUT).read_to_end(&mut output);
        let _ = io::copy(&mut reader, &mut io::sink());
        String::from_utf8_lossy(&output).into_owned()
    });
    let passed = finish(&mut child, test.timeout);
    let output = listener.join().unwrap_or_default();
    match passed {
        Some(true) => Ok(output),
        Some(false) => Err(output),
        None => Err(format!("{output}\nkilled after {:?}", test.timeout)),
    }
}

/// Whether the process succeeded; `None` if it was killed.
fn finish(child: &mut Child, timeout: Duration) -> Option<bool> {
    let mut passed = None;
    holds_within(timeout, || {
        passed = child
            .try_wait()
            .ok()
            .flatten()
            .map(|status| status.success());
        passed.is_some()
    });
    if passed.is_none() {
        // An error means that it has already ended.
        let _ = child.kill();
        let _ = child.wait();
    }
    passed
}

fn own_program() -> std::path::PathBuf {
    env::current_exe().expect("the kernel tells every process its program")
}

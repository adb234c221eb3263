//! Runs each test in its own process, most of them in a sandbox.

use std::env;
use std::error::Error;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use chinthe::lab::{Sandbox, enter, holds_within, show_logs};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::host;

/// The result of a test. An error fails it, like a panic.
pub(crate) type Outcome = Result<(), Box<dyn Error>>;

/// A test. Its name is the sentence that it proves.
#[derive(Clone, Copy)]
pub(crate) struct Test {
    name: &'static str,
    body: Body,
    timeout: Duration,
    alone: bool,
}

#[derive(Clone, Copy)]
enum Body {
    Inside(fn(Sandbox) -> Outcome),
    Outside(fn() -> Outcome),
}

impl Test {
    /// A test inside a sandbox.
    pub(crate) const fn inside(name: &'static str, body: fn(Sandbox) -> Outcome) -> Self {
        Self { name, body: Body::Inside(body), timeout: USUAL_TIMEOUT, alone: false }
    }

    /// A test that starts labs from outside.
    pub(crate) const fn outside(name: &'static str, body: fn() -> Outcome) -> Self {
        Self { name, body: Body::Outside(body), timeout: USUAL_TIMEOUT, alone: false }
    }

    /// Changes the time limit.
    #[allow(dead_code, reason = "for tests that wait for a lease or a script to run out")]
    pub(crate) const fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Runs the test after all others and alone, because it keeps every core busy.
    pub(crate) const fn alone(self) -> Self {
        Self { alone: true, ..self }
    }
}

/// The default time limit. A test that takes longer is killed with all its processes.
const USUAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The first argument of a test's process. The second one is the test's name.
const RUN_ONE: &str = "--run-one";

/// Instead of a test's name: only check whether a sandbox can be entered.
const PROBE: &str = "--probe";

/// Set this variable to 1 to fail instead of skipping tests with missing programs.
const REQUIRE: &str = "CHINTHE_REQUIRE_PEERS";

/// The largest recorded output of a test in bytes.
const MOST_OUTPUT: u64 = 4 * 1024 * 1024;

/// The command line.
struct Options {
    filters: Vec<String>,
    list: bool,
    show_output: bool,
    jobs: usize,
}

/// Whether tests with missing programs fail instead of being skipped.
pub(crate) fn peers_are_required() -> bool {
    env::var(REQUIRE).is_ok_and(|value| value == "1")
}

/// Whether a program is installed. Without it the test has to be skipped, or fails if such programs are required.
pub(crate) fn is_installed(program: &str, package: &str) -> bool {
    let search = Command::new("sh").args(["-c", "command -v \"$0\"", program]).stdout(Stdio::null()).status();
    let is_found = search.is_ok_and(|status| status.success());
    if !is_found {
        assert!(!peers_are_required(), "{program} is missing");
        println!("skipped: {program} is missing; to install it: sudo apt-get install {package}");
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
    let options = Options::read(arguments);
    let chosen: Vec<Test> = tests.iter().filter(|test| options.chooses(test.name)).copied().collect();
    if options.list {
        for test in &chosen {
            println!("{}: test", test.name);
        }
        return ExitCode::SUCCESS;
    }
    if let Err(reason) = sandboxes_work() {
        println!("{reason}");
        let required = peers_are_required();
        println!("\n0 passed, {} {}", chosen.len(), if required { "failed" } else { "skipped" });
        return if required { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    run_all(&chosen, tests.len(), &options)
}

impl Options {
    fn read(arguments: Vec<String>) -> Self {
        let mut options = Self { filters: Vec::new(), list: false, show_output: false, jobs: 2 };
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--list" => options.list = true,
                "--nocapture" | "--no-capture" => options.show_output = true,
                "--jobs" | "--test-threads" => {
                    options.jobs = arguments.next().and_then(|n| n.parse().ok()).unwrap_or(1).max(1);
                }
                // Options of Rust's own harness, which `cargo test -- …` also passes to this program.
                flag if flag.starts_with('-') => {}
                _ => options.filters.push(argument),
            }
        }
        if options.show_output {
            options.jobs = 1;
        }
        options
    }

    fn chooses(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter.as_str()))
    }
}

/// Runs a single test in this process.
fn run_one(tests: &[Test], name: &str) -> ExitCode {
    // The test ends with the test program, and each lab ends with its test.
    if set_parent_process_death_signal(Some(Signal::KILL)).is_err() {
        return ExitCode::FAILURE;
    }
    let body = if name == PROBE {
        Body::Inside(|_| Ok(()))
    } else if let Some(test) = tests.iter().find(|test| test.name == name) {
        test.body
    } else {
        eprintln!("there is no test called {name}");
        return ExitCode::FAILURE;
    };
    match body {
        Body::Outside(body) => verdict(body),
        Body::Inside(body) => {
            let inside = |mut sandbox: Sandbox| {
                sandbox.prepare_hosts_with(host::prepare);
                let status = verdict(|| body(sandbox));
                if status == ExitCode::SUCCESS {
                    return 0;
                }
                // A test that failed before its lab started has no logs.
                let _ = show_logs(&mut io::stderr());
                1
            };
            enter(None, inside).unwrap_or_else(|e| {
                eprintln!("{e}");
                ExitCode::FAILURE
            })
        }
    }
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

/// Checks whether this host allows sandboxes. The error is the reason.
fn sandboxes_work() -> Result<(), String> {
    let output = Command::new(own_program()).args([RUN_ONE, PROBE]).output().map_err(|e| e.to_string())?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn run_all(chosen: &[Test], all: usize, options: &Options) -> ExitCode {
    println!("running {} end-to-end tests, {} at a time", chosen.len(), options.jobs);
    let began = Instant::now();
    let results = Mutex::new((0, Vec::new()));
    let (alone, together): (Vec<&Test>, Vec<&Test>) = chosen.iter().partition(|test| test.alone);
    for (tests, jobs) in [(together, options.jobs), (alone, 1)] {
        run_beside(&tests, jobs, options.show_output, &results);
    }
    let (passed, failed) = results.into_inner().unwrap_or_else(PoisonError::into_inner);
    for (name, output) in &failed {
        println!("\n---- {name} ----\n{output}");
    }
    if !failed.is_empty() {
        println!("\nfailed:");
        for (name, _) in &failed {
            println!("    {name}");
        }
    }
    let (filtered, time) = (all - chosen.len(), began.elapsed().as_secs_f32());
    println!("\n{passed} passed, {} failed, {filtered} filtered out, in {time:.1} s", failed.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs `jobs` tests at a time. Returns the number of passed tests and the output of the others.
fn run_beside(
    tests: &[&Test],
    jobs: usize,
    show_output: bool,
    results: &Mutex<(usize, Vec<(&'static str, String)>)>,
) {
    let left = Mutex::new(tests.iter());
    // A function, so that the lock isn't held during the loop's body.
    let next = || locked(&left).next();
    thread::scope(|scope| {
        for _ in 0..jobs {
            // The threads wait for their tests, because a test dies with the thread that started it.
            scope.spawn(|| {
                while let Some(test) = next() {
                    let began = Instant::now();
                    let outcome = run_process(test, show_output);
                    let time = began.elapsed().as_secs_f32();
                    let mut results = locked(results);
                    match outcome {
                        Ok(()) => {
                            results.0 += 1;
                            println!("test {} ... ok ({time:.1} s)", test.name);
                        }
                        Err(output) => {
                            println!("test {} ... FAILED ({time:.1} s)", test.name);
                            results.1.push((test.name, output));
                        }
                    }
                }
            });
        }
    });
}

/// Runs the process of a test, and kills it after the time limit. The error is its output.
fn run_process(test: &Test, show_output: bool) -> Result<(), String> {
    let (heard, speak) = io::pipe().map_err(|e| e.to_string())?;
    let mut command = Command::new(own_program());
    command.args([RUN_ONE, test.name]).stdin(Stdio::null());
    if show_output {
        // The test has no input.
        drop(speak);
    } else {
        command.stdout(speak.try_clone().map_err(|e| e.to_string())?).stderr(speak);
    }
    let mut child = command.spawn().map_err(|e| e.to_string())?;
    drop(command);
    let listener = thread::spawn(move || {
        let mut output = Vec::new();
        let mut heard = heard;
        // Further output is read and dropped, because a full pipe would block the test.
        let _ = heard.by_ref().take(MOST_OUTPUT).read_to_end(&mut output);
        let _ = io::copy(&mut heard, &mut io::sink());
        String::from_utf8_lossy(&output).into_owned()
    });
    let passed = finish(&mut child, test.timeout);
    let output = listener.join().unwrap_or_default();
    match passed {
        Some(true) => Ok(()),
        Some(false) => Err(output),
        None => Err(format!("{output}\nkilled after {:?}", test.timeout)),
    }
}

/// Whether the process succeeded; `None` if it was killed.
fn finish(child: &mut Child, timeout: Duration) -> Option<bool> {
    let mut passed = None;
    holds_within(timeout, || {
        passed = child.try_wait().ok().flatten().map(|status| status.success());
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

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    // The counters are valid after a panic, too.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

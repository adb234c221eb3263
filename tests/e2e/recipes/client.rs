//! A client that runs a real program again and again, and the interruptions that it sees.

use std::collections::BTreeSet;
use std::error::Error;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::Lab;

use super::wait_for;
use crate::support::harness::Outcome;

/// The time from the start of one request to the start of the next. A request doesn't wait for
/// earlier ones.
const INTERVAL: Duration = Duration::from_millis(200);

/// A request is ended after this many seconds.
const TIMEOUT: &str = "5";

/// A client is served when this many requests in a row have succeeded.
const IN_A_ROW: usize = 10;

struct Request {
    began: Instant,
    /// The end, and the program's output or its error. `None` while it runs.
    result: Option<(Instant, Result<String, String>)>,
}

impl Request {
    fn answer(&self) -> Option<&String> {
        self.result.as_ref()?.1.as_ref().ok()
    }
}

/// A client. It ends when it is dropped.
pub(super) struct Client {
    name: &'static str,
    /// By number.
    requests: Arc<Mutex<Vec<Request>>>,
}

fn lock(requests: &Mutex<Vec<Request>>) -> MutexGuard<'_, Vec<Request>> {
    requests.lock().expect("no thread panics with the lock")
}

impl Client {
    /// Starts a client. Each request runs `script` with its number in `$NUMBER`, and has succeeded
    /// if the exit status is 0.
    pub(super) fn start(
        lab: &Lab,
        name: &'static str,
        script: &str,
    ) -> Result<Self, Box<dyn Error>> {
        let mut command = lab.machine("client")?.command("timeout");
        command
            .args([TIMEOUT, "sh", "-c", script])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let client = Self {
            name,
            requests: Arc::default(),
        };
        let weak = Arc::downgrade(&client.requests);
        thread::spawn(move || {
            for number in 0_usize.. {
                let Some(requests) = weak.upgrade() else {
                    break;
                };
                lock(&requests).push(Request {
                    began: Instant::now(),
                    result: None,
                });
                let child = command.env("NUMBER", number.to_string()).spawn();
                let weak = weak.clone();
                drop(requests);
                thread::spawn(move || {
                    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
                    let result = match child.and_then(Child::wait_with_output) {
                        Ok(output) if output.status.success() => Ok(text(&output.stdout)),
                        Ok(output) => Err(format!("{}: {}", output.status, text(&output.stderr))),
                        Err(e) => Err(e.to_string()),
                    };
                    if let Some(requests) = weak.upgrade() {
                        lock(&requests)[number].result = Some((Instant::now(), result));
                    }
                });
                #[expect(
                    clippy::disallowed_methods,
                    reason = "this sets the rate of the requests"
                )]
                thread::sleep(INTERVAL);
            }
        });
        client.await_served()?;
        Ok(client)
    }

    /// Waits for a row of new requests that succeed, and for the end of all earlier ones. Returns
    /// the different answers in the row.
    fn await_served(&self) -> Result<BTreeSet<String>, Box<dyn Error>> {
        let first = lock(&self.requests).len();
        wait_for(&format!("the client `{}` to be served", self.name), || {
            let requests = lock(&self.requests);
            let ended = requests
                .iter()
                .take_while(|request| request.result.is_some())
                .count();
            let row = requests[..ended].iter().skip(first).rev().take(IN_A_ROW);
            let answers: Vec<String> = row.map_while(Request::answer).cloned().collect();
            if answers.len() == IN_A_ROW {
                return Ok(answers.into_iter().collect());
            }
            let error = requests
                .iter()
                .rev()
                .find_map(|request| request.result.as_ref()?.1.clone().err());
            Err(error.unwrap_or_default().into())
        })
    }

    /// Waits until a row of new requests has exactly these answers.
    pub(super) fn await_answers<const N: usize>(&self, expected: [String; N]) -> Outcome {
        let expected = BTreeSet::from(expected);
        wait_for(&format!("the answers {expected:?}"), || {
            let answers = self.await_served()?;
            (answers == expected)
                .then_some(())
                .ok_or(format!("they are {answers:?}").into())
        })
    }

    /// The numbers of the requests that have succeeded.
    fn acknowledged(&self) -> Vec<usize> {
        let requests = lock(&self.requests);
        (0..requests.len())
            .filter(|number| requests[*number].answer().is_some())
            .collect()
    }

    /// Checks that the number of each request that has succeeded is among the lines that `read`
    /// returns.
    pub(super) fn assert_nothing_lost(
        &self,
        read: impl FnMut() -> Result<String, Box<dyn Error>>,
    ) -> Outcome {
        let acknowledged = self.acknowledged();
        let stored = wait_for("the stored numbers", read)?;
        let stored: BTreeSet<usize> = stored.lines().map(str::parse).collect::<Result<_, _>>()?;
        let lost: Vec<&usize> = acknowledged
            .iter()
            .filter(|number| !stored.contains(number))
            .collect();
        assert!(lost.is_empty(), "acknowledged, but not stored: {lost:?}");
        Ok(())
    }

    /// Prints the longest time without an answer since `began`, and the failed requests.
    fn report(&self, fault: &str, began: Instant) {
        let requests = lock(&self.requests);
        let ended = || {
            requests
                .iter()
                .filter_map(|request| Some((request.began, request.result.as_ref()?)))
        };
        let mut answers: Vec<Instant> = ended()
            .filter(|(_, (_, result))| result.is_ok())
            .map(|(_, (at, _))| *at)
            .collect();
        answers.sort();
        let gaps = answers
            .windows(2)
            .filter(|pair| pair[1] > began)
            .map(|pair| pair[1] - pair[0]);
        let failed: Vec<Instant> = ended()
            .filter(|(_, (at, result))| *at > began && result.is_err())
            .map(|(at, _)| at)
            .collect();
        println!(
            "{fault}, client `{}`: {:.1} s without an answer, {} failed requests, the last one after {:.1} s",
            self.name,
            gaps.max().unwrap_or_default().as_secs_f64(),
            failed.len(),
            failed
                .last()
                .map_or(0.0, |last| last.duration_since(began).as_secs_f64()),
        );
        let mut results = ended().filter(|(_, (at, _))| *at > began);
        if let Some(error) = results.find_map(|(_, (_, result))| result.as_ref().err()) {
            println!(
                "  the first error: {}",
                error.lines().next().unwrap_or_default()
            );
        }
    }
}

/// Causes a fault, waits until all clients are served again, and prints their interruptions.
pub(super) fn work_through(
    clients: &[&Client],
    fault: &str,
    cause: impl FnOnce() -> Outcome,
) -> Outcome {
    let began = Instant::now();
    cause()?;
    for client in clients {
        client.await_served().map_err(|e| format!("{fault}: {e}"))?;
        client.report(fault, began);
    }
    Ok(())
}

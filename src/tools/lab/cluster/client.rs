//! A client that opens a new connection every few milliseconds and records the results.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::error::LabError;
use crate::system::background::{self, JoinOnDrop};
use crate::system::emulation::paced;
use crate::system::namespace::Namespace;

/// The number of recorded exchanges: four minutes with the default plan.
const MOST_REMEMBERED: usize = 60_000;
/// The largest number of simultaneous exchanges. Further ones are skipped.
const MOST_RUNNING: usize = 1024;
/// The largest number of different answers: more than a lab has web servers.
const MOST_ANSWERS: usize = 256;
/// The longest answer in bytes.
const LONGEST_ANSWER: u64 = 8 * 1024;

/// The target and frequency of a client's requests.
#[derive(Debug, Clone, Copy)]
pub struct ClientPlan {
    /// The address and port.
    pub target: SocketAddr,
    /// The time from the start of one connection to the start of the next.
    pub interval: Duration,
    /// The time limit for a whole exchange.
    pub timeout: Duration,
}

impl ClientPlan {
    /// A connection every 4 ms with a timeout of 1 s. TCP repeats a lost SYN after 1 s, so the end
    /// of an outage is measured with a new connection, not with a repeated packet.
    pub fn of(target: impl Into<SocketAddr>) -> Self {
        Self {
            target: target.into(),
            interval: Duration::from_millis(4),
            timeout: Duration::from_secs(1),
        }
    }
}

/// Why an exchange failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ExchangeFailure {
    /// No program listened on the port.
    Refused,
    /// There was no route to the host.
    Unreachable,
    /// The exchange took too long.
    #[strum(to_string = "timed out")]
    TimedOut,
    /// The connection was reset.
    Reset,
    /// The connection was closed without an answer.
    #[strum(to_string = "closed without an answer")]
    Empty,
    /// Any other reason.
    #[strum(to_string = "failed otherwise")]
    Other,
}

/// A request with its answer.
#[derive(Debug, Clone)]
pub struct Exchange {
    /// The start of the connection.
    pub started: Instant,
    /// The time of the complete answer or of the failure.
    pub ended: Instant,
    /// The first line of the answer's body, which is the web server's name.
    pub outcome: Result<Arc<str>, ExchangeFailure>,
}

/// The results of several exchanges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of answers by web server.
    pub answers: BTreeMap<String, u64>,
    /// The number of failures by reason.
    pub failures: BTreeMap<ExchangeFailure, u64>,
}

impl Tally {
    /// The number of all answers.
    pub fn answered(&self) -> u64 {
        self.answers.values().sum()
    }

    /// The number of all failures.
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    fn add(&mut self, exchange: &Exchange) {
        match &exchange.outcome {
            Ok(name) if self.answers.len() < MOST_ANSWERS || self.answers.contains_key(&**name) => {
                *self.answers.entry(name.to_string()).or_default() += 1;
            }
            // A lab has fewer web servers, so this isn't one of their answers.
            Ok(_) => *self.failures.entry(ExchangeFailure::Other).or_default() += 1,
            Err(failure) => *self.failures.entry(*failure).or_default() += 1,
        }
    }
}

/// A running client, which finishes when it is dropped.
#[derive(Debug)]
pub struct Client {
    record: Arc<Mutex<Record>>,
    /// The thread stops when the sender is dropped.
    running: Option<(oneshot::Sender<()>, JoinOnDrop)>,
}

impl Client {
    /// Starts an HTTP client on the machine that has these namespaces.
    pub fn start(space: &Namespace, plan: ClientPlan) -> Result<Self, LabError> {
        Self::start_with(space, plan, fetch_name)
    }

    /// Starts a client of another protocol. `fetch` makes one request, and returns the server's name.
    pub fn start_with<F>(
        space: &Namespace,
        plan: ClientPlan,
        fetch: fn(SocketAddr) -> F,
    ) -> Result<Self, LabError>
    where
        F: Future<Output = Result<Arc<str>, ExchangeFailure>> + Send + 'static,
    {
        let record = Arc::new(Mutex::new(Record::default()));
        let (stop, stopped) = oneshot::channel();
        let requests = send_requests(plan, fetch, stopped, Arc::clone(&record));
        let thread = space
            .within(|| background::spawn("lab-client", requests))
            .map_err(LabError::system("start a client"))?;
        Ok(Self {
            record,
            running: Some((stop, JoinOnDrop(Some(thread)))),
        })
    }

    /// Opens no more connections and waits for the open ones.
    pub fn finish(&mut self) {
        self.running = None;
    }

    /// The time of the first answer.
    pub fn first_answer(&self) -> Option<Instant> {
        self.record().first_answer
    }

    /// The results of all exchanges.
    pub fn total(&self) -> Tally {
        self.record().total.clone()
    }

    /// The results of the recorded exchanges that started at `since` or later.
    pub fn tally(&self, since: Instant) -> Tally {
        let mut tally = Tally::default();
        for exchange in self
            .record()
            .recent
            .iter()
            .filter(|exchange| exchange.started >= since)
        {
            tally.add(exchange);
        }
        tally
    }

    /// The longest time between two successive answers, from the last one before `since` until now.
    ///
    /// This is the outage from a client's view, also while it lasts. Without an earlier answer it
    /// is measured from `since`.
    pub fn gap(&self, since: Instant) -> Duration {
        self.record().gap(since, Instant::now())
    }

    /// The time of the last answer.
    pub fn last_answer(&self) -> Option<Instant> {
        self.record()
            .recent
            .iter()
            .rev()
            .find(|exchange| exchange.outcome.is_ok())
            .map(|e| e.ended)
    }

    /// Whether there is an answer to a request that started after `since`.
    pub fn answered_since(&self, since: Instant) -> bool {
        let record = self.record();
        // From the newest back to the first one that ended before `since`.
        record
            .recent
            .iter()
            .rev()
            .take_while(|exchange| exchange.ended >= since)
            .any(|exchange| exchange.started >= since && exchange.outcome.is_ok())
    }

    /// The recorded exchanges that started at `since` or later, in the order of their end.
    pub fn exchanges(&self, since: Instant) -> Vec<Exchange> {
        self.record()
            .recent
            .iter()
            .filter(|exchange| exchange.started >= since)
            .cloned()
            .collect()
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct Record {
    recent: VecDeque<Exchange>,
    total: Tally,
    first_answer: Option<Instant>,
}

impl Record {
    fn add(&mut self, exchange: Exchange) {
        self.total.add(&exchange);
        if exchange.outcome.is_ok() {
            self.first_answer.get_or_insert(exchange.ended);
        }
        if self.recent.len() == MOST_REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back(exchange);
    }

    fn gap(&self, since: Instant, now: Instant) -> Duration {
        let mut last = since;
        let mut longest = Duration::ZERO;
        for exchange in self
            .recent
            .iter()
            .filter(|exchange| exchange.outcome.is_ok())
        {
            if exchange.ended > since {
                longest = longest.max(exchange.ended.saturating_duration_since(last));
            }
            last = exchange.ended;
        }
        longest.max(now.saturating_duration_since(last))
    }
}

async fn send_requests<F: Future<Output = Result<Arc<str>, ExchangeFailure>> + Send + 'static>(
    plan: ClientPlan,
    fetch: fn(SocketAddr) -> F,
    mut stopped: oneshot::Receiver<()>,
    record: Arc<Mutex<Record>>,
) {
    let mut ticks = interval(paced(plan.interval));
    // On a busy machine, requests are left out instead of sent in a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut running = JoinSet::new();
    let locked = || record.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(Ok(exchange)) = running.join_next() => locked().add(exchange),
            _ = ticks.tick() => {
                if running.len() < MOST_RUNNING {
                    running.spawn(exchange(plan.timeout, fetch(plan.target)));
                }
            }
        }
    }
    // Each exchange ends within its timeout.
    while let Some(ended) = running.join_next().await {
        if let Ok(exchange) = ended {
            locked().add(exchange);
        }
    }
}

async fn exchange(
    limit: Duration,
    request: impl Future<Output = Result<Arc<str>, ExchangeFailure>>,
) -> Exchange {
    let started = Instant::now();
    let outcome = timeout(limit, request)
        .await
        .unwrap_or(Err(ExchangeFailure::TimedOut));
    Exchange {
        started,
        ended: Instant::now(),
        outcome,
    }
}

async fn fetch_name(target: SocketAddr) -> Result<Arc<str>, ExchangeFailure> {
    let mut stream = TcpStream::connect(target).await?;
    let request = format!("GET / HTTP/1.1\r\nHost: {target}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream
        .take(LONGEST_ANSWER)
        .read_to_string(&mut answer)
        .await?;
    let body = answer
        .split_once("\r\n\r\n")
        .filter(|(head, _)| head.starts_with("HTTP/1.1 200 "));
    let name = body
        .and_then(|(_, body)| body.lines().next())
        .ok_or(ExchangeFailure::Empty)?;
    Ok(name.into())
}

impl From<io::Error> for ExchangeFailure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Self::Unreachable,
            io::ErrorKind::TimedOut => Self::TimedOut,
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Self::Reset,
            io::ErrorKind::UnexpectedEof => Self::Empty,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A start time, and exchanges that ended so many milliseconds later, each with its success.
    fn record(ended: &[(u64, bool)]) -> (Instant, Record) {
        let start = Instant::now();
        let mut record = Record::default();
        for &(millis, success) in ended {
            let moment = start + Duration::from_millis(millis);
            let outcome = if success {
                Ok("web1".into())
            } else {
                Err(ExchangeFailure::Refused)
            };
            record.add(Exchange {
                started: moment,
                ended: moment,
                outcome,
            });
        }
        (start, record)
    }

    #[test]
    fn a_gap_spans_the_failures_between_two_answers() {
        let (start, record) =
            record(&[(10, true), (14, false), (18, false), (30, true), (34, true)]);
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(record.gap(at(0), at(35)), Duration::from_millis(20));
    }

    #[test]
    fn a_gap_begins_with_the_last_answer_before_the_given_time() {
        let (start, record) = record(&[(0, true), (10, true), (50, true), (51, true)]);
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(record.gap(at(20), at(52)), Duration::from_millis(40));
        assert_eq!(record.gap(at(50), at(52)), Duration::from_millis(1));
    }

    #[test]
    fn a_gap_without_an_end_lasts_until_now() {
        let (start, record) = record(&[(0, true), (10, false)]);
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(record.gap(at(5), at(700)), Duration::from_millis(700));
    }

    #[test]
    fn without_any_answer_the_gap_begins_at_the_given_time() {
        let (start, record) = record(&[(10, false)]);
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(record.gap(at(0), at(90)), Duration::from_millis(90));
    }

    #[test]
    fn the_number_of_recorded_exchanges_is_limited_but_all_are_counted() {
        let (_, record) = record(&vec![(1, true); MOST_REMEMBERED + 7]);
        assert_eq!(record.recent.len(), MOST_REMEMBERED);
        assert_eq!(record.total.answered(), MOST_REMEMBERED as u64 + 7);
    }
}

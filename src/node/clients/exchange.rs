//! Carries a question to another node, and its answer back. Nothing is sent or kept without a question.
//!
//! An answer can have megabytes, and shares its socket with the advertisements. So the asking node
//! fetches it page by page, and only a few pages are on their way at a time. It repeats each request
//! until the page arrives. The other node makes the answer once, and keeps it for that long.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use chinthe_report::admin::QUESTION_TIMEOUT;
use chinthe_wire::random;

/// Compressed, a page of JSON has about four datagrams.
const PAGE: usize = 32 << 10;
const PAGES_ON_THEIR_WAY: usize = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A node counts as silent after this time without a page.
const SILENCE: Duration = Duration::from_secs(2);
/// The most bytes of the answers that a node keeps, and of those that it fetches for one question.
pub(super) const MAX_BYTES: usize = 32 << 20;
const MAX_KEPT: usize = 256;
/// The most answers that a node makes at a time. Further requests are repeated later.
const MAX_IN_WORK: usize = 4;

/// A message with its sender.
pub(crate) type Received = (SocketAddr, Vec<u8>);
type SendMessage = Box<dyn Fn(&[u8], SocketAddr) + Send + Sync>;

/// The first line of a message, as JSON. The question or the page follows it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Header {
    Request {
        id: u64,
        offset: usize,
    },
    Page {
        id: u64,
        offset: usize,
        length: usize,
    },
}

/// Why an answer is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error("it doesn't answer")]
    Silent,
    #[error("the answers of all nodes are too large together; select fewer clients")]
    TooLarge,
}

pub(crate) struct Exchange {
    send: SendMessage,
    window: Semaphore,
    /// Where the pages of each open question go.
    open: Mutex<BTreeMap<u64, mpsc::Sender<Page>>>,
}

struct Page {
    offset: usize,
    /// Of the whole answer.
    length: usize,
    bytes: Vec<u8>,
}

struct KeptAnswer {
    /// The asking node, and its number of the question.
    key: (SocketAddr, u64),
    /// `None` while it is being made.
    bytes: Option<Vec<u8>>,
    until: Instant,
}

impl Exchange {
    pub(crate) fn new(send: SendMessage) -> Self {
        Self {
            send,
            window: Semaphore::new(PAGES_ON_THEIR_WAY),
            open: Mutex::default(),
        }
    }

    /// Fetches the answer of the node at `to`, within [`QUESTION_TIMEOUT`]. Its length is taken from
    /// `room`.
    pub(super) async fn ask(
        &self,
        to: SocketAddr,
        question: &[u8],
        room: &AtomicUsize,
    ) -> Result<Vec<u8>, NoAnswer> {
        let id = u64::from_le_bytes(random());
        let (sender, mut pages) = mpsc::channel(2);
        {
            let mut open = self.open();
            open.retain(|_, pages| !pages.is_closed());
            open.insert(id, sender);
        }
        let fetch = async {
            let mut answer = Vec::new();
            loop {
                let page = self.fetch_page(to, id, answer.len(), question, &mut pages);
                let page = timeout(SILENCE, page).await.map_err(|_| NoAnswer::Silent)?;
                if answer.is_empty() {
                    let take = |room: usize| room.checked_sub(page.length);
                    let taken = room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take);
                    taken.map_err(|_| NoAnswer::TooLarge)?;
                }
                answer.extend(page.bytes);
                if answer.len() >= page.length.min(MAX_BYTES) {
                    return Ok(answer);
                }
            }
        };
        let answer = timeout(QUESTION_TIMEOUT, fetch).await;
        answer.unwrap_or(Err(NoAnswer::Silent))
    }

    async fn fetch_page(
        &self,
        to: SocketAddr,
        id: u64,
        offset: usize,
        question: &[u8],
        pages: &mut mpsc::Receiver<Page>,
    ) -> Page {
        loop {
            let _place = self.window.acquire().await;
            self.send(Header::Request { id, offset }, question, to);
            let retry_at = Instant::now() + RETRY_INTERVAL;
            while let Ok(Some(page)) = tokio::time::timeout_at(retry_at, pages.recv()).await {
                if page.offset == offset {
                    return page;
                }
            }
        }
    }

    /// Handles the messages of the other nodes. `answer` may block.
    pub(super) async fn serve(
        &self,
        mut messages: mpsc::Receiver<Received>,
        answer: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static,
    ) {
        let answer = Arc::new(answer);
        let mut kept: VecDeque<KeptAnswer> = VecDeque::new();
        let mut in_work = JoinSet::new();
        loop {
            let expiry = kept.front().map(|oldest| oldest.until);
            tokio::select! {
                message = messages.recv() => {
                    let Some((from, message)) = message else { return };
                    let Some((header, body)) = split(&message) else { continue };
                    match header {
                        Header::Page { id, offset, length } => {
                            let page = Page { offset, length, bytes: body.to_vec() };
                            // A page that finds no room is asked for again.
                            let _ = self.open().get(&id).map(|pages| pages.try_send(page));
                        }
                        Header::Request { id, offset } => match kept.iter().find(|one| one.key == (from, id)) {
                            Some(known) => self.send_page(known, offset),
                            None if offset == 0 && in_work.len() < MAX_IN_WORK => {
                                let (key, until) = ((from, id), Instant::now() + QUESTION_TIMEOUT);
                                kept.push_back(KeptAnswer { key, bytes: None, until });
                                let (answer, question) = (Arc::clone(&answer), body.to_vec());
                                in_work.spawn_blocking(move || (key, answer(&question)));
                            }
                            None => {}
                        },
                    }
                }
                Some(Ok((key, bytes))) = in_work.join_next() => {
                    if let Some(known) = kept.iter_mut().find(|one| one.key == key) {
                        known.bytes = Some(bytes);
                        self.send_page(known, 0);
                    }
                }
                () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => {
                    kept.pop_front();
                }
            }
            while kept.len() > MAX_KEPT
                || kept
                    .iter()
                    .flat_map(|one| &one.bytes)
                    .map(Vec::len)
                    .sum::<usize>()
                    > MAX_BYTES
            {
                kept.pop_front();
            }
        }
    }

    fn send_page(&self, answer: &KeptAnswer, offset: usize) {
        let (to, id) = answer.key;
        if let Some(bytes) = &answer.bytes
            && let Some(rest) = bytes.get(offset..)
        {
            let length = bytes.len();
            self.send(
                Header::Page { id, offset, length },
                &rest[..rest.len().min(PAGE)],
                to,
            );
        }
    }

    fn send(&self, header: Header, body: &[u8], to: SocketAddr) {
        let header = serde_json::to_vec(&header).expect("numbers can be written as JSON");
        (self.send)(&[&header, &b"\n"[..], body].concat(), to);
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, mpsc::Sender<Page>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn split(message: &[u8]) -> Option<(Header, &[u8])> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    Some((
        serde_json::from_slice(&message[..end]).ok()?,
        &message[end + 1..],
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7780);

    fn long_answer() -> Vec<u8> {
        (0..5 * PAGE + 7).map(|at| (at % 251) as u8).collect()
    }

    /// Asks a node whose network delivers the message with each number `copies` times. Returns the
    /// answer, and how often the node has made it.
    async fn ask(copies: fn(usize) -> usize, room: usize) -> (Result<Vec<u8>, NoAnswer>, usize) {
        let (network, messages) = mpsc::channel(64);
        let sent = AtomicUsize::new(0);
        let exchange = Exchange::new(Box::new(move |message, _| {
            for _ in 0..copies(sent.fetch_add(1, Ordering::Relaxed)) {
                network.try_send((OTHER, message.to_vec())).unwrap();
            }
        }));
        let made = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&made);
        let answer = move |question: &[u8]| {
            assert_eq!(question, b"who?");
            counter.fetch_add(1, Ordering::Relaxed);
            long_answer()
        };
        let room = AtomicUsize::new(room);
        tokio::select! {
            answer = exchange.ask(OTHER, b"who?", &room) => (answer, made.load(Ordering::Relaxed)),
            () = exchange.serve(messages, answer) => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_answer_is_made_once_and_arrives_whole_despite_lost_and_repeated_messages() {
        let (answer, made) = ask(|number| number % 3, long_answer().len()).await;
        assert!(answer == Ok(long_answer()));
        assert_eq!(made, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_falls_silent_is_given_up_after_two_seconds() {
        let began = Instant::now();
        let (answer, _) = ask(|number| usize::from(number < 4), MAX_BYTES).await;
        assert_eq!(answer, Err(NoAnswer::Silent));
        assert_eq!(began.elapsed().as_secs(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_without_room_is_not_fetched() {
        let (answer, _) = ask(|_| 1, long_answer().len() - 1).await;
        assert_eq!(answer, Err(NoAnswer::TooLarge));
    }
}

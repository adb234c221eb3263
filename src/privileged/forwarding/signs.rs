//! Sends the [signs](Sign) by which the rules know that datagrams may wait for the forwarder.
//!
//! After `conntrack -F` the kernel would give the source ports of idle UDP sessions to new clients, while the other nodes still have the
//! old sessions. So until the entries are back, the rules give the first datagram of each session to the forwarder. A new session waits
//! there. If the wait is long or the VIP has left, the forwarder itself chooses a port that no session has.
//!
//! The forwarder's loop is not enough for the signs: each of its requests for entries blocks until a flush has ended, and with many
//! entries a round takes longer than a sign counts. So a thread repeats the latest sign, and watches for deletions. A session that begins
//! before it has seen the first one can still get such a port.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::net::netlink::NETFILTER;
use socket2::{SockFilter, SockRef};

use crate::launcher::channel::poll_for;
use crate::launcher::log;
use crate::netlink::{messages, open_socket, read_reports};
use crate::socket_filter::{accept, load_word, skip_unless};
use chinthe_config::Transport;

use super::conntrack::{KernelEntry, REMOVAL_REPORTS};
use super::dropped::Sender;
use super::replica::LONGEST_WAIT;
use super::table::Sign;

/// The shortest time between two signs of one thread.
const MIN_INTERVAL: Duration = Duration::from_millis(25);
/// The time between two repetitions.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The place of the port in the netlink header, in bytes. In a report it names the socket that has requested the change.
const PORT_OFFSET: u32 = 12;

/// What the loop and the thread share.
pub(super) struct Signs {
    sender: Arc<Sender>,
    /// The log group to which the rules give the datagrams.
    group: u16,
    latest: Mutex<Latest>,
}

impl Signs {
    /// Starts the thread, which runs until the process ends. It ignores the deletions of the socket with `own_port`.
    pub(super) fn start(sender: Arc<Sender>, group: u16, own_port: u32) -> Arc<Self> {
        let signs = Arc::new(Self { sender, group, latest: Mutex::default() });
        let shared = Arc::clone(&signs);
        let run = move || {
            let Err(error) = shared.run(own_port);
            warn(&error);
        };
        if let Err(error) = thread::Builder::new().name("signs".into()).spawn(run) {
            warn(&error);
        }
        signs
    }

    /// Sends the loop's sign, unless it has just sent one.
    pub(super) fn send(&self, sign: Sign) {
        self.send_chosen(|latest| latest.replace(sign, Instant::now()));
    }

    fn send_chosen(&self, choose: impl FnOnce(&mut Latest) -> Option<Sign>) {
        if let Some(sign) = self.latest.lock().ok().and_then(|mut latest| choose(&mut latest)) {
            self.sender.send(&sign.datagram(self.group));
        }
    }

    fn run(&self, own_port: u32) -> io::Result<Infallible> {
        let reports = open_socket(Some(NETFILTER), REMOVAL_REPORTS)?;
        SockRef::from(&reports).attach_filter(&only_foreign(own_port))?;
        let mut repeat_at = Instant::now();
        loop {
            let left = repeat_at.saturating_duration_since(Instant::now());
            poll_for(&mut [PollFd::new(&reports, PollFlags::IN)], left)?;
            self.handle_deletions(&reports)?;
            if Instant::now() >= repeat_at {
                self.send_chosen(|latest| latest.repeat(Instant::now()));
                repeat_at = Instant::now() + REPEAT_INTERVAL;
            }
        }
    }

    fn handle_deletions(&self, reports: &OwnedFd) -> io::Result<()> {
        let is_session =
            |entry: KernelEntry| entry.key.transport == Transport::Udp && entry.forwarded().is_some();
        let mut has_sent = false;
        read_reports(reports, |packet| {
            if !has_sent
                && messages(packet).filter_map(|report| KernelEntry::of_report(&report)).any(is_session)
            {
                self.send_chosen(|latest| latest.record_deletion(Instant::now()));
                has_sent = true;
            }
        })?;
        if has_sent {
            #[expect(
                clippy::disallowed_methods,
                reason = "most reports of a flush then find no room, and cost no time"
            )]
            thread::sleep(MIN_INTERVAL);
        }
        Ok(())
    }
}

fn warn(error: &io::Error) {
    log::warn(format!("the forwarder notices a flush of its entries only late: {error}"));
}

/// The sign that the thread repeats, and when the loop has last sent one. The methods return the sign to send now.
#[derive(Default)]
struct Latest(Option<(Sign, Instant)>);

impl Latest {
    fn replace(&mut self, sign: Sign, now: Instant) -> Option<Sign> {
        let is_due = self.0.is_none_or(|(_, sent_at)| now >= sent_at + MIN_INTERVAL);
        is_due.then(|| self.0.insert((sign, now)).0)
    }

    fn record_deletion(&mut self, now: Instant) -> Option<Sign> {
        self.0.as_mut()?.0 = Sign::MissingEntries;
        self.repeat(now)
    }

    /// `None` if the loop hangs: no datagram should wait for it.
    fn repeat(&self, now: Instant) -> Option<Sign> {
        self.0.filter(|(_, sent_at)| now < *sent_at + LONGEST_WAIT).map(|(sign, _)| sign)
    }
}

/// A filter that drops the reports of expired entries, whose port is 0, and those of this process's own requests.
fn only_foreign(own_port: u32) -> [SockFilter; 6] {
    [
        load_word(PORT_OFFSET),
        skip_unless(0, 1),
        accept(0),
        skip_unless(u32::from_be(own_port), 1),
        accept(0),
        accept(u32::MAX),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::socket_filter::accepted;

    #[test]
    fn the_latest_sign_is_repeated_while_the_loop_is_late_but_not_while_it_hangs() {
        let (mut latest, start) = (Latest::default(), Instant::now());
        let (late, hanging) = (start + LONGEST_WAIT / 2, start + LONGEST_WAIT);
        assert_eq!(latest.record_deletion(start), None);
        assert_eq!(latest.replace(Sign::Life, start), Some(Sign::Life));
        assert_eq!(latest.repeat(late), Some(Sign::Life));
        assert_eq!([latest.record_deletion(late), latest.repeat(late)], [Some(Sign::MissingEntries); 2]);
        assert_eq!([latest.record_deletion(hanging), latest.repeat(hanging)], [None; 2]);
        assert_eq!([latest.replace(Sign::Life, hanging), latest.repeat(hanging)], [Some(Sign::Life); 2]);
    }

    #[test]
    fn only_the_deletions_of_other_programs_wake_the_thread() {
        let report = |port: u32| [&[0; PORT_OFFSET as usize][..], &port.to_ne_bytes()].concat();
        assert_eq!(accepted(&only_foreign(4711), &[0, 4711, 4712].map(report)), [2]);
    }
}

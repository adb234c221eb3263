//! Tells the rules at once when another program deletes the entries of UDP sessions, for example with `conntrack -F`.
//!
//! The kernel would give the source ports of idle sessions to new clients, while the other nodes still have the old sessions. So until
//! the entries are back, the rules give the first datagram of each session to the forwarder. A new session waits there. If the wait
//! is long or the VIP has left, the forwarder itself chooses a port that no session has.
//!
//! The forwarder's loop would notice a flush too late: each of its requests for entries blocks until the flush has ended. So a thread of
//! its own sends the first [signs](super::table::Sign). A session that begins before the first one can still get such a port.

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::thread;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::net::netlink::NETFILTER;
use socket2::{SockFilter, SockRef};

use crate::launcher::log;
use crate::netlink::{messages, open_socket, read_reports};
use crate::socket_filter::{accept, load_word, skip_unless};
use chinthe_config::Transport;

use super::conntrack::{KernelEntry, REMOVAL_REPORTS};
use super::table::SIGN_INTERVAL;

/// The place of the port in the netlink header, in bytes. In a report it names the socket that has requested the change.
const PORT_OFFSET: u32 = 12;

/// Starts the thread, which runs until the process ends. It calls `send_sign` for the deletions of all sockets except `own_port`.
pub(super) fn watch(own_port: u32, send_sign: impl Fn() + Send + 'static) -> io::Result<()> {
    let reports = open_socket(Some(NETFILTER), REMOVAL_REPORTS)?;
    SockRef::from(&reports).attach_filter(&only_foreign(own_port))?;
    let run = move || {
        let Err(error) = send_signs(&reports, send_sign);
        warn(&error);
    };
    thread::Builder::new().name("flushes".into()).spawn(run).map(drop)
}

/// Logs why the thread does not run.
pub(super) fn warn(error: &io::Error) {
    log::warn(format!("the forwarder notices a flush of its entries only late: {error}"));
}

fn send_signs(reports: &OwnedFd, send_sign: impl Fn()) -> io::Result<Infallible> {
    let is_session =
        |entry: KernelEntry| entry.key.transport == Transport::Udp && entry.forwarded().is_some();
    loop {
        retry_on_intr(|| poll(&mut [PollFd::new(reports, PollFlags::IN)], None))?;
        let mut has_sent = false;
        read_reports(reports, |packet| {
            if !has_sent
                && messages(packet).filter_map(|report| KernelEntry::of_report(&report)).any(is_session)
            {
                send_sign();
                has_sent = true;
            }
        })?;
        if has_sent {
            #[expect(
                clippy::disallowed_methods,
                reason = "most reports of a flush then find no room, and cost no time"
            )]
            thread::sleep(SIGN_INTERVAL);
        }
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
    fn only_the_deletions_of_other_programs_wake_the_thread() {
        let report = |port: u32| [&[0; PORT_OFFSET as usize][..], &port.to_ne_bytes()].concat();
        assert_eq!(accepted(&only_foreign(4711), &[0, 4711, 4712].map(report)), [2]);
    }
}

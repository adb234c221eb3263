//! Whether this machine has a BGP session, so that its routing daemon can announce a VIP with
//! `announce = "route"`.
//!
//! chinthe speaks no BGP, and looks for an established TCP connection on port 179 (RFC 4271 section
//! 8.2.1). With another routing protocol no node has one, and so no node is worse than another.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use chinthe_config::{Announce, Config};
use chinthe_core::Time;

const INTERVAL: Duration = Duration::from_secs(1);
/// The kernel needs long to list many sockets. The pause after a search is so many times its
/// duration, at least.
const PAUSE_FACTOR: u32 = 20;

/// Searches the kernel's sockets in a thread, because the control loop must not wait for that.
#[derive(Default)]
pub(super) struct BgpWatch {
    has_session: bool,
    /// The search that runs. It returns its result and its duration.
    search: Option<JoinHandle<(bool, Duration)>>,
    due_at: Time,
}

impl BgpWatch {
    /// False until the first search has ended.
    pub(super) fn has_session(&self) -> bool {
        self.has_session
    }

    /// Takes the result of a search that has ended, and begins the next one when it is due.
    pub(super) fn has_changed(&mut self, config: &Config, now: Time) -> bool {
        let before = self.has_session;
        if let Some(search) = self.search.take_if(|search| search.is_finished()) {
            let (has_session, duration) = search.join().unwrap_or_default();
            self.has_session = has_session;
            self.due_at = self.due_at.max(now + duration * PAUSE_FACTOR);
        } else if self.search.is_none() && now >= self.due_at {
            self.due_at = now + INTERVAL;
            if config
                .vips
                .iter()
                .any(|vip| vip.announce == Announce::Route)
            {
                self.search = thread::Builder::new().name("bgp".into()).spawn(search).ok();
            }
        }
        self.has_session != before
    }
}

fn search() -> (bool, Duration) {
    let began_at = Instant::now();
    let tables = ["tcp", "tcp6"]
        .into_iter()
        .filter_map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok());
    let mut lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
    (lines.any(|line| is_session(&line)), began_at.elapsed())
}

/// A line has a number, the local and the remote address with their ports in hexadecimal, and the
/// state. See `proc_net(5)`.
fn is_session(line: &str) -> bool {
    let fields: Vec<&str> = line.split_whitespace().skip(1).take(3).collect();
    matches!(fields[..], [local, remote, "01"] if local.ends_with(":00B3") || remote.ends_with(":00B3"))
}

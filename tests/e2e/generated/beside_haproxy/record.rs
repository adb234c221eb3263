//! What the clients of both proxies saw in one run.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use super::plan::{Family, Host, Transfer};

/// The groups of clients, in the order in which they come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// One client at a time, each from another address, at an idle proxy. Clients of small servers
    /// stay until its end, so that these are full.
    FirstSurvey,
    /// The connections that stay open through the next three phases.
    Pool,
    BeforeEvent,
    /// From the event until every health check has had the time to decide.
    AfterEvent,
    Settled,
    /// The clients of the first survey come again.
    LastSurvey,
}

impl Phase {
    pub(super) const ALL: [Self; 6] = [
        Self::FirstSurvey,
        Self::Pool,
        Self::BeforeEvent,
        Self::AfterEvent,
        Self::Settled,
        Self::LastSurvey,
    ];
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) phase: Phase,
    pub(super) source: Ipv4Addr,
    /// The proxy's port.
    pub(super) port: u16,
    /// Whether `source` is only in a PROXY header.
    pub(super) sends_header: bool,
    /// How long it waits for its first reply.
    pub(super) patience: Duration,
}

/// One connection of a client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Visit {
    pub(super) client: Client,
    pub(super) began: Instant,
    /// The time until the first reply, or until the failure.
    pub(super) waited: Duration,
    pub(super) ended: Instant,
    /// `None` if the client was not served.
    pub(super) reply: Option<Reply>,
    pub(super) fate: Fate,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Reply {
    pub(super) host: Host,
    /// The family of the connection from the proxy to the server.
    pub(super) family: Family,
    /// The version of the PROXY header that the server has got, and the last byte of its source.
    pub(super) header: Option<(u8, u8)>,
}

/// The result of a connection's last request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate {
    Works,
    Closed,
    Hangs,
}

/// How the stream of a transfer ends for its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// All bytes arrive with an orderly end, and the sender gets the receipt.
    Complete,
    /// The end is orderly, but bytes or the receipt are missing.
    LooksComplete,
    Reset,
    Hangs,
}

impl Visit {
    pub(super) fn host(&self) -> Option<Host> {
        self.reply.map(|reply| reply.host)
    }

    /// When the first reply came, or the client failed.
    pub(super) fn answered(&self) -> Instant {
        self.began + self.waited
    }
}

/// A value for each proxy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Both<T> {
    pub(super) haproxy: T,
    pub(super) chinthe: T,
}

impl<T> Both<T> {
    pub(super) fn map<U>(&self, convert: impl Fn(&T) -> U) -> Both<U> {
        Both {
            haproxy: convert(&self.haproxy),
            chinthe: convert(&self.chinthe),
        }
    }
}

impl<T: fmt::Debug> fmt::Display for Both<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "haproxy {:?}, chinthe {:?}", self.haproxy, self.chinthe)
    }
}

/// A port, a transfer at it, and how that has ended. `None` if its client was not served.
pub(super) type Delivered = (u16, Transfer, Both<Option<Delivery>>);

pub(super) struct Record {
    pub(super) event_at: Instant,
    /// Whether the machine was too busy to start each client on time.
    pub(super) is_disturbed: bool,
    /// Each client at both proxies, in the order of their arrival.
    pub(super) visits: Vec<Both<Visit>>,
    pub(super) transfers: Vec<Delivered>,
    /// The metrics of chinthe that differ from what clients and servers have done until the end of a phase.
    pub(super) wrong_counters: Vec<(Phase, String)>,
    pub(super) import_report: String,
}

impl Record {
    /// The visits of the phases that `is_wanted` selects.
    pub(super) fn select(&self, is_wanted: impl Fn(Phase) -> bool) -> Both<Vec<Visit>> {
        let wanted = self
            .visits
            .iter()
            .filter(|both| is_wanted(both.haproxy.client.phase));
        let (haproxy, chinthe) = wanted.map(|both| (both.haproxy, both.chinthe)).unzip();
        Both { haproxy, chinthe }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "phase, seconds from the event, client, port | haproxy | chinthe"
        )?;
        for both in &self.visits {
            let Visit { client, began, .. } = both.chinthe;
            let Client {
                phase,
                source,
                port,
                ..
            } = client;
            // The difference of two instants is never negative.
            let time =
                (began - self.event_at).as_secs_f64() - (self.event_at - began).as_secs_f64();
            let Both { haproxy, chinthe } = both.map(|visit| {
                let server = match visit.reply {
                    Some(Reply { host, family, .. }) => format!("host{host} {family:?}"),
                    None => "not served".into(),
                };
                format!(
                    "{server} {:4} ms {:?}",
                    visit.waited.as_millis(),
                    visit.fate
                )
            });
            writeln!(
                f,
                "{phase:?} {time:+.3} {source} {port} | {haproxy} | {chinthe}"
            )?;
        }
        Ok(())
    }
}

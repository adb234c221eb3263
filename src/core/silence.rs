//! Decides whether an address of a backend is *silent*: it accepts connections, but replies to none.
//!
//! The clients of all nodes count together. Each node publishes its *streak* of unanswered clients, and
//! for each address with a streak on any node also its own last reply. So all nodes reach one verdict.
//! While all backends reply, no node publishes anything.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{EndpointId, MemberId, ReplyEvidence, Time};

/// A silent address has left at least this many clients in a row without a reply.
const SILENT_CLIENTS: u64 = 10;
/// These clients are spread over at least this time. That excludes a single burst.
const SILENT_TIME: Duration = Duration::from_secs(10);
/// A streak ends this long after its last client.
const LIFETIME: Duration = Duration::from_secs(60);

/// What one node publishes about one address. Its times are ages in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceReport {
    #[serde(rename = "at")]
    endpoint: EndpointId,
    /// The number of clients, and the ages of the first and the last one.
    #[serde(rename = "no", default, skip_serializing_if = "Option::is_none")]
    streak: Option<(u32, u32, u32)>,
    #[serde(rename = "re", default, skip_serializing_if = "Option::is_none")]
    reply: Option<u32>,
    /// Differs in each new report. The ages alone don't, if the address replies all the time.
    #[serde(rename = "n")]
    serial: u16,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Streak {
    clients: u64,
    first: Time,
    last: Time,
}

/// What the clients of one node have seen of one address.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Seen {
    streak: Option<Streak>,
    replied_at: Option<Time>,
}

/// An address that has had a streak within [`LIFETIME`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Suspect {
    own: Seen,
    /// The evidence of a node outlasts that node.
    others: BTreeMap<MemberId, Seen>,
    last_unanswered: Time,
}

impl Suspect {
    fn add_own(&mut self, evidence: ReplyEvidence, now: Time) {
        if evidence.has_replied {
            (self.own.streak, self.own.replied_at) = (None, Some(now));
        }
        if evidence.unanswered > 0 {
            let streak = self.own.streak.get_or_insert(Streak {
                clients: 0,
                first: now,
                last: now,
            });
            streak.clients = streak.clients.saturating_add(evidence.unanswered);
            (streak.last, self.last_unanswered) = (now, now);
        }
    }

    fn set_other(&mut self, node: MemberId, report: &SilenceReport, now: Time) {
        let time = |age: u32| now - Duration::from_millis(age.into());
        let streak = report.streak.map(|(clients, first, last)| Streak {
            clients: clients.into(),
            first: time(first),
            last: time(last),
        });
        let replied_at = report.reply.map(time);
        self.others.insert(node, Seen { streak, replied_at });
        self.own.streak.take_if(|own| Some(own.first) < replied_at);
        if let Some(streak) = streak {
            self.last_unanswered = self.last_unanswered.max(streak.last);
        }
    }

    fn is_silent(&self, now: Time) -> bool {
        let all = || self.others.values().chain([&self.own]);
        let replied_at = all().filter_map(|seen| seen.replied_at).max();
        // A node restarts its streak only when the report of a reply has reached it.
        if replied_at.is_some_and(|at| now.since(at) < SILENT_TIME) {
            return false;
        }
        let streaks = all().filter_map(|seen| seen.streak);
        let since_reply = streaks.filter(|streak| Some(streak.last) > replied_at);
        let sum = since_reply.reduce(|sum, streak| Streak {
            clients: sum.clients.saturating_add(streak.clients),
            first: sum.first.min(streak.first),
            last: sum.last.max(streak.last),
        });
        sum.is_some_and(|sum| {
            sum.clients >= SILENT_CLIENTS && sum.last.since(sum.first) >= SILENT_TIME
        })
    }
}

/// The evidence of all nodes about the addresses that have lately left a client without a reply.
#[derive(Debug, Clone, Default)]
pub struct Silences {
    suspects: BTreeMap<EndpointId, Suspect>,
    /// The latest reports of each node. Their ages are right only when they are new.
    received: BTreeMap<MemberId, Vec<SilenceReport>>,
}

/// [`Silences`] on their way to a new daemon.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedSilences(Vec<(EndpointId, Suspect)>);

impl Silences {
    /// Takes the `own` proxy's evidence since the last call, and the present reports of the `others`.
    pub fn update(
        &mut self,
        own: &[(EndpointId, ReplyEvidence)],
        others: BTreeMap<MemberId, Vec<SilenceReport>>,
        now: Time,
    ) {
        (self.suspects).retain(|_, suspect| now.since(suspect.last_unanswered) < LIFETIME);
        let new: Vec<_> = (others.iter())
            .filter(|(node, reports)| self.received.get(*node) != Some(*reports))
            .flat_map(|(node, reports)| reports.iter().map(move |report| (*node, report)))
            .collect();
        // The suspects come first, because a reply to any other address isn't stored.
        let is_recent = |(_, _, last): (u32, u32, u32)| u128::from(last) < LIFETIME.as_millis();
        for (_, report) in &new {
            if report.streak.is_some_and(is_recent) {
                self.suspects.entry(report.endpoint).or_default();
            }
        }
        for (endpoint, evidence) in own {
            if evidence.unanswered > 0 {
                self.suspects.entry(*endpoint).or_default();
            }
            if let Some(suspect) = self.suspects.get_mut(endpoint) {
                suspect.add_own(*evidence, now);
            }
        }
        for (node, report) in new {
            if let Some(suspect) = self.suspects.get_mut(&report.endpoint) {
                suspect.set_other(node, report, now);
            }
        }
        self.received = others;
    }

    /// The addresses that are silent.
    pub fn silent(&self, now: Time) -> BTreeSet<EndpointId> {
        let suspects = self.suspects.iter();
        let silent = suspects.filter(|(_, suspect)| suspect.is_silent(now));
        silent.map(|(endpoint, _)| *endpoint).collect()
    }

    /// What this node publishes. The reports about the longest streaks come first, in case that not all fit.
    pub fn reports(&self, now: Time) -> Vec<SilenceReport> {
        let number = |value: u128| u32::try_from(value).unwrap_or(u32::MAX);
        let age = |time| number(now.since(time).as_millis());
        // A loopback address is another server on each node.
        let mut shared: Vec<_> = (self.suspects.iter())
            .filter(|(endpoint, _)| !endpoint.address.ip().is_loopback())
            .filter(|(_, one)| one.own.streak.is_some() || one.own.replied_at.is_some())
            .collect();
        shared.sort_by_cached_key(|(_, suspect)| {
            let all = suspect.others.values().chain([&suspect.own]);
            Reverse(all.filter_map(|seen| Some(seen.streak?.clients)).max())
        });
        let report = |(endpoint, suspect): (&EndpointId, &Suspect)| SilenceReport {
            endpoint: *endpoint,
            streak: (suspect.own.streak)
                .map(|own| (number(own.clients.into()), age(own.first), age(own.last))),
            reply: suspect.own.replied_at.map(age),
            serial: now.since(Time::ZERO).as_millis() as u16,
        };
        shared.into_iter().map(report).collect()
    }

    /// The state for a new daemon on the same clock.
    pub fn save(&self) -> SavedSilences {
        SavedSilences(self.suspects.clone().into_iter().collect())
    }

    /// Continues with the state of the old daemon.
    pub fn restore(&mut self, saved: SavedSilences) {
        self.suspects = saved.0.into_iter().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::BackendId;

    const NOTHING: (bool, u64) = (false, 0);
    const REPLY: (bool, u64) = (true, 0);
    const NO_REPLY: (bool, u64) = (false, 1);

    /// Three nodes, whose reports need a second.
    struct Cluster {
        nodes: [Silences; 3],
        reports: BTreeMap<MemberId, Vec<SilenceReport>>,
        endpoint: EndpointId,
        now: Time,
    }

    impl Cluster {
        fn new(address: &str) -> Self {
            Self {
                nodes: Default::default(),
                reports: BTreeMap::new(),
                endpoint: EndpointId::new(address.parse().unwrap(), BackendId(1)),
                now: Time::ZERO + Duration::from_secs(1000),
            }
        }

        /// Gives each node its evidence in each of the `seconds`. Returns the verdicts at the end.
        fn run(&mut self, seconds: u64, evidence: [(bool, u64); 3]) -> [bool; 3] {
            for _ in 0..seconds {
                self.now = self.now + Duration::from_secs(1);
                let published = self.reports.clone();
                for (id, (node, (has_replied, unanswered))) in
                    (0..).map(MemberId).zip(self.nodes.iter_mut().zip(evidence))
                {
                    let mut others = published.clone();
                    others.remove(&id);
                    let own = ReplyEvidence {
                        has_replied,
                        unanswered,
                    };
                    node.update(&[(self.endpoint, own)], others, self.now);
                    self.reports.insert(id, node.reports(self.now));
                }
            }
            (self.nodes.each_ref()).map(|node| !node.silent(self.now).is_empty())
        }
    }

    fn cluster() -> Cluster {
        Cluster::new("192.0.2.1:80")
    }

    #[test]
    fn ten_clients_of_any_nodes_over_ten_seconds_make_an_address_silent_on_all_until_a_reply() {
        let mut cluster = cluster();
        assert_eq!(cluster.run(5, [NO_REPLY, NOTHING, NOTHING]), [false; 3]);
        assert_eq!(cluster.run(4, [NOTHING, NO_REPLY, NOTHING]), [false; 3]);
        assert_eq!(cluster.run(9, [NOTHING; 3]), [false; 3], "nine clients");
        cluster.run(1, [NOTHING, NO_REPLY, NOTHING]);
        assert_eq!(cluster.run(1, [NOTHING; 3]), [true; 3]);
        cluster.run(1, [NOTHING, NOTHING, REPLY]);
        for _ in 0..70 {
            assert_eq!(cluster.run(1, [NOTHING; 3]), [false; 3]);
        }
    }

    #[test]
    fn one_burst_makes_no_address_silent() {
        let mut cluster = cluster();
        cluster.run(1, [(false, 500); 3]);
        assert_eq!(cluster.run(20, [NOTHING; 3]), [false; 3]);
    }

    #[test]
    fn an_address_that_replies_to_another_node_is_not_silent() {
        let mut cluster = cluster();
        for _ in 0..100 {
            assert_eq!(cluster.run(1, [REPLY, (false, 5), NOTHING]), [false; 3]);
        }
        assert_eq!(cluster.run(15, [NOTHING, (false, 5), NOTHING]), [true; 3]);
    }

    #[test]
    fn the_verdict_outlasts_its_node_and_an_upgrade_and_ends_a_minute_after_its_evidence() {
        let mut cluster = cluster();
        assert_eq!(cluster.run(12, [NO_REPLY, NOTHING, NOTHING]), [true; 3]);
        let saved = cluster.nodes[1].save();
        cluster.nodes[0] = Silences::default();
        cluster.nodes[1] = Silences::default();
        cluster.nodes[1].restore(saved);
        cluster.reports.clear();
        assert_eq!(cluster.run(58, [NOTHING; 3]), [false, true, true]);
        assert_eq!(cluster.run(3, [NOTHING; 3]), [false; 3]);
        assert!(cluster.nodes.iter().all(|node| node.suspects.is_empty()));
    }

    #[test]
    fn nothing_is_published_about_an_address_that_replies_or_is_the_loopback() {
        let mut cluster = cluster();
        cluster.run(5, [REPLY; 3]);
        assert!(cluster.reports.values().all(Vec::is_empty));
        let mut cluster = Cluster::new("127.0.0.1:80");
        assert_eq!(
            cluster.run(15, [NO_REPLY, REPLY, NOTHING]),
            [true, false, false]
        );
    }
}

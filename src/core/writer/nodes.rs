//! What the other nodes' advertisements show about a service's writer.

use std::time::Duration;

use crate::local::NodeState;
use crate::model::{OverrideStamp, Time, WriterReport, WriterStage, WriterVote, short_hash};
use chinthe_election::members::{Member, RESPONSIVE_INTERVALS};

/// The time in which a node resets its connections after it has noticed the loss of its majority.
const CLOSING_TIME: Duration = Duration::from_millis(50);

/// The other nodes at one moment, for one service.
#[derive(Clone, Copy)]
pub(super) struct Others<'a> {
    pub(super) node: &'a NodeState,
    pub(super) service: u32,
    pub(super) now: Time,
}

impl<'a> Others<'a> {
    pub(super) fn new(node: &'a NodeState, service: &str, now: Time) -> Self {
        let service = short_hash(service);
        Self { node, service, now }
    }

    /// Each node that may have clients, with its report.
    pub(super) fn running(self) -> impl Iterator<Item = (&'a Member, Option<&'a WriterReport>)> {
        let members = self.node.members.iter().map(|(_, member)| member);
        let running = members.filter(move |member| member.may_have_connections(self.now));
        running.map(move |member| {
            let mut reports = member.advertisement().extension.writers.iter();
            (member, reports.find(|one| one.service == self.service))
        })
    }

    pub(super) fn reports(self) -> impl Iterator<Item = &'a WriterReport> {
        self.running().filter_map(|(_, report)| report)
    }

    /// The running nodes that have not reached this `stage` of the `choice`.
    pub(super) fn before(
        self,
        choice: OverrideStamp,
        stage: WriterStage,
    ) -> impl Iterator<Item = &'a Member> {
        let has_reached =
            move |report: &WriterReport| report.choice == Some(choice) && report.stage >= stage;
        (self.running())
            .filter(move |(_, report)| !report.is_some_and(has_reached))
            .map(|(member, _)| member)
    }

    /// The votes of all running nodes on a `choice`, beginning with this node's `own`.
    pub(super) fn count_votes(self, choice: OverrideStamp, own: WriterVote) -> Votes {
        let running = self.running();
        let voting = running.filter(|(member, _)| member.is_alive_or_suspect(self.now));
        let others = voting.map(|(_, report)| {
            let current = report.filter(|report| report.choice == Some(choice));
            current.map_or(WriterVote::Keep, |report| report.vote)
        });
        let mut votes = Votes::default();
        for vote in others.chain([own]) {
            votes.all += usize::from(vote != WriterVote::Abstain);
            votes.down += usize::from(vote == WriterVote::Down);
            votes.absent += usize::from(vote == WriterVote::Absent);
        }
        votes
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Votes {
    all: usize,
    down: usize,
    absent: usize,
}

impl Votes {
    /// Most nodes have found the writer down, or all of those whose files have it.
    pub(super) fn is_down(self) -> bool {
        2 * self.down > self.all || self.down > 0 && self.down + self.absent == self.all
    }

    pub(super) fn is_absent(self) -> bool {
        2 * self.absent > self.all
    }
}

/// The longest interval of any node, and the longest time until one counts another as dead.
fn longest_times(node: &NodeState) -> (Duration, Duration) {
    let advertised = node.members.iter().map(|(_, one)| one.advertisement());
    let own = (node.timing.interval, node.timing.hang_timeout);
    let (interval, hang_timeout) = advertised.fold(own, |(interval, hang_timeout), one| {
        (
            interval.max(one.interval),
            hang_timeout.max(one.hang_timeout),
        )
    });
    (interval, hang_timeout.max(interval * RESPONSIVE_INTERVALS))
}

/// Whether this node and a majority of the voters receive each other. Always true without a quorum.
pub(super) fn has_majority(node: &NodeState, now: Time) -> bool {
    let Some(quorum) = &node.quorum else {
        return true;
    };
    let (voters, (_, timeout)) = (quorum.voters(), longest_times(node));
    let deaf = node.members.alive_or_suspect(now).filter(|(id, member)| {
        let age = (member.advertisement()).time_since_receipt_from(node.settings.me);
        voters.contains(*id) && age.is_some_and(|age| age >= timeout)
    });
    quorum.count_running_voters(&node.members, now) >= voters.majority_size() + deaf.count()
}

/// With a quorum: until when a silent node may still have connections, if that is in the future.
pub(super) fn end_of_wait_for_silent_nodes(node: &NodeState, now: Time) -> Option<Time> {
    node.quorum.as_ref()?;
    let (interval, timeout) = longest_times(node);
    // The silent node may have received this one for up to two intervals longer than the reverse.
    let wait = timeout + interval * 2 + CLOSING_TIME;
    let members = node.members.iter().map(|(_, member)| member);
    let silent = members.filter(|member| !member.may_have_connections(now));
    let end = silent.map(|member| member.last_seen_at() + wait).max();
    end.filter(|end| now < *end)
}

//! When a service gets another writer, and which one.

use std::time::Duration;

use super::follower::Follower;
use super::nodes::Others;
use crate::model::{
    AdminState, OverrideTarget, OverrideValue, ServerId, Verdict, VipState, WriterCause,
    WriterChoice, WriterStage,
};
use crate::services::{Backend, Service};

/// How long the first choice waits for the nodes with clients to get the same service.
const FILE_WAIT: Duration = Duration::from_secs(2);

/// The rows of a choice, before they have stamps.
pub(super) type Rows = Vec<(OverrideTarget, OverrideValue)>;

/// The rows that make `server` the writer, and mark these servers as `stale`.
pub(super) fn rows(
    service: &Service,
    server: ServerId,
    cause: WriterCause,
    stale: impl IntoIterator<Item = ServerId>,
) -> Rows {
    let target = |server| OverrideTarget::of_writer(service.name(), server);
    let stale = (stale.into_iter()).filter(|one| !service.rejoins && *one != server);
    let marks = stale.map(|one| (one, true)).chain([(server, false)]);
    let marks = marks.map(|(one, is_stale)| (target(Some(one)), OverrideValue::Stale(is_stale)));
    let choice = OverrideValue::Writer(Some(WriterChoice { server, cause }));
    marks.chain([(target(None), choice)]).collect()
}

/// The choice for a service that has none.
pub(super) fn first(follower: &Follower, service: &Service, others: Others<'_>) -> Option<Rows> {
    let Others { node, now, .. } = others;
    let table = &node.overrides;
    let is_unknown = |name: &str| {
        let mut disabled = node.settings.disabled_backends.iter();
        node.services.iter().all(|one| one.name() != name) && disabled.all(|(of, _)| of != name)
    };
    let inherited = (table.writers())
        .filter(|(name, _, choice)| is_unknown(name) && service.backend_at(choice.server).is_some())
        .max_by_key(|(_, stamp, _)| *stamp);
    if let Some((former, _, choice)) = inherited {
        let servers = service.backends().iter().filter_map(Backend::server);
        let stale = servers.filter(|server| table.is_stale(former, *server));
        return Some(rows(service, choice.server, WriterCause::Renamed, stale));
    }

    let is_awaited = others.running().any(|(member, report)| match report {
        // That node's row is on its way.
        Some(report) => report.choice.is_some(),
        None => {
            let mut vips = member.advertisement().vips.iter();
            now < follower.since + FILE_WAIT
                && vips.any(|vip| vip.state == VipState::Active || vip.in_ring)
        }
    });
    let own = follower.busiest.filter(|_| !is_awaited)?;
    let all = others.reports().map(|one| (one.server, one.clients));
    let used = all.chain([own]).filter_map(|(server, clients)| {
        let backend = service.backend_at(server?)?;
        let works = backend.may_become_writer() && backend.verdict() != Verdict::Down;
        works.then_some((clients, server?))
    });
    let Some((_, server)) = used.max_by_key(|(clients, _)| *clients) else {
        let server = first_usable(service, others, |_| true)?;
        return Some(rows(service, server, WriterCause::First, None));
    };
    // The clients have gone to a `backup`, so the servers before it lack their writes. A check for the role
    // keeps those out by itself, and fails for each standby.
    let earlier = (service.backends().iter()).take_while(|one| one.server() != Some(server));
    let failed = earlier.filter(|one| one.verdict() == Verdict::Down && !one.settings().tests_role);
    let stale = failed.filter_map(Backend::server);
    Some(rows(service, server, WriterCause::First, stale))
}

/// The choice that replaces a writer that is down, in maintenance, or gone from the file.
pub(super) fn successor(
    follower: &Follower,
    service: &Service,
    others: Others<'_>,
) -> Option<Rows> {
    let (stamp, _) = (follower.choice).filter(|_| follower.stage == WriterStage::Open)?;
    let votes = others.count_votes(stamp, follower.vote(Some(service), others));
    let cause = if (service.writer()).is_some_and(|one| one.admin_state() == AdminState::Maint) {
        WriterCause::Maint
    } else if votes.is_down() {
        WriterCause::Down
    } else if votes.is_absent() {
        WriterCause::Removed
    } else {
        return None;
    };
    let is_checked = |backend: &Backend| {
        let mut passed = follower.search.iter().map(|(_, passed)| passed);
        cause != WriterCause::Down
            || backend.settings().has_no_check
            || passed.any(|passed| passed.contains(&backend.id()))
    };
    let server = first_usable(service, others, is_checked)?;
    let stale = follower.stale_when_replaced(service);
    Some(rows(service, server, cause, stale))
}

/// The first usable server besides the writer. `None` also while an earlier one awaits a check, or if
/// only other nodes reach it, which then choose it.
fn first_usable(
    service: &Service,
    others: Others<'_>,
    is_checked: impl Fn(&Backend) -> bool,
) -> Option<ServerId> {
    let Others { node, now, .. } = others;
    let has_writer = service.writer().is_some();
    let candidates = (service.backends().iter())
        .filter(|one| one.may_become_writer() && (one.is_standby() || !has_writer));
    for backend in candidates {
        let running = || (node.members.alive_or_suspect(now)).map(|(id, _)| id);
        let count = |verdict| {
            let theirs = running().filter(|id| backend.member_verdicts().get(*id) == verdict);
            theirs.count() + usize::from(backend.verdict() == verdict)
        };
        match backend.verdict() {
            Verdict::Unknown => return None,
            _ if count(Verdict::Up) < count(Verdict::Down) => {}
            Verdict::Down => return None,
            Verdict::Up if !backend.is_usable() || backend.last_checks_failed() => {}
            Verdict::Up => return backend.server().filter(|_| is_checked(backend)),
        }
    }
    None
}

/// After a partition without a quorum: the choice between this node's writer and another side's. Also
/// returns the time of that side's stamp, which the rows have to exceed.
pub(super) fn after_partition(
    follower: &Follower,
    service: &Service,
    others: Others<'_>,
) -> Option<(Rows, u64)> {
    let (stamp, own) = (follower.choice).filter(|_| follower.stage == WriterStage::Open)?;
    let is_result = matches!(own.cause, WriterCause::Partition | WriterCause::SplitBrain);
    let rivals = (follower.rivals(others))
        .filter_map(|one| Some((one.side_clients, one.choice?, one.server?)))
        .filter(|(_, theirs, _)| others.node.quorum.is_none() && (!is_result || *theirs > stamp));
    let (rival, own) = (rivals.max()?, (follower.clients.side(), stamp, own.server));
    let ((_, _, winner), (lost_clients, _, loser)) = (own.max(rival), own.min(rival));
    let rows = if lost_clients > 0 {
        rows(service, winner, WriterCause::SplitBrain, Some(loser))
    } else {
        rows(service, winner, WriterCause::Partition, None)
    };
    Some((rows, rival.1.milliseconds))
}

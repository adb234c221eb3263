//! One run: both proxies get the same clients and the event at the same moments.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use chinthe_lab::Node;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::backends::{self, Shared, State};
use super::clients::{self, Arrival, Stay};
use super::ledger::{self, Ledger, Totals};
use super::plan::{AFFECTED, Event, Host, Plan, section_at};
use super::proxies::Proxies;
use super::record::{Both, Client, Delivered, Fate, Phase, Record, Visit};
use super::transfers;
use crate::support::program::Program;

/// The number of clients in a survey.
const SURVEY: u8 = 160;

/// The schedule, in milliseconds from the pool's first connection.
const FIRST_CLIENT: u64 = 220;
const UPGRADE: u64 = 300;
const EVENT: u64 = 1200;
const SETTLED: u64 = 3300;
const END: u64 = 3800;
const BURSTS: [u64; 3] = [FIRST_CLIENT, EVENT + 50, SETTLED];

/// The milliseconds between two clients: the steady ones, and those of a burst or the pool.
const STEADY_GAP: usize = 40;
const BURST_GAP: usize = 4;

/// The number of clients in a burst, and how long each occupies its place.
const BURST: usize = 24;
const BURST_STAY: Duration = Duration::from_millis(80);

/// The durations of the short events. Two health checks in a row can't fail in them.
const RESTART: Duration = Duration::from_millis(150);
const PAUSE: Duration = Duration::from_millis(300);

/// How late a client may start in an undisturbed run.
const ON_TIME: Duration = Duration::from_millis(80);

/// Performs the run with this `number`. Each has other client addresses, and its event at another
/// moment between two health checks, so that good or bad luck doesn't repeat.
pub(super) fn perform(
    sections: &[Plan],
    proxies: &Proxies<'_>,
    number: u8,
) -> Result<Record, Box<dyn Error>> {
    let plan = &sections[0];
    let (haproxy, from_haproxy) = Side::on(proxies.haproxy)?;
    let (chinthe, from_chinthe) = Side::on(proxies.chinthe)?;
    let sides = Both { haproxy, chinthe };
    let at_first = if plan.event.brings_server_back() {
        State::Closed
    } else {
        State::Serving
    };
    let affected = watch::Sender::new(at_first);
    let starts = sides.map(|side| {
        side.runtime.spawn(backends::start(
            plan.clone(),
            affected.subscribe(),
            side.shared.clone(),
        ))
    });
    join(&sides, starts)?;
    let import_report = proxies.write_files(|plan| plan.servers.clone())?;
    let haproxy_master = proxies.start()?;
    if matches!(plan.event, Event::Reload(_)) {
        proxies.write_files(Plan::servers_after)?;
    }

    let survey = |phase| {
        let clients = survey_clients(sections, phase, number);
        let tasks = sides.map(|side| {
            side.runtime
                .spawn(clients::one_at_a_time(clients.clone(), side.ledger()))
        });
        join(&sides, tasks)
    };
    let first_survey = survey(Phase::FirstSurvey)?;
    let wrong_at_first = ledger::compare_backends(proxies.chinthe, plan, &first_survey.chinthe);
    let mut visits = pair_up(first_survey);
    let handed_over = Both {
        haproxy: from_haproxy,
        chinthe: from_chinthe,
    };
    let transfers = perform_transfers(sections, &sides, handed_over)?;

    let start = Instant::now() + Duration::from_millis(70) * number.into();
    let arrivals = schedule(sections, &choose_sources(plan, &visits), start);
    let tasks = sides.map(|side| {
        side.runtime
            .spawn(clients::on_schedule(arrivals.clone(), side.ledger()))
    });
    let wait_until = |time| {
        sides
            .haproxy
            .runtime
            .block_on(async { tokio::time::sleep_until(time).await });
    };
    let event_at = start + Duration::from_millis(EVENT);
    let interrupt = |state, duration| {
        affected.send(state)?;
        wait_until(event_at + duration);
        affected.send(State::Serving)
    };
    let mut at_upgrade = Totals::default();
    if plan.upgrades {
        wait_until(start + Duration::from_millis(UPGRADE));
        proxies.chinthe.command().arg("upgrade").succeed()?;
        at_upgrade = *sides.chinthe.ledger().totals();
    }
    wait_until(event_at);
    let is_event_late = event_at.elapsed() > ON_TIME;
    match plan.event {
        Event::Nothing => {}
        Event::Refuses | Event::FailsCheck => affected.send(State::Closed)?,
        Event::Returns | Event::PassesCheck => affected.send(State::Serving)?,
        Event::Dies => affected.send(State::Silent)?,
        Event::Restarts => interrupt(State::Closed, RESTART)?,
        Event::Pauses => interrupt(State::Silent, PAUSE)?,
        Event::PausesFor(pause) => interrupt(State::Silent, pause)?,
        Event::LosesPacket => proxies.lose_packet()?,
        Event::Drain => proxies.drain()?,
        Event::Reload(_) => proxies.reload(haproxy_master)?,
    }
    let scheduled = pair_up(join(&sides, tasks)?);
    let starts = scheduled
        .iter()
        .map(|both| both.haproxy.began.max(both.chinthe.began));
    let is_disturbed = is_event_late
        || starts
            .zip(&arrivals)
            .any(|(began, arrival)| began > arrival.at + ON_TIME);
    visits.extend(scheduled);

    // Without a verdict, haproxy's survey would end at the first clients of the lost server.
    // After a long pause, the moment of the next health check would decide.
    let has_last_survey = match plan.event {
        Event::Refuses | Event::Dies => sections.iter().all(Plan::gets_verdict),
        Event::PausesFor(_) => !sections.iter().any(Plan::gets_verdict),
        _ => true,
    };
    if has_last_survey {
        visits.extend(pair_up(survey(Phase::LastSurvey)?));
    }
    if visits.iter().all(|both| both.haproxy.reply.is_none()) {
        return Err("haproxy has served no client, so there is nothing to compare".into());
    }
    let totals = *sides.chinthe.ledger().totals();
    let may_be_unaccepted = |both: &&Both<Visit>| {
        let visit = both.chinthe;
        let has_given_up = visit.reply.is_none() && visit.fate == Fate::Hangs;
        has_given_up && section_at(sections, visit.client.port).has_low_accept_limit()
    };
    let unaccepted = visits.iter().filter(may_be_unaccepted).count();
    let wrong_at_last = ledger::compare_services(proxies.chinthe, at_upgrade, totals, unaccepted);
    let wrong = [
        (Phase::FirstSurvey, wrong_at_first),
        (Phase::LastSurvey, wrong_at_last),
    ];
    let wrong_counters = wrong
        .into_iter()
        .filter_map(|(phase, text)| Some((phase, text?)))
        .collect();
    Ok(Record {
        event_at,
        is_disturbed,
        visits,
        transfers,
        wrong_counters,
        import_report,
    })
}

/// The clients and servers of one proxy.
struct Side {
    /// Its tasks run in the network of the proxy.
    runtime: Runtime,
    shared: Shared,
}

/// The servers' ends of the connections for transfers.
type HandedOver = mpsc::UnboundedReceiver<TcpStream>;

impl Side {
    fn on(node: &Node) -> io::Result<(Self, HandedOver)> {
        let build = || {
            Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
        };
        let runtime = node.machine().namespace().within(build)?;
        let (hand_over, handed_over) = mpsc::unbounded_channel();
        let shared = Shared {
            ledger: Ledger::default(),
            hand_over,
        };
        Ok((Self { runtime, shared }, handed_over))
    }

    fn ledger(&self) -> Ledger {
        self.shared.ledger.clone()
    }
}

fn perform_transfers(
    sections: &[Plan],
    sides: &Both<Side>,
    handed_over: Both<HandedOver>,
) -> io::Result<Vec<Delivered>> {
    let mut planned = Vec::new();
    for plan in sections {
        let client = client_at(
            sections,
            Phase::FirstSurvey,
            Ipv4Addr::LOCALHOST,
            plan.own_ports[0],
        );
        planned.extend(plan.transfers.iter().map(|transfer| (client, *transfer)));
    }
    let spawn = |side: &Side, ends| {
        side.runtime
            .spawn(transfers::perform(planned.clone(), ends, side.ledger()))
    };
    let tasks = Both {
        haproxy: spawn(&sides.haproxy, handed_over.haproxy),
        chinthe: spawn(&sides.chinthe, handed_over.chinthe),
    };
    let results = planned.into_iter().zip(pair_up(join(sides, tasks)?));
    Ok(results
        .map(|((client, transfer), delivery)| (client.port, transfer, delivery))
        .collect())
}

fn join<T>(sides: &Both<Side>, tasks: Both<JoinHandle<io::Result<T>>>) -> io::Result<Both<T>> {
    Ok(Both {
        haproxy: sides.haproxy.runtime.block_on(tasks.haproxy)??,
        chinthe: sides.chinthe.runtime.block_on(tasks.chinthe)??,
    })
}

fn pair_up<T>(lists: Both<Vec<T>>) -> Vec<Both<T>> {
    let pairs = lists.haproxy.into_iter().zip(lists.chinthe);
    pairs
        .map(|(haproxy, chinthe)| Both { haproxy, chinthe })
        .collect()
}

fn client_at(sections: &[Plan], phase: Phase, source: Ipv4Addr, port: u16) -> Client {
    Client {
        phase,
        source,
        port,
        sends_header: section_at(sections, port).accepts_proxy,
        patience: clients::TIMEOUT + sections[0].event.extra_patience(),
    }
}

/// The clients of a survey, each with the hosts at which it stays.
fn survey_clients(sections: &[Plan], phase: Phase, run: u8) -> Vec<(Client, Vec<Host>)> {
    // haproxy's default hash is the address modulo the weights, so a port needs consecutive addresses.
    let ports = sections[0].ports();
    let each = usize::from(SURVEY) / ports.len();
    let ports = ports
        .iter()
        .flat_map(|port| std::iter::repeat_n(port, each));
    let client = |(last, &port)| {
        let source = Ipv4Addr::new(127, 1, run, last);
        let hosts = if phase == Phase::FirstSurvey {
            section_at(sections, port).hosts_to_fill()
        } else {
            Vec::new()
        };
        (client_at(sections, phase, source, port), hosts)
    };
    (1..=SURVEY).zip(ports).map(client).collect()
}

/// The addresses of the scheduled clients.
///
/// The two proxies have different hash functions. Addresses that got the same server from both
/// meet the same queues and the same event. The first one is a client of the affected host.
fn choose_sources(plan: &Plan, survey: &[Both<Visit>]) -> Vec<Ipv4Addr> {
    let mut candidates = survey.to_vec();
    if plan.balance.is_sticky() {
        candidates.sort_by_key(|both| both.haproxy.host() != both.chinthe.host());
        let affected = candidates
            .iter()
            .position(|both| both.haproxy.host() == Some(AFFECTED));
        candidates.swap(0, affected.unwrap_or(0));
    }
    candidates.truncate(plan.traffic.sources);
    candidates
        .iter()
        .map(|both| both.haproxy.client.source)
        .collect()
}

/// The pool, the steady clients and the bursts, in the order of their arrival.
fn schedule(sections: &[Plan], sources: &[Ipv4Addr], start: Instant) -> Vec<Arrival> {
    let plan = &sections[0];
    let at = |time| start + Duration::from_millis(time);
    let in_pool = Stay::Until {
        end: at(END),
        is_idle: plan.traffic.is_pool_idle,
    };
    let pool = (0..).step_by(BURST_GAP).take(plan.traffic.pool);
    let mut times: Vec<(u64, Stay)> = pool.map(|time| (time, in_pool)).collect();
    let steady = (FIRST_CLIENT..END).step_by(STEADY_GAP);
    times.extend(steady.map(|time| (time, Stay::For(Duration::ZERO))));
    if plan.traffic.has_bursts {
        let bursts = BURSTS
            .into_iter()
            .flat_map(|first| (first..).step_by(BURST_GAP).take(BURST));
        times.extend(bursts.map(|time| (time, Stay::For(BURST_STAY))));
    }
    times.sort_by_key(|(time, _)| *time);
    let origins = sources
        .iter()
        .flat_map(|source| plan.ports().iter().map(move |port| (*source, *port)));
    let arrival = |((time, stay), (source, port))| {
        let phase = match time {
            ..FIRST_CLIENT => Phase::Pool,
            FIRST_CLIENT..EVENT => Phase::BeforeEvent,
            EVENT..SETTLED => Phase::AfterEvent,
            SETTLED.. => Phase::Settled,
        };
        Arrival {
            client: client_at(sections, phase, source, port),
            at: at(time),
            stay,
        }
    };
    times
        .into_iter()
        .zip(origins.cycle())
        .map(arrival)
        .collect()
}

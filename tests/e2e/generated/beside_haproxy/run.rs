//! One run: both proxies get the same clients and the event at the same moments.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use chinthe_lab::Node;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::backends::{self, State};
use super::clients::{self, Arrival, Stay};
use super::plan::{AFFECTED, Event, Plan};
use super::proxies::Proxies;
use super::record::{Both, Client, Phase, Record, Visit};

/// The number of clients in a survey.
const SURVEY: u8 = 160;

/// The schedule, in milliseconds from the pool's first connection.
const FIRST_CLIENT: u64 = 220;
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
    plan: &Plan,
    proxies: &Proxies<'_>,
    number: u8,
) -> Result<Record, Box<dyn Error>> {
    let sides = Both {
        haproxy: runtime_on(proxies.haproxy)?,
        chinthe: runtime_on(proxies.chinthe)?,
    };
    let at_first = if plan.event.brings_server_back() {
        State::Closed
    } else {
        State::Serving
    };
    let affected = watch::Sender::new(at_first);
    let starts = sides.map(|side| side.spawn(backends::start(plan.clone(), affected.subscribe())));
    join(&sides, starts)?;
    let haproxy_master = proxies.start()?;
    if matches!(plan.event, Event::Reload(_)) {
        proxies.write_files(&plan.servers_after())?;
    }

    let survey = |phase| {
        let clients = survey_clients(plan, phase, number);
        let tasks = sides.map(|side| side.spawn(clients::one_at_a_time(clients.clone())));
        join(&sides, tasks).map(pair_up)
    };
    let mut visits = survey(Phase::FirstSurvey)?;

    let start = Instant::now() + Duration::from_millis(70) * number.into();
    let arrivals = schedule(plan, &choose_sources(plan, &visits), start);
    let tasks = sides.map(|side| side.spawn(clients::on_schedule(arrivals.clone())));
    let wait_until = |time| {
        sides
            .haproxy
            .block_on(async { tokio::time::sleep_until(time).await });
    };
    let event_at = start + Duration::from_millis(EVENT);
    let interrupt = |state, duration| {
        affected.send(state)?;
        wait_until(event_at + duration);
        affected.send(State::Serving)
    };
    wait_until(event_at);
    match plan.event {
        Event::Nothing => {}
        Event::Refuses | Event::FailsCheck => affected.send(State::Closed)?,
        Event::Returns | Event::PassesCheck => affected.send(State::Serving)?,
        Event::Dies => affected.send(State::Silent)?,
        Event::Restarts => interrupt(State::Closed, RESTART)?,
        Event::Pauses => interrupt(State::Silent, PAUSE)?,
        Event::LosesPacket => proxies.lose_packet()?,
        Event::Drain => proxies.drain()?,
        Event::Reload(_) => proxies.reload(haproxy_master)?,
    }
    let scheduled = pair_up(join(&sides, tasks)?);
    let starts = scheduled
        .iter()
        .map(|both| both.haproxy.began.max(both.chinthe.began));
    let is_disturbed = starts
        .zip(&arrivals)
        .any(|(began, arrival)| began > arrival.at + ON_TIME);
    visits.extend(scheduled);

    // Without a health check, haproxy's survey would end at the first clients of the lost server.
    if plan.check.is_some() || !matches!(plan.event, Event::Refuses | Event::Dies) {
        visits.extend(survey(Phase::LastSurvey)?);
    }
    if visits.iter().all(|both| both.haproxy.reply.is_none()) {
        return Err("haproxy has served no client, so there is nothing to compare".into());
    }
    Ok(Record {
        event_at,
        is_disturbed,
        visits,
    })
}

/// A runtime whose tasks run in the network of `node`.
fn runtime_on(node: &Node) -> io::Result<Runtime> {
    let build = || {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
    };
    node.machine().namespace().within(build)
}

fn join<T>(sides: &Both<Runtime>, tasks: Both<JoinHandle<io::Result<T>>>) -> io::Result<Both<T>> {
    Ok(Both {
        haproxy: sides.haproxy.block_on(tasks.haproxy)??,
        chinthe: sides.chinthe.block_on(tasks.chinthe)??,
    })
}

fn pair_up(visits: Both<Vec<Visit>>) -> Vec<Both<Visit>> {
    let pairs = visits.haproxy.into_iter().zip(visits.chinthe);
    pairs
        .map(|(haproxy, chinthe)| Both { haproxy, chinthe })
        .collect()
}

fn survey_clients(plan: &Plan, phase: Phase, run: u8) -> Vec<Client> {
    let ports = plan.ports().iter().cycle();
    let client = |(last, &port)| Client {
        phase,
        source: Ipv4Addr::new(127, 1, run, last),
        port,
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
fn schedule(plan: &Plan, sources: &[Ipv4Addr], start: Instant) -> Vec<Arrival> {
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
        let client = Client {
            phase,
            source,
            port,
        };
        Arrival {
            client,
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

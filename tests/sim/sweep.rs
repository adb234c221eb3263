//! Runs many seeds.
//!
//! * `cargo test --test sim` runs 1,000 seeds and those that failed once.
//! * `SIM_SEED=0x2a cargo test --test sim replay -- --nocapture` prints the trace of one seed.
//! * `SIM_SEEDS=1000000 cargo test --release --test sim sweep -- --nocapture` runs a million seeds.
//! * `SIM_FIRST=1000000` starts at that seed instead of 0.
//! * `SIM_RING_SEEDS=5000` runs that many seeds with `active = "all"`. With `SIM_SEED`, it replays such a seed.

use std::sync::atomic::{AtomicU64, Ordering};

use strum::VariantArray;

use chinthe_core::Cause;

use crate::run::{Features, Outcome, moves_by_loss, run};
use crate::trace::Trace;

const SEEDS: u64 = 1000;

/// Seeds that failed once with [`Features::Basic`], and what was wrong.
///
/// * `0x79`: two holders answered each other's announcements endlessly.
/// * `0x9a`, `0x957`: a node that had been stopped took the VIP because of an old resignation. The new holder's
///   advertisement was still unread.
/// * `0xa7`, `0x104`, `0x1ce`, `0x27b`, `0x355`: a node that had just started did not know the packet loss yet, and took
///   the VIP after five unanswered broadcasts.
/// * `0x784`: one of two holders resigned, and its successor took the VIP at once although the other one was only silent.
/// * `0x2f3`: two nodes took a released VIP at the same moment. They had not received each other for two intervals.
/// * `0x80d`: a dead holder's kernel still answered some nodes. A node that it did not answer took the VIP and handed it
///   to a node that it did answer.
/// * `0x3ea4`: a guard that had been stopped sent all its probes at once, before any reply could arrive.
/// * `0x1f1c`: a holder hung half a second after a packet loss of 40 % had begun. Its few lost replies looked like silence.
/// * `0x432`: the grants were shorter than the fence time for a moment, and the hold continued behind a closed fence.
/// * `0x660d`: a holder kept the fence open for a VIP that it had asked a hung guard to release.
const BASIC_FAILURES: [u64; 15] =
    [0x79, 0x9a, 0x957, 0xa7, 0x104, 0x1ce, 0x27b, 0x355, 0x784, 0x2f3, 0x80d, 0x3ea4, 0x1f1c, 0x432, 0x660d];

/// Seeds that failed once with [`Features::Gossip`], and what was wrong.
///
/// * `0x242`: one of three equal nodes held all VIPs, because the node that should have received one does not preempt.
/// * `0x7e`, `0x3c6`: operators took all backends out of use while the last peer died, and no node held the VIP.
/// * `0xe73`, `0x1158`, `0xe1e`: a holder yielded to a node that had restarted with another configuration, because of the
///   health views from before the restart.
/// * `0x189b`: the holder's daemon died before the two other nodes had received each other, and both took the VIP.
/// * `0x250f`: a node stopped while its guard hung, and the next guard did not know the holds.
/// * `0x2c5c`, `0x3203`, `0x53b3`, `0x5953`: a daemon hung just after its guard was replaced, and its hold continued behind
///   a closed fence.
const GOSSIP_FAILURES: [u64; 12] =
    [0x242, 0x7e, 0x3c6, 0xe73, 0x1158, 0xe1e, 0x189b, 0x250f, 0x2c5c, 0x3203, 0x53b3, 0x5953];

/// Seeds that failed once with [`Features::Reloads`], and what was wrong.
///
/// * `0x36e`, `0x68e8`, `0x735e`, `0x914c`, `0xae34`: a packet loss of 40 % began when the holder became silent, and five
///   probes were lost.
/// * `0x50c9`: a connection to a backend failed after its maintenance had begun. The backend stayed ejected, because there
///   were no health checks.
/// * `0x137ac`, `0x16381`: a successor that had been stopped took the VIP although the advertisement of a newer holder was
///   still unread.
/// * `0x1e927`: a node that was stopped while it waited for its turn took the VIP as soon as it continued.
/// * `0x16a9a`, `0x22d86`: a daemon hung after its guard was replaced. It still assumed the old guard's hold long after the
///   new guard had released the VIP.
/// * `0x1af41`: the test itself was wrong: it checked the cluster at the very moment at which a delayed hand-back was due.
const RELOAD_FAILURES: [u64; 12] =
    [0x36e, 0x68e8, 0x735e, 0x914c, 0x50c9, 0xae34, 0x137ac, 0x16381, 0x1e927, 0x16a9a, 0x22d86, 0x1af41];

/// Seeds that failed once with [`Features::Attacker`], and what was wrong.
///
/// * `0xb5b61`: two guards died within a second, and the node waited until it started a third one. Meanwhile its beacons for one
///   VIP kept the fence open for another one that it had to release.
/// * `0x2de68d`: at a packet loss of 40 %, six unanswered probes were followed by an answer, and then by 24 unanswered ones.
/// * `0x3d7a89`: a node had just started. Few advertisements had been sent since, and none of them was lost.
/// * `0x3d3c6b`: a node that could not probe the address, and knew no other one, missed four advertisements.
/// * `0x131cb98`: the test itself was wrong: a machine whose clock stood still during a pause can't know that its grants have expired.
/// * `0x1336ea7`: the test itself was wrong: a restarted node accepted messages that were sent before the sender's proof.
/// * `0xbc1`: a node that had been stopped read an old resignation of its last peer, which had restarted and held the VIP again.
/// * `0x1ca3537`: two vote requests had the same time, so a grant for an ended term counted for the next one.
/// * `0x1ca55b5`: as `0xbc1`, but a third node reported the new hold, which had the same term as the old one.
/// * `0x1e86f1a`: a resignation reached the named successor 0.6 s late, after a third node had taken the VIP.
/// * `0x1f7e52a`: candidates kept their votes during slow vacancy checks, and then yielded to a better one, again and again.
const ATTACKER_FAILURES: [u64; 11] = [
    0xb5b61,
    0x002d_e68d,
    0x003d_7a89,
    0x003d_3c6b,
    0x0131_cb98,
    0x0133_6ea7,
    0xbc1,
    0x01ca_3537,
    0x01ca_55b5,
    0x01e8_6f1a,
    0x01f7_e52a,
];

/// Seeds that failed once with [`Features::GuardFaults`]: a daemon that stalled before it had sent its orders killed a working guard.
const GUARD_FAILURES: [u64; 6] = [0x73d, 0x8b4, 0x8da, 0xd28, 0xdbe, 0x1327];

/// Seeds that failed once with [`Features::Overload`], and what was wrong.
///
/// * `0x2e4b`: two holders resigned at the same moment, and each named the other one as its successor.
/// * `0x18960`: after a stall, a node took its VIP again before it had read that a late node held it.
/// * `0x2fafcc2`: a new node knew only the dead holder, and ignored the ARP replies of the late one that had replaced it.
/// * `0x3939851`: a short lease shortened the time for which the guard opened the fence, and a renewal then extended only the hold.
/// * `0x3950f2e`: after a resignation, a node ignored a late second holder because of its lower term.
/// * `0x395316c`: a third node's report of the better holder was too old for most of each interval.
/// * `0x395455f`: a spread VIP waited for a node whose hand-back was delayed, although others had none.
/// * `0x395315d`, `0x393c8ef`: a packet loss of 40 % began just before the holder's daemon stopped, and all probes were lost.
/// * `0x3a2da57`: a new guard added an address that was gone, although another node held the VIP by then.
/// * `0x3a4718f`: a daemon stalled in the middle of a round, and then took an old resignation for a new one.
/// * `0x3b2137f`: a new node knew of a better one only from a holder that had hung since.
/// * `0x3b255f7`: a node took a better one for dead, although a third one had received it since its restart.
/// * `0x3c18f22`: a new node took a released VIP at the same moment as the successor, which it did not know yet.
/// * `0x3b22dc9`: a holder waited for the best node, whose hand-back was delayed, and passed the second best over.
/// * `0x4c4c504`: of three holders, one compared itself only with the one of the latest term.
/// * `0x4c4dc68`: a stall made the grants too short for a planned beacon, and the core still counted on it.
/// * `0x4d4035e`, `0x4d40cff`: a new guard opened the fence for the time that its start may take, although the daemon had stalled.
/// * `0x4d45258`: a guard removed the fence around an address that the kernel had refused to remove from the loopback interface.
/// * `0x4f33197`: after a removal that the kernel had refused, a renewal began the ended hold again.
/// * `0x4f36aa1`: a new node knew only the last holder but one, and ignored the ARP replies of the current one.
/// * `0x502d2d8`: with a slow kernel, each old renewal of an inherited hold shortened the time for which the fence was open.
/// * `0x501fad3`: so did an old order to open the fence.
/// * `0x52f8acc`: a claim was lost and not repeated, so a new node never learned of its sender.
/// * `0x54e0f03`: a resignation arrived late, after a node had acquired the VIP and stalled before it could advertise that.
/// * `0x53f8116`: a stall delayed a planned beacon until the fence had closed, and the core still counted on it.
/// * `0xbed138f`: a check without ARP went on, although a new holder had advertised during a stall.
/// * `0xbed4b50`: with a long interval, a successor that read the resignation 0.4 s late did not count that as a stall.
/// * `0xbee31fc`: after a stall, the probes went to the holder from before it, not to the late one that had replaced it.
/// * `0xbeeddba`, `0xbf0adcb`: a new node took a released VIP at once, although it had never received a node that another one knew.
/// * `0xbef1350`, `0x5f9eaee`: a daemon stalled in the middle of a round, and decided with its old knowledge before it noticed that.
/// * `0xbf62868`, `0x600573c`: a successor stalled before its order reached the guard, and the others did not wait that long.
/// * `0xbf728aa`: during a long claim, a node that did not answer acquired the VIP and stalled.
/// * `0x60202a5`: after a stall, a node sent the resignations of several terms at once.
/// * `0xbfa986b`: as `0x3a2da57`, but the daemon stalled, too.
/// * `0xbfbbff9`: after a split, the winner of a conflict did not tell the other holder at once, because a third node had reported it.
/// * `0xbfdb22d`: the probes went to the old holder, not to the node that had fallen silent while it replaced that one.
/// * `0x6081474`: two former holders suspected each other, and so neither waited for the other's answer to its claim.
/// * `0x6087e89`: the test itself was wrong: a stopped guard repeats a refused change of the rules only when it continues.
/// * `0xc0028af`: the test itself was wrong: two holders that only a third node receives can be late one after the other, too.
/// * `0x11e1a4c6`: the best candidate took a released VIP at once, although the holder before the last one was only late.
/// * `0x11e394d2`: as `0xbee31fc`, but the check began before the node had read the advertisements.
/// * `0x17d9e61f`: a node that was cut off from a late holder replaced it, and its successor took the VIP at once.
/// * `0x29b94a61`: packet loss began during a node's stall, and its few probes to a late holder were all lost.
/// * `0x2fb1aa84`: the node with the most VIPs had got them all from an operator, and the others waited for it to give one.
/// * `0x2fb1983a`: the test itself was wrong: at 40 % loss it gave late holders less time for a third node's report than others.
/// * `0x1dcf7ed2`: the test itself was wrong: a delayed hand-back of the node with the most VIPs delays those of the others.
/// * `0xbf42257`: the test itself was wrong: a holder whose link has returned can hand the VIP on before it learns of a late one.
/// * `0x3954c60`, `0x3a45f76`, `0x3a472f2`, `0x3b3d383`: the test itself was wrong: a node can notice a removed address after the
///   healing, two holders can be late one after the other, and a guard's next attempt waits while its clock stands still.
#[rustfmt::skip]
#[allow(clippy::unreadable_literal, reason = "as the simulator prints them")]
const OVERLOAD_FAILURES: &[u64] = &[
    0x2e4b, 0x18960, 0x2fafcc2, 0x3939851, 0x3950f2e, 0x395316c, 0x395455f, 0x395315d, 0x393c8ef, 0x3a2da57, 0x3a4718f, 0x3b2137f,
    0x3b255f7, 0x3c18f22, 0x3b22dc9, 0x4c4c504, 0x4c4dc68, 0x4d4035e, 0x4d40cff, 0x4d45258, 0x4f33197,
    0x4f36aa1, 0x502d2d8, 0x501fad3, 0x52f8acc, 0x54e0f03, 0x53f8116, 0xbed138f, 0xbed4b50,
    0xbee31fc, 0xbeeddba, 0xbf0adcb, 0xbef1350, 0x5f9eaee, 0xbf42257,
    0xbf62868, 0x600573c, 0xbf728aa, 0x60202a5, 0xbfa986b, 0xbfbbff9,
    0xbfdb22d, 0x6081474, 0x6087e89, 0xc0028af, 0x11e1a4c6,
    0x11e394d2, 0x17d9e61f, 0x1dcf7ed2, 0x3954c60, 0x3a45f76, 0x3a472f2,
    0x3b3d383, 0x29b94a61, 0x2fb1983a, 0x2fb1aa84,
];

#[test]
fn sweep() {
    let seeds = from_environment("SIM_SEEDS").unwrap_or(SEEDS);
    let first = from_environment("SIM_FIRST").unwrap_or(0);
    let outcomes = run_all(&(first..first + seeds).collect::<Vec<_>>());
    let failures: Vec<&(u64, Outcome)> = outcomes.iter().filter(|(_, o)| o.failure.is_some()).collect();
    // Two versions of the program with the same behaviour print the same number.
    let traces = outcomes.iter().fold(0_u64, |all, (_, outcome)| all.rotate_left(7) ^ outcome.hash);
    println!("{seeds} seeds: {} failed; traces {traces:#018x}", failures.len());
    for (seed, outcome) in failures.iter().take(40) {
        let failure = outcome.failure.as_deref().unwrap_or_default();
        println!("seed {seed:#x} ({} nodes): {failure}\n", outcome.nodes);
    }
    let listed: Vec<String> = failures.iter().map(|(seed, _)| format!("{seed:#x}")).take(40).collect();
    assert!(failures.is_empty(), "{} seeds failed: {}", failures.len(), listed.join(" "));
    if seeds >= SEEDS {
        // A cause that never occurs is not tested. A lost guard alone moves no VIP, because the next guard continues its
        // holds. For the core, an interface without addresses is the same as one that is down. Groups and path checks have their own tests.
        let exceptions =
            [Cause::GuardLost, Cause::WithoutAddress, Cause::AddressRefused, Cause::Group, Cause::PathFailed];
        for cause in Cause::VARIANTS.iter().filter(|cause| !exceptions.contains(cause)) {
            let occurs = outcomes.iter().any(|(_, outcome)| outcome.causes.contains(cause.as_str()));
            assert!(occurs, "no transition has the cause {}", cause.as_str());
        }
    }
}

#[test]
fn seeds_that_failed_once_do_not_fail_again() {
    for (seeds, features) in [
        (&BASIC_FAILURES[..], Features::Basic),
        (&GOSSIP_FAILURES[..], Features::Gossip),
        (&RELOAD_FAILURES[..], Features::Reloads),
        (&ATTACKER_FAILURES[..], Features::Attacker),
        (&GUARD_FAILURES[..], Features::GuardFaults),
        (OVERLOAD_FAILURES, Features::Overload),
    ] {
        for seed in seeds {
            assert_eq!(run(*seed, features, Trace::silent()).failure, None, "seed {seed:#x}, {features:?}");
        }
    }
}

#[test]
fn the_vips_of_a_group_are_on_one_node_after_all_faults() {
    let mut has_followed = false;
    for seed in 0..from_environment("SIM_GROUP_SEEDS").unwrap_or(60) {
        let outcome = run(seed, Features::Group, Trace::silent());
        assert_eq!(outcome.failure, None, "seed {seed:#x}");
        has_followed |= outcome.causes.contains(Cause::Group.as_str());
    }
    assert!(has_followed);
}

#[test]
fn the_nodes_that_serve_a_vip_are_one_ring_after_all_faults() {
    let seeds = 0..from_environment("SIM_RING_SEEDS").unwrap_or(200);
    let failures =
        seeds.filter_map(|seed| Some((seed, run(seed, Features::AllActive, Trace::silent()).failure?)));
    let failures: Vec<String> =
        failures.map(|(seed, failure)| format!("seed {seed:#x}: {failure}")).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [1, 2, 3] {
        let hash = run(seed, Features::ALL, Trace::silent()).hash;
        assert_eq!(run(seed, Features::ALL, Trace::readable()).hash, hash);
        assert_ne!(run(seed + 1, Features::ALL, Trace::silent()).hash, hash);
    }
}

#[test]
fn replay() {
    let Some(seed) = from_environment("SIM_SEED") else { return };
    let features =
        if from_environment("SIM_RING_SEEDS").is_some() { Features::AllActive } else { Features::ALL };
    let outcome = run(seed, features, Trace::readable());
    let lines = from_environment("SIM_LINES").unwrap_or(100_000) as usize;
    let skipped = outcome.lines.len().saturating_sub(lines);
    outcome.lines.iter().skip(skipped).for_each(|line| println!("{line}"));
    if let Some(failure) = outcome.failure {
        panic!("{failure}");
    }
}

#[test]
fn packet_loss_up_to_20_percent_moves_no_vip() {
    let moved = |loss, runs| (0..runs).filter(|seed| moves_by_loss(*seed, loss)).count();
    assert_eq!(moved(200, 40), 0);
    for loss in [300, 400] {
        println!(
            "{} % packet loss: a VIP moved in {} of 20 clusters within 10 s",
            loss / 10,
            moved(loss, 20)
        );
    }
}

/// Runs seeds on all processors. Returns the outcomes in the order of the seeds.
fn run_all(seeds: &[u64]) -> Vec<(u64, Outcome)> {
    let next = AtomicU64::new(0);
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let run_seeds = || {
        let mut outcomes = Vec::new();
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            outcomes.push((*seed, run(*seed, Features::ALL, Trace::silent())));
        }
        outcomes
    };
    let mut outcomes: Vec<(u64, Outcome)> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(run_seeds)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a run panicked")).collect()
    });
    outcomes.sort_by_key(|(seed, _)| *seed);
    outcomes
}

/// A decimal or hexadecimal number from an environment variable.
fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    Some(number.unwrap_or_else(|_| panic!("{name} has to be a number, not {text:?}")))
}

//! A generated haproxy.cfg runs in the real haproxy, and its import in chinthe. Both get the same
//! clients, backends and event at the same time. No client may be worse off with chinthe.
//!
//! ```text
//!   seed ── plan ──┬── haproxy_cfg ── proxies ──┬── run ── record ── properties ── exceptions
//!                  └── clients, backends, ──────┘
//!                      transfers, ledger
//! ```
//!
//! Each proxy has a machine of its own. Clients and backends use its loopback interface, so all
//! addresses are equal on both sides.
//!
//! [`frontends`] is a second generator, for the choice of a backend by address and server name.
//! [`pools`] is a third one, for the choice of a server by templates, weights and `stick on dst`.

mod backends;
mod clients;
mod exceptions;
pub(super) mod frontends;
mod generator;
mod haproxy_cfg;
mod ledger;
mod plan;
pub(super) mod pools;
mod properties;
mod proxies;
mod record;
mod run;
mod transfers;

use std::fs;

use chinthe_lab::Sandbox;

use super::seeds::Generator;
use crate::support::harness::{Outcome, is_installed};

use properties::Difference;
use proxies::Proxies;

pub(super) const GENERATOR: Generator = Generator {
    path: module_path!(),
    // 11: sticky clients lose a rarely checked server. 37: a primary fails. 43: one server twice.
    // 49: clients wait through an upgrade and a switchover. 101: a restart between two checks.
    // 107: a name, and a reload near a limit.
    // 27: the only server pauses for 14 s, and is marked as down meanwhile.
    // 164: one of four servers is full. 393: sticky clients of two sections, and a lost packet.
    fixed_seeds: &[11, 27, 37, 43, 49, 101, 107, 164, 393],
    quick_seeds: &[],
    body: no_client_is_worse_off_than_with_haproxy,
};

/// A difference counts if each of so many runs has it.
const RUNS: u8 = 3;

/// Each run that a busy machine has disturbed adds another one, up to this number in all.
const MOST_RUNS: u8 = 6;

/// The programs that the test needs, each with its Debian package.
const NEEDS: [(&str, &str); 3] = [
    ("haproxy", "haproxy"),
    ("dnsmasq", "dnsmasq-base"),
    ("nft", "nftables"),
];

fn no_client_is_worse_off_than_with_haproxy(sandbox: Sandbox, seed: u64) -> Outcome {
    if !NEEDS
        .iter()
        .all(|(program, package)| is_installed(program, package))
    {
        return Ok(());
    }
    exceptions::assert_that_the_guide_has_them();
    let sections = generator::generate(seed);
    println!(
        "seed {seed}: {sections:?}\n\n{}",
        haproxy_cfg::text(&sections, |plan| plan.servers.clone())
    );
    let lab = proxies::create_lab(sandbox)?;
    let mut repeated: Vec<Difference> = Vec::new();
    let mut runs = RUNS;
    for number in 1..=MOST_RUNS {
        let proxies = Proxies::on(&lab, &sections)?;
        let record = run::perform(&sections, &proxies, number)?;
        let mut differences: Vec<Difference> = sections
            .iter()
            .flat_map(|plan| properties::compare(plan, &record))
            .collect();
        differences.retain(|difference| {
            let exception = exceptions::find(&sections, &record.import_report, difference);
            println!(
                "run {number}: {difference} ({})",
                exception.unwrap_or("unexpected")
            );
            let is_repeated = repeated.iter().any(|earlier| earlier.is_like(difference));
            exception.is_none() && (number == 1 || is_repeated)
        });
        repeated = differences;
        if repeated.is_empty() {
            return Ok(());
        }
        runs = MOST_RUNS.min(runs + u8::from(record.is_disturbed));
        if number == runs {
            println!(
                "\n{}\n{record}",
                fs::read_to_string(proxies.chinthe.config())?
            );
            break;
        }
        proxies.reboot_machines()?;
    }
    let lines: String = repeated
        .iter()
        .map(|difference| format!("seed {seed}: {difference}\n"))
        .collect();
    let command = format!("CHINTHE_GENERATED_SEEDS={seed} tests/run --fresh beside_haproxy");
    Err(
        format!("each of {runs} runs has these differences:\n{lines}hint: `{command}` repeats it")
            .into(),
    )
}

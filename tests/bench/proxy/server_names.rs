//! New connections by the TLS server name, beside haproxy and nginx:
//! `cargo bench --bench proxy -- --server-names`.
//!
//! Each client sends a hello of the size that browsers have, gets a short answer, and closes. The
//! proxy has core 0, and the load core 1.

use anyhow::{Context, Result};

use crate::contenders::{Contender, Running, serves};
use crate::load::{Job, Load, Until};
use crate::process::pin;
use crate::report::median;
use crate::{Options, raise_limit};

const NAME: &str = "www.example.org";
const CLIENTS: usize = 64;

pub(crate) fn main(options: &Options) -> Result<()> {
    raise_limit();
    let directory = tempfile::tempdir()?;
    let mut load = Load::new(4)?;
    let hello = chinthe_proxy::example_hello(NAME, vec![vec![b'p'; 200]; 8]).context("no hello")?;
    load.request.clone_from(&hello);
    pin(Some(0))?;
    let mut running = Vec::new();
    for contender in [Contender::Chinthe, Contender::Haproxy, Contender::Nginx] {
        if contender.is_here() {
            running.push(Running::start_by_name(
                contender,
                NAME,
                &load.backends()?,
                directory.path(),
            )?);
        } else {
            crate::contenders::missing(contender.name())?;
        }
    }
    pin(Some(1))?;
    for one in &mut running {
        let address = one.address;
        one.wait_until(
            || serves(address, &hello, &mut || load.idle()),
            directory.path(),
        )?;
    }
    let (rounds, window) = options.rounds_and_window();
    let mut results = vec![Vec::new(); running.len()];
    for round in 0..rounds {
        for index in (0..running.len()).map(|turn| (round + turn) % running.len()) {
            let family = running[index].family().context("no process")?;
            load.open(Job::Connections, running[index].address, CLIENTS)?;
            load.run(Until::Over(window / 4))?;
            let before = family.cpu()?;
            let seen = load.run(Until::Over(window))?;
            let cpu = family.cpu()?.saturating_sub(before);
            load.close()?;
            let count = seen.count as f64;
            results[index].push([
                count / seen.elapsed.as_secs_f64(),
                cpu.as_secs_f64() * 1e6 / count,
            ]);
        }
    }
    println!(
        "medians of {rounds} rounds, with a hello of {} bytes",
        hello.len()
    );
    for (one, own) in running.iter().zip(&results) {
        let of = |figure: usize| {
            median(own.iter().map(|round| round[figure]).collect()).unwrap_or_default()
        };
        let ratios = results[0]
            .iter()
            .zip(own)
            .map(|(ours, theirs)| ours[0] / theirs[0]);
        println!(
            "{:10} {:6.0} connections per second, {:5.1} µs of CPU time each; chinthe's rate is {:.2} times that",
            one.contender.name(),
            of(0),
            of(1),
            median(ratios.collect()).unwrap_or_default()
        );
    }
    Ok(())
}

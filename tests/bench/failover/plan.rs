//! The order of all runs.

use std::time::Duration;

use crate::contender::Contender;
use crate::fault::{FAULTS, Fault};
use crate::options::Options;
use crate::trial::{Company, Trial, Turn};

/// A batch of runs.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) trials: Vec<Trial>,
    /// The number of simultaneous runs.
    pub(crate) at_a_time: usize,
}

impl Batch {
    fn estimate(&self) -> Duration {
        let each = || self.trials.iter().map(Trial::estimate);
        let longest = each().max().unwrap_or_default();
        longest.max(each().sum::<Duration>() / self.at_a_time.max(1) as u32)
    }
}

/// The largest number of labs at the same time. More would slow each other down.
const MOST_TOGETHER: usize = 20;

/// All runs in rounds. Each round has every fault of every contender, so that a temporary load of
/// the machine affects all of them.
pub(crate) fn plan(options: &Options, faults: &[Fault], contenders: &[Contender]) -> Vec<Batch> {
    (0..options.runs)
        .flat_map(|number| round(options, faults, contenders, number))
        .collect()
}

fn round(
    options: &Options,
    faults: &[Fault],
    contenders: &[Contender],
    number: usize,
) -> Vec<Batch> {
    // Each round starts with another contender. Labs that share the machine start one after the
    // other, and the first one always wakes from the deepest sleep.
    let turned = || {
        contenders
            .iter()
            .cycle()
            .skip(number % contenders.len().max(1))
            .take(contenders.len())
    };
    let trials: Vec<Trial> = faults
        .iter()
        .flat_map(|&fault| turned().map(move |&contender| (fault, contender)))
        .filter(|(fault, contender)| contender.suffers(*fault))
        .map(|(fault, contender)| Trial {
            fault,
            contender,
            number,
            longest: options.longest,
            turn: Turn::default(),
        })
        .collect();
    let sharing = |with: Option<Company>, at_a_time: usize| {
        let mut trials: Vec<Trial> = trials
            .iter()
            .filter(|trial| trial.shares() == with)
            .copied()
            .collect();
        if trials
            .iter()
            .all(|trial| matches!(trial.fault, Fault::Freeze | Fault::FreezeBoth))
        {
            let turns = Turn::all(trials.len());
            trials
                .iter_mut()
                .zip(turns)
                .for_each(|(trial, turn)| trial.turn = turn);
        }
        Batch { trials, at_a_time }
    };
    let alone = sharing(None, options.jobs);
    let companies = FAULTS
        .into_iter()
        .flat_map(|fault| [Company::All(fault), Company::Own(fault)]);
    let together = companies.map(|company| sharing(Some(company), MOST_TOGETHER));
    [alone]
        .into_iter()
        .chain(together)
        .filter(|batch| !batch.trials.is_empty())
        .collect()
}

/// The expected duration of all runs.
pub(crate) fn estimate(batches: &[Batch]) -> Duration {
    batches.iter().map(Batch::estimate).sum()
}

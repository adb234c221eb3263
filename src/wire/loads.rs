//! The reports about backends' connections in an advertisement. They take two of its optional fields,
//! because a field can't change once a version has sent it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use chinthe_model::{BackendLoad, LoadReport, LoadReports};

/// The numbers of a [`LoadReport`] that keep the connections below the limit.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Counts {
    limit: u32,
    open: u32,
    waiting: u32,
    reserved: u32,
    is_changing: bool,
    unused: bool,
    turn: u32,
}

/// The other values of a [`LoadReport`]. Times are in milliseconds.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Details {
    server: u32,
    requested: u32,
    longest_wait: u32,
    cut_off_for: Option<u32>,
}

/// The details have the order of the counts.
pub(crate) fn split(reports: &LoadReports) -> (BTreeMap<u32, Counts>, Vec<Details>) {
    let milliseconds = |time: Duration| time.as_millis().try_into().unwrap_or(u32::MAX);
    let split = |(key, report): (&u32, &LoadReport)| {
        let counts = Counts {
            limit: report.limit,
            open: report.load.open,
            waiting: report.load.waiting,
            reserved: report.reserved,
            is_changing: report.is_changing,
            unused: false,
            turn: report.turn,
        };
        let details = Details {
            server: report.server,
            requested: report.requested,
            longest_wait: milliseconds(report.load.longest_wait),
            cut_off_for: report.cut_off_for.map(milliseconds),
        };
        ((*key, counts), details)
    };
    reports.iter().map(split).unzip()
}

pub(crate) fn join(counts: BTreeMap<u32, Counts>, details: Vec<Details>) -> LoadReports {
    let time = |milliseconds: u32| Duration::from_millis(milliseconds.into());
    let mut details = details.into_iter();
    let join = |(key, counts): (u32, Counts)| {
        let details = details.next().unwrap_or_default();
        let report = LoadReport {
            limit: counts.limit,
            load: BackendLoad {
                open: counts.open,
                waiting: counts.waiting,
                longest_wait: time(details.longest_wait),
            },
            reserved: counts.reserved,
            is_changing: counts.is_changing,
            requested: details.requested,
            turn: counts.turn,
            server: details.server,
            cut_off_for: details.cut_off_for.map(time),
        };
        (key, report)
    };
    counts.into_iter().map(join).collect()
}

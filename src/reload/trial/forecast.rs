//! The result of a trial on one node.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use chinthe_config::{Config, Failure, Service, Vip};
use chinthe_model::ServiceId;

/// What a new configuration file would do on one node. [`judge_forecasts`](crate::judge_forecasts)
/// turns the forecasts of all nodes into a verdict.
///
/// Each service and each VIP of the file is a *subject*. Subjects are numbered in the order of their
/// ids, services first, so a number means the same on all nodes with that file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// The letter of each subject's `Outlook`. Empty on a witness.
    pub outlooks: String,
    /// The errors and warnings of the trial, the most serious first.
    pub findings: Vec<Finding>,
    /// The harm that no other node can make up for: the file cuts off present clients, ends an
    /// override, or admits sources that the firewall keeps out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutoff: Option<Failure>,
    /// The services whose `deny` refuses a client that the node serves. Each is a cutoff, unless a node
    /// has it in `deny_leaves_clients`.
    #[serde(default)]
    pub denials: BTreeMap<ServiceId, Failure>,
    /// The services with a `deny` that still serve a client of the node.
    #[serde(default)]
    pub deny_leaves_clients: BTreeSet<ServiceId>,
}

/// An error if its subject would have an outage, and otherwise a warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The number of the service or VIP. `None` for a general warning.
    pub subject: Option<usize>,
    /// The text for the operator.
    pub failure: Failure,
}

impl Forecast {
    /// Adds a reason to the cutoff. The operator has to see each one, because `--force` accepts
    /// them all.
    pub fn add_cutoff(&mut self, further: Failure) {
        self.cutoff = Some(match self.cutoff.take() {
            None => further,
            Some(first) => {
                let message = format!("{first}; {further}");
                let hints: Vec<_> = first.hint.into_iter().chain(further.hint).collect();
                Failure::new(message, hints.join("; "))
            }
        });
    }

    /// Whether the trial has found a subject that the node would not serve, and that is no outage
    /// here. On a backup, only the holder's forecast shows what that means for the clients.
    pub fn has_idle_subject_with_finding(&self) -> bool {
        let mut subjects = self.findings.iter().filter_map(|finding| finding.subject);
        subjects.any(|subject| self.outlook(subject) == Some(Outlook::Idle))
    }

    pub(super) fn outlook(&self, subject: usize) -> Option<Outlook> {
        Outlook::from_repr(*self.outlooks.as_bytes().get(subject)?)
    }

    /// Makes each of the first `count` subjects idle, unless it has an outlook.
    pub(super) fn extend_outlooks(&mut self, count: usize) {
        while self.outlooks.len() < count {
            self.outlooks.push(char::from(Outlook::Idle as u8));
        }
    }

    pub(super) fn set_outlook(&mut self, subject: usize, outlook: Outlook) {
        self.extend_outlooks(subject + 1);
        let letter = char::from(outlook as u8).to_string();
        self.outlooks.replace_range(subject..=subject, &letter);
    }
}

/// The subjects of a file, in the order of their numbers.
pub(super) fn sorted_services_and_vips(config: &Config) -> (Vec<&Service>, Vec<&Vip>) {
    let mut services = Vec::from_iter(&config.services);
    services.sort_by_key(|service| service.id);
    let mut vips = Vec::from_iter(&config.vips);
    vips.sort_by_key(|vip| vip.id);
    (services, vips)
}

/// What a reload of a new configuration file would mean for one service or VIP on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub(super) enum Outlook {
    /// With the new configuration, clients of the service or VIP would fail, even if other nodes
    /// could serve them.
    Breaks = b'B',
    /// The node serves the service or VIP now, and would no longer with the new configuration. So
    /// another node would have to take over.
    Loses = b'L',
    /// The node would not serve the service or VIP with the new configuration. It doesn't serve it
    /// now either, or the new configuration asks for that.
    Idle = b'I',
    /// The node could serve the service or VIP with the new configuration.
    Serves = b'S',
}

impl Outlook {
    /// Whether a service or VIP with these outlooks, one from each node, would no longer be served.
    ///
    /// A node that doesn't take part in the reload has no outlook. It is no replacement for the
    /// others, because it may be reloading the same file at this moment.
    pub(super) fn is_outage(outlooks: &[Self]) -> bool {
        let lacks_successor = outlooks.contains(&Self::Loses) && !outlooks.contains(&Self::Serves);
        lacks_successor || outlooks.contains(&Self::Breaks)
    }
}

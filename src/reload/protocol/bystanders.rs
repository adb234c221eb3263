//! The bystanders of a reload: the running nodes that keep their configuration.
//!
//! A backup has no clients, so its own trial accepts a typing error in a port. After the next failover,
//! that is an outage. So the coordinator also judges its file by the clients of the bystanders.

use std::collections::BTreeMap;

use super::host::Candidate;
use super::messages::{Answer, Answers, NoAnswer};
use crate::trial::Forecast;
use chinthe_config::Failure;

/// What the coordinator's file would do to each bystander, by its name.
#[derive(Debug, Default)]
pub(super) struct Bystanders(BTreeMap<String, Forecast>);

impl Bystanders {
    /// Adds the answers to `Clients`. A node without an answer may have clients of all that the file
    /// closes.
    pub(super) fn add_clients(&mut self, own: &Candidate, answers: Answers) {
        for (name, answer) in answers {
            let clients = answer.and_then(|answer| match answer {
                Answer::Clients(clients, programs) => Ok((clients, programs)),
                _ => Err(NoAnswer::Unreadable),
            });
            let mut forecast = Forecast::default();
            match clients {
                Ok((clients, programs)) => clients.judge(&programs, &own.config, &name, &mut forecast),
                Err(reason) if own.change.removes_anything => forecast.add_cutoff(Failure::new(
                    format!("the file removes an address, a port or a server name, and the clients of that node are unknown: {reason}"),
                    "look for a typing error; otherwise reload when that node answers, and has the same version",
                )),
                Err(_) => {}
            }
            self.0.insert(name, forecast);
        }
    }

    /// Adds the answers to `Forecast`. Only a node that has the coordinator's file counts.
    pub(super) fn add_forecasts(&mut self, own: &Candidate, answers: Answers) {
        for (name, answer) in answers {
            if let Ok(Answer::Checked(theirs)) = answer
                && theirs.digest == own.checked.digest
            {
                let mut forecast = theirs.forecast;
                // The node's own cutoff includes the one that follows from its clients.
                let from_clients = self.0.remove(&name).and_then(|known| known.cutoff);
                forecast.cutoff = forecast.cutoff.or(from_clients);
                self.0.insert(name, forecast);
            }
        }
    }

    /// A forecast that has only the services whose `deny` leaves clients on a bystander.
    pub(super) fn remaining_clients(&self) -> Forecast {
        let services = self.0.values().flat_map(|one| &one.deny_leaves_clients);
        Forecast {
            deny_leaves_clients: services.copied().collect(),
            ..Forecast::default()
        }
    }

    pub(super) fn forecasts(&self) -> impl Iterator<Item = (&str, &Forecast)> {
        self.0.iter().map(|(name, theirs)| (name.as_str(), theirs))
    }
}

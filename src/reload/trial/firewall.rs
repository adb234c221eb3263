//! What the host's firewall means for the services of a new file with `forward = "kernel"`.

use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use super::forecast::{Finding, Forecast, Outlook, sorted_services_and_vips};
use chinthe_config::{Config, Failure, list};
use chinthe_model::ServiceId;

const COMMANDS_HINT: &str =
    "`apply` and `sudo chinthe doctor` print the commands for the new file, which every node needs";

/// How the host's firewall would treat the services of a new configuration file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FirewallEffects {
    /// The services that run now, and whose clients the firewall would certainly drop.
    pub blocked: Vec<ServiceId>,
    /// The services that the kernel would forward for sources that the firewall keeps out now.
    pub opened: Vec<ServiceId>,
}

impl Forecast {
    /// Adds what the firewall of the node with this `baseline` would do to the services of `config`.
    pub fn add_firewall_effects(
        &mut self,
        config: &Config,
        baseline: &Baseline,
        effects: &FirewallEffects,
    ) {
        let (services, vips) = sorted_services_and_vips(config);
        let opened = services
            .iter()
            .filter(|one| effects.opened.contains(&one.id));
        let opened = list("", opened.map(|one| format!("`{}`", one.name)), ", ");
        if !opened.is_empty() {
            self.add_cutoff(Failure::new(
                format!("`forward = \"kernel\"` opens {opened} to sources that the firewall keeps out now"),
                format!("first repeat that limit for forwarded packets; {COMMANDS_HINT}"),
            ));
        }
        self.extend_outlooks(services.len() + vips.len());
        let is_served = |id| {
            let mut running = baseline.services.iter();
            running.any(|old| old.id == id && old.is_served)
        };
        for (subject, service) in services.into_iter().enumerate() {
            if !effects.blocked.contains(&service.id) || !is_served(service.id) {
                continue;
            }
            if self.outlook(subject) != Some(Outlook::Breaks) {
                self.set_outlook(subject, Outlook::Loses);
            }
            let failure = Failure::new(
                format!(
                    "with the new file, the firewall drops all clients of `{}`",
                    service.name
                ),
                format!("first admit them; {COMMANDS_HINT}"),
            );
            self.findings.push(Finding {
                subject: Some(subject),
                failure,
            });
        }
    }
}

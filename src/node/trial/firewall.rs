//! The part of a trial that asks what the host's firewall would do with `forward = "kernel"`. The
//! daemon may not read the rules, so the launcher starts a process for that.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use super::forecast::sorted_services_and_vips;
use crate::cluster::reload_messages::{Finding, ReloadForecast};
use chinthe_config::{Config, Failure};
use chinthe_core::{ReloadOutlook, ServiceId, TRIAL_TIME_LIMIT};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_report::status::list;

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

/// A running process that finds the [`FirewallEffects`].
pub(crate) struct FirewallTrial {
    output: UnixStream,
    started_at: Instant,
}

impl FirewallTrial {
    /// Whether `new` changes where the kernel forwards clients to.
    pub(crate) fn is_needed(running: &Config, new: &Config) -> bool {
        let forwarded = |config: &Config| {
            let targets = config.forwarded_services().map(|service| {
                let backends = service.backends.iter().map(|one| one.address.clone());
                (service.listen.clone(), backends.collect::<Vec<_>>())
            });
            targets.collect::<Vec<_>>()
        };
        forwarded(running) != forwarded(new)
    }

    /// Starts the process for the files that the launcher has read with this digest.
    pub(crate) fn start(launcher: &Launcher, files: FilesDigest) -> io::Result<Self> {
        let (output, theirs) = UnixStream::pair()?;
        launcher.start_firewall_trial(files, theirs.as_fd())?;
        Ok(Self {
            output,
            started_at: Instant::now(),
        })
    }

    /// Waits for the result, as long as the trial's checks may take.
    pub(crate) fn finish(mut self) -> io::Result<FirewallEffects> {
        // The timeout must not be zero.
        let left = TRIAL_TIME_LIMIT.saturating_sub(self.started_at.elapsed());
        self.output
            .set_read_timeout(Some(left.max(TRIAL_TIME_LIMIT / 12)))?;
        let mut json = Vec::new();
        self.output.read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

impl ReloadForecast {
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
        let mut outlooks: Vec<char> = self.outlooks.chars().collect();
        outlooks.resize(
            services.len() + vips.len(),
            char::from(ReloadOutlook::Idle as u8),
        );
        let is_served = |id| {
            let mut running = baseline.services.iter();
            running.any(|old| old.id == id && old.is_served)
        };
        for (subject, service) in services.into_iter().enumerate() {
            if !effects.blocked.contains(&service.id) || !is_served(service.id) {
                continue;
            }
            if self.outlook_of_service_or_vip(subject) != Some(ReloadOutlook::Breaks) {
                outlooks[subject] = char::from(ReloadOutlook::Loses as u8);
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
        self.outlooks = outlooks.into_iter().collect();
    }
}

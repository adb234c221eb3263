//! `chinthe reload`: a node reads its configuration file again. `chinthe upgrade`: a new daemon
//! does.

use std::io;
use std::os::fd::AsFd;

use super::admin_target;
use super::arguments::{HostArguments, TargetArguments};
use crate::output::{print, warning_text};
use crate::tools::apply::left_out_note;
use crate::tools::doctor;
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_privileged::launcher::files::{ConfigFiles, from_memory_file};
use chinthe_reload::{Baseline, Forecast, judge_forecasts};
use chinthe_report::admin::{self, AdminServer, ReloadScope, Reloaded};

pub(super) fn run(
    node: &TargetArguments,
    cluster: bool,
    without: Vec<String>,
    force: bool,
) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(node)?;
    let firewall = FirewallFindings::run(node, &target);
    if let Some(firewall) = &firewall {
        firewall.judge(force)?;
    }
    let scope = if cluster {
        ReloadScope::Cluster {
            without,
            force,
            is_tried: false,
        }
    } else {
        ReloadScope::Node { force }
    };
    let reloaded = admin::reload(&target, &scope)?;
    print(&summary(&reloaded))?;
    firewall.map_or(Ok(()), |firewall| firewall.report(&reloaded))
}

/// What this host's firewall does to the additions of a file. The daemon's own trial lacks the
/// commands that repair it, and gets no rules if the binary has its capabilities from `setcap`.
struct FirewallFindings {
    node: String,
    config: Config,
    /// The findings of `doctor`, as lines.
    findings: String,
    forecast: Forecast,
}

impl FirewallFindings {
    /// `None` if the node may be on another host, or if the file can't be used. The daemon then
    /// reports why.
    fn run(node: &TargetArguments, target: &AdminServer) -> Option<Self> {
        let file = admin_target::is_local(node).then_some(&node.config)?;
        let baseline: Baseline = admin::fetch_baseline(target).ok()?;
        let (config, _) = config::load(file).ok()?;
        let additions = doctor::examine_additions(file, config.clone(), target, &baseline).ok()?;
        let mut forecast = Forecast::default();
        forecast.add_firewall_effects(&config, &baseline, &additions.effects);
        let lines = additions
            .findings
            .iter()
            .map(|finding| format!("{finding}\n"));
        Some(Self {
            node: baseline.node,
            config,
            findings: lines.collect(),
            forecast,
        })
    }

    /// Prints the findings and fails if clients that are served now would be dropped, or
    /// strangers admitted.
    fn judge(&self, force: bool) -> Result<(), ErrorReport> {
        if let Err(refusal) = judge_forecasts(&[(&self.node, &self.forecast)], force) {
            print(&self.findings)?;
            return Err(refusal);
        }
        Ok(())
    }

    fn report(&self, reloaded: &Reloaded) -> Result<(), ErrorReport> {
        // The daemon may have read another file.
        let digest = || config::hex(&config::digest(&self.config));
        if self.findings.is_empty() || !digest().starts_with(&reloaded.config) {
            return Ok(());
        }
        print(&self.findings)?;
        if !reloaded.others.is_empty() {
            print(
                "note: this is about this host; run `sudo chinthe doctor` on the other nodes, too\n",
            )?;
        }
        Ok(())
    }
}

pub(super) fn upgrade(node: &TargetArguments, if_new: bool) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(node)?;
    print(&summary(&admin::upgrade(&target, if_new)?))
}

/// Reads the running and the new files from the launcher, and prints the firewall's effects as JSON.
pub(super) fn run_firewall_trial(host: &HostArguments) -> Result<(), ErrorReport> {
    let input = io::stdin().as_fd().try_clone_to_owned();
    let (running, new): (ConfigFiles, ConfigFiles) = input
        .and_then(|input| from_memory_file(input.into()))
        .map_err(|error| Failure::without_hint(format!("no files from the launcher: {error}")))?;
    let (running, new) = (running.parse_config()?.0, new.parse_config()?.0);
    let effects = doctor::find_firewall_effects(&host.config, &running, new, host.node.as_deref())?;
    print(&serde_json::to_string(&effects).map_err(Failure::without_hint)?)
}

fn summary(
    Reloaded {
        config,
        changed,
        others,
        left_out,
        other_admin_listeners,
        warnings,
    }: &Reloaded,
) -> String {
    let changes = if changed.is_empty() {
        "no changes".to_owned()
    } else {
        changed.join(", ")
    };
    let left_out = left_out.iter().map(|node| left_out_note(node));
    let others = others
        .iter()
        .map(|(node, config)| format!("also reloaded: {node} (config {config:.8})\n"));
    let notes = other_admin_listeners.iter().map(|node| {
        format!(
            "note: the configuration file of `{node}` differs in `admin.listen` or `admin.socket`\n"
        )
    });
    let warnings = warnings.iter().map(warning_text);
    format!(
        "reloaded: {changes} (config {config:.8})\n{}",
        others
            .chain(left_out)
            .chain(notes)
            .chain(warnings)
            .collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary_of(changed: &[&str], others: &[&str]) -> String {
        let changed = changed.iter().map(ToString::to_string).collect();
        let others = others
            .iter()
            .map(|node| ((*node).to_owned(), "5f2c00ab12345678".into()))
            .collect();
        summary(&Reloaded {
            config: "5f2c00ab12345678".into(),
            changed,
            others,
            ..Reloaded::default()
        })
    }

    #[test]
    fn the_summary_lists_all_changes_in_one_line() {
        assert_eq!(
            summary_of(&[], &[]),
            "reloaded: no changes (config 5f2c00ab)\n"
        );
        assert_eq!(
            summary_of(&["myweb/web1: weight", "metrics"], &[]),
            "reloaded: myweb/web1: weight, metrics (config 5f2c00ab)\n"
        );
    }

    #[test]
    fn the_summary_names_the_other_nodes_that_have_reloaded() {
        assert_eq!(
            summary_of(&[], &["ha2", "ha3"]),
            "reloaded: no changes (config 5f2c00ab)\nalso reloaded: ha2 (config 5f2c00ab)\nalso reloaded: ha3 (config 5f2c00ab)\n"
        );
    }
}

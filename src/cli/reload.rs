//! `chinthe reload`: a node reads its configuration file again. `chinthe upgrade`: a new daemon
//! does.

use std::path::Path;

use super::admin_target;
use super::arguments::ChangeArguments;
use super::output::print;
use crate::doctor;
use chinthe_config::{self as config, ErrorReport, Failure};
use chinthe_node::trial::{ReloadForecast, Tolerance, client_cutoff_warnings, judge_forecasts};
use chinthe_report::admin::{self, ReloadScope, Reloaded};
use chinthe_report::status::{APPLY_COMMAND, Status};

pub(super) fn run(
    node: &ChangeArguments,
    cluster: bool,
    without: Vec<String>,
    force: bool,
) -> Result<(), ErrorReport> {
    let (target, token) = admin_target::target_with_token(node)?;
    // With `--admin`, the node may be on another host.
    let is_local = node.target.admin.is_none();
    let before = is_local
        .then(|| admin::fetch_status(&target).ok())
        .flatten();
    let firewall = before.and_then(|(_, status)| FirewallTrial::run(&node.target.config, &status));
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
    let reloaded = admin::reload(&target, token.as_deref(), &scope)?;
    print(&summary(&reloaded))?;
    firewall.map_or(Ok(()), |firewall| firewall.report(&reloaded))
}

/// The part of a file's trial that needs root: what this host's firewall does to the additions.
struct FirewallTrial {
    node: String,
    digest: String,
    /// The findings of `doctor`, as lines.
    findings: String,
    forecast: ReloadForecast,
}

impl FirewallTrial {
    /// `None` if the file can't be used. The daemon then reports why.
    fn run(file: &Path, before: &Status) -> Option<Self> {
        let (config, _) = config::load(file).ok()?;
        let additions = doctor::examine_additions(file, config.clone(), before).ok()?;
        let mut forecast = ReloadForecast::default();
        forecast.add_services_blocked_by_firewall(&config, &additions.blocked);
        let lines = additions
            .findings
            .iter()
            .map(|finding| format!("{finding}\n"));
        Some(Self {
            node: before.node.clone(),
            digest: config::hex(&config::digest(&config)),
            findings: lines.collect(),
            forecast,
        })
    }

    /// Prints the findings and fails if clients that are served now would be dropped.
    fn judge(&self, force: bool) -> Result<(), ErrorReport> {
        if let Err(refusal) = judge_forecasts(
            &[(&self.node, &self.forecast)],
            Tolerance::from_force_flag(force),
        ) {
            print(&self.findings)?;
            return Err(refusal);
        }
        Ok(())
    }

    fn report(&self, reloaded: &Reloaded) -> Result<(), ErrorReport> {
        // The daemon may have read another file.
        if self.findings.is_empty() || !self.digest.starts_with(&reloaded.config) {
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

pub(super) fn upgrade(node: &ChangeArguments, if_new: bool) -> Result<(), ErrorReport> {
    let (target, token) = admin_target::target_with_token(node)?;
    // The running daemon may be too old to read the file, so this command compares it.
    let is_local = node.target.admin.is_none();
    let removals = is_local
        .then(|| config::load(&node.target.config).ok())
        .flatten()
        .and_then(|(config, _)| {
            let warnings = client_cutoff_warnings(&config, &admin::fetch_baseline(&target).ok()?);
            Some((config::hex(&config::digest(&config)), warnings))
        });
    let mut reloaded = admin::upgrade(&target, token.as_deref(), if_new)?;
    // The daemon may have read another file. After a mere reload it has the same warning.
    if let Some((digest, mut warnings)) = removals
        && digest.starts_with(&reloaded.config)
    {
        warnings.retain(|warning| !reloaded.warnings.contains(warning));
        reloaded.warnings.extend(warnings);
    }
    print(&summary(&reloaded))
}

pub(super) fn left_out_note(node: &str) -> String {
    format!(
        "note: `{node}` is left out, and keeps its old configuration; when it is back, run `{APPLY_COMMAND}` on a node that has the new file. \
         Until then a failover can give it a VIP, which it serves with the old configuration\n"
    )
}

pub(super) fn warning_text(warning: &Failure) -> String {
    let hint = warning.hint.as_deref().unwrap_or_default();
    format!("warning: {warning}\nhint: {hint}\n")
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

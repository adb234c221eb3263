//! `chinthe reload`: a node reads its configuration file again. `chinthe upgrade`: a new daemon
//! does.

use super::admin_target;
use super::arguments::ChangeArguments;
use super::output::print;
use chinthe_config::ErrorReport;
use chinthe_report::admin::{self, Reloaded};

pub(super) fn run(node: &ChangeArguments, cluster: bool) -> Result<(), ErrorReport> {
    let (target, token) = admin_target::target_with_token(node)?;
    print(&summary(&admin::reload(
        &target,
        token.as_deref(),
        cluster,
    )?))
}

pub(super) fn upgrade(node: &ChangeArguments, if_new: bool) -> Result<(), ErrorReport> {
    let (target, token) = admin_target::target_with_token(node)?;
    print(&summary(&admin::upgrade(
        &target,
        token.as_deref(),
        if_new,
    )?))
}

fn summary(
    Reloaded {
        config,
        changed,
        others,
        other_admin_listeners,
    }: &Reloaded,
) -> String {
    let changes = if changed.is_empty() {
        "no changes".to_owned()
    } else {
        changed.join(", ")
    };
    let others = others
        .iter()
        .map(|(node, config)| format!("also reloaded: {node} (config {config:.8})\n"));
    let notes = other_admin_listeners.iter().map(|node| {
        format!(
            "note: the configuration file of `{node}` differs in `admin.listen` or `admin.socket`\n"
        )
    });
    format!(
        "reloaded: {changes} (config {config:.8})\n{}",
        others.chain(notes).collect::<String>()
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

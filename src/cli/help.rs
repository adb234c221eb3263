//! The list of commands in `chinthe --help`, in groups by purpose.

use clap::Command;

/// The heading and the commands of each group.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Try it, and set up a node",
        &["lab", "init", "doctor", "run"],
    ),
    (
        "See what the cluster does",
        &["status", "explain", "events"],
    ),
    (
        "Find and stop clients",
        &["clients", "connections", "block", "unblock"],
    ),
    (
        "Move traffic, for example for maintenance",
        &["drain", "maint", "ready", "weight", "move"],
    ),
    (
        "Change the cluster",
        &[
            "edit", "check", "apply", "reload", "forget", "upgrade", "secret",
        ],
    ),
    ("Migrate from keepalived and HAProxy", &["import", "adopt"]),
    (
        "Write files for other programs",
        &[
            "prometheus-config",
            "systemd-unit",
            "completions",
            "man",
            "schema",
        ],
    ),
];

/// Replaces the single list of commands in the program's help with the groups.
pub(super) fn group_commands(program: Command) -> Command {
    let style = program.get_styles().get_header();
    let groups = GROUPS
        .map(|(heading, names)| format!("{style}{heading}:{style:#}\n{}\n", list(&program, names)));
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{style}Options:{style:#}\n{{options}}{{after-help}}",
        groups.concat()
    );
    program.help_template(template)
}

/// clap has no headings for commands, so each list is the help of a program with only these.
fn list(program: &Command, names: &[&'static str]) -> String {
    let commands = names.iter().filter_map(|name| {
        let about = program.find_subcommand(name)?.get_about()?;
        Some(Command::new(name).about(about.clone()))
    });
    let mut group = Command::new("group")
        .subcommands(commands)
        .disable_help_subcommand(true)
        .max_term_width(80)
        .help_template("{subcommands}");
    group.render_help().ansi().to_string()
}

//! The list of commands in `chinthe --help`, in groups by purpose, and the texts of the options that several
//! commands share.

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
        &[
            "drain", "maint", "ready", "weight", "add", "remove", "switch", "move",
        ],
    ),
    (
        "Change the cluster",
        &[
            "edit", "check", "apply", "reload", "forget", "upgrade", "secret", "token",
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

/// Each command that sets an override, with its texts for `--for` and for `--force`. An option without a
/// text is hidden, because an end has no duration.
const OVERRIDE_OPTIONS: [(&str, Option<&str>, &str); 7] = [
    (
        "drain",
        Some("End the drain after this time, such as `30m`, `1h30m` or `7d`"),
        "Also if the service would have fewer usable servers than `min_backends`, if a VIP would not be served without the node, or if this shortens your drain or replaces your maint",
    ),
    (
        "maint",
        Some("End the maintenance after this time, such as `30m`, `1h30m` or `7d`"),
        "Also if the service would have fewer usable servers than `min_backends`, if a VIP would not be served without the node, or if this shortens your drain or maint",
    ),
    ("ready", None, "End the drain or maint of all owners"),
    (
        "weight",
        Some("Return to the configured weight after this time, such as `30m`, `1h30m` or `7d`"),
        "Also if a weight of 0 leaves the service fewer usable servers than `min_backends`, or if a timed weight replaces one without an end",
    ),
    (
        "move",
        Some("End the move after this time, such as `30m` or `1h30m`, instead of after 10 minutes"),
        "Also if this replaces a move without an end",
    ),
    (
        "block",
        Some("End the block after this time, such as `30m`, `1h30m` or `7d`"),
        "Also if the network is wider than /16, or /32 for IPv6, if it has all clients of a service, or if this shortens your block",
    ),
    ("unblock", None, "End the blocks of all owners"),
];

/// Gives each command its own texts for `--for` and `--force`.
pub(super) fn describe_override_options(program: Command) -> Command {
    program.mut_subcommands(|command| {
        let mut all = OVERRIDE_OPTIONS.into_iter();
        let Some((_, duration, force)) = all.find(|(name, ..)| *name == command.get_name()) else {
            return command;
        };
        command.mut_args(|option| match (option.get_long(), duration) {
            (Some("force"), _) => option.help(force),
            (Some("for"), Some(text)) => option.help(text),
            (Some("for"), None) => option.hide(true),
            _ => option,
        })
    })
}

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

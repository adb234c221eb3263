//! Reads keepalived.conf: the scripts and VRRP instances of one node.

mod checker;
mod file;
mod group;
mod instance;
mod routes;
mod script;
mod syntax;
mod unconverted;
mod values;
mod variables;
mod virtual_server;

use chinthe_config::is_interface;

use self::values::read_version;
use crate::input::line::{Line, Unconverted};
use crate::input::report::Report;
use crate::input::report::Severity::{LeftOut, Note};

pub(crate) use self::file::{Instance, KeepalivedFile, Script};
pub(crate) use self::script::{checks_process, without_signal};
pub(crate) use self::values::without_prefix;

const BLOCKS: &Unconverted = &[
    (
        LeftOut,
        "not supported; `listen` of a `[[service]]` can have several addresses",
        "virtual_server_group",
    ),
    (
        LeftOut,
        "the included file is not read: replace this line by its content, and import again",
        "include",
    ),
    (
        LeftOut,
        "not supported",
        "static_ipaddress static_routes static_rules bfd_instance net_namespace linkbeat_interfaces garp_group",
    ),
    (
        LeftOut,
        "conditions, unknown variables and variables of several lines are not supported",
        "@* $*",
    ),
];

const GLOBALS: &Unconverted = &[
    (
        LeftOut,
        "chinthe sends no mail; use its metrics for alerts",
        "smtp_alert smtp_alert_vrrp smtp_alert_checker",
    ),
    (
        Note,
        "chinthe sends no mail",
        "notification_email notification_email_from smtp_server smtp_connect_timeout smtp_helo_name email_faults",
    ),
    (Note, "checks run as the daemon's user", "script_user"),
    (
        Note,
        "chinthe has its own schedule of announcements",
        "vrrp_garp_* vrrp_gna_*",
    ),
    (
        Note,
        "not needed",
        "enable_script_security enable_snmp_vrrp enable_snmp_checker snmp_socket vrrp_strict \
         vrrp_skip_check_adv_addr vrrp_check_unicast_src vrrp_iptables vrrp_mcast_group4 vrrp_priority \
         vrrp_no_swap vrrp_rt_priority max_auto_priority checker_priority dynamic_interfaces \
         process_names enable_traps lvs_id",
    ),
];

/// See [`crate::check_keywords`].
pub(super) fn check_keywords() -> Vec<String> {
    let of_scripts = script::SETTINGS
        .split(' ')
        .map(|keyword| format!("vrrp_script {keyword}"));
    checker::keywords().chain(of_scripts).collect()
}

/// Reads the file of one node.
pub(super) fn read(text: &str, report: &mut Report) -> KeepalivedFile {
    let statements = syntax::read(text, report);
    report_variables(&statements, report);
    let mut node = KeepalivedFile::default();
    // What applies to instances without a setting of their own.
    let mut defaults = Instance {
        version: 2,
        interface: "eth0".to_owned(),
        preempt: true,
        ..Instance::default()
    };
    for statement in &statements {
        match statement.keyword() {
            "global_defs" => read_globals(statement, &mut node, &mut defaults, report),
            "vrrp_script" => node.scripts.extend(script::read(statement, report)),
            "vrrp_track_process" | "track_process" | "vrrp_track_file" | "track_file" => {
                node.scripts
                    .extend(script::of_process_or_file(statement, report));
            }
            "virtual_server" => node
                .services
                .extend(virtual_server::read(statement, report)),
            // Read below, because the defaults may follow later.
            "vrrp_instance" | "vrrp_sync_group" => {}
            _ => statement.report_unconverted(BLOCKS, report),
        }
    }
    for statement in statements
        .iter()
        .filter(|statement| statement.keyword() == "vrrp_instance")
    {
        let (instances, scripts) = instance::read(statement, &defaults, report);
        node.instances.extend(instances);
        node.scripts.extend(scripts);
    }
    for statement in statements
        .iter()
        .filter(|statement| statement.keyword() == "vrrp_sync_group")
    {
        group::read(statement, &mut node, report);
    }
    group::align(&mut node, report);
    node
}

/// keepalived replaces `${NAME}`, also in commands. Its own variables begin with `_`, and others
/// need a line `$NAME=…`.
fn report_variables(statements: &[Line], report: &mut Report) {
    for statement in statements {
        if statement.words.iter().any(|word| word.text.contains("${_")) {
            statement.remark(LeftOut, "variables are not replaced", report);
        }
        report_variables(statement.children(), report);
    }
}

fn read_globals(
    globals: &Line,
    node: &mut KeepalivedFile,
    defaults: &mut Instance,
    report: &mut Report,
) {
    for statement in globals.children() {
        match statement.keyword() {
            "router_id" if statement.words.len() > 1 => {
                node.router_id = Some((statement.argument().to_owned(), statement.number));
            }
            "vrrp_version" => defaults.version = read_version(statement, defaults.version),
            "default_interface" if is_interface(statement.argument()) => {
                statement.argument().clone_into(&mut defaults.interface);
            }
            // An empty list of recipients has no effect.
            "notification_email" if statement.children().is_empty() => {}
            _ => statement.report_unconverted(GLOBALS, report),
        }
    }
}

//! Reads keepalived.conf: the scripts and VRRP instances of one node.

mod checker;
mod group;
mod instance;
mod routes;
mod script;
mod syntax;
mod variables;
mod virtual_server;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use chinthe_config::is_interface;
use chinthe_core::Weight;

use super::line::{Line, Unconverted};
use super::report::Report;
use super::report::Severity::{LeftOut, Note};
use super::services::Service;
use super::value::Value;
use super::words::Word;

pub(super) use instance::without_prefix;
pub(super) use script::{checks_process, without_signal};

/// The file of one node.
#[derive(Debug, Default)]
pub(super) struct KeepalivedFile {
    /// `router_id` and its line.
    pub(super) router_id: Option<(String, usize)>,
    pub(super) scripts: Vec<Script>,
    pub(super) instances: Vec<Instance>,
    /// `virtual_server`.
    pub(super) services: Vec<Service>,
}

/// `vrrp_script`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Script {
    pub(super) name: String,
    pub(super) line: usize,
    /// Program and arguments. Empty if something is watched instead.
    pub(super) command: Vec<String>,
    /// The option `process`, `interface` or `file`, with its value.
    pub(super) watched: Option<(&'static str, String)>,
    pub(super) interval: Duration,
    pub(super) timeout: Option<Duration>,
    pub(super) rise: u32,
    pub(super) fall: u32,
    pub(super) weight: Weight,
}

/// `vrrp_instance`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) name: String,
    pub(super) line: usize,
    pub(super) interface: String,
    pub(super) priority: u8,
    pub(super) preempt: bool,
    pub(super) preempt_delay: Option<Duration>,
    pub(super) vrid: Option<u8>,
    pub(super) version: u8,
    pub(super) advertisement_interval: Option<Duration>,
    /// At most as long as keepalived uses it.
    pub(super) password: Option<String>,
    pub(super) source: Option<IpAddr>,
    pub(super) peers: Vec<IpAddr>,
    /// The addresses in advertisements, and the interface for them.
    pub(super) advertised: Vec<IpAddr>,
    pub(super) advertised_on: String,
    /// Valid addresses for a VIP, with a prefix length if the file has one.
    pub(super) addresses: Vec<String>,
    /// The entries of `routes`.
    pub(super) routes: Vec<Value>,
    pub(super) tracked_scripts: Vec<TrackedScript>,
    pub(super) group: Option<String>,
    /// The commands of `notify`, `notify_master` and so on, by their keyword.
    pub(super) notify: BTreeMap<String, Vec<String>>,
}

/// An entry of `track_script`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TrackedScript {
    pub(super) name: String,
    pub(super) line: usize,
    /// Replaces the weight of the script.
    pub(super) weight: Option<Weight>,
}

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

fn read_version(statement: &Line, default: u8) -> u8 {
    match statement.argument() {
        "2" => 2,
        "3" => 3,
        _ => default,
    }
}

/// Parses seconds such as `2` or `0.25`, rounded down to milliseconds. Zero is not valid.
fn parse_seconds(text: &str) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !is_number(whole) || !is_number(fraction) {
        return None;
    }
    let milliseconds = format!("{:0<3}", fraction.get(..fraction.len().min(3))?)
        .parse::<u64>()
        .ok()?;
    let whole = whole
        .parse::<u64>()
        .ok()
        .filter(|whole| *whole <= 1_000_000)?;
    Some(Duration::from_millis(whole * 1000 + milliseconds)).filter(|duration| !duration.is_zero())
}

/// Parses the words after the keyword `weight`: `2`, `-2` or `2 reverse`.
fn parse_weight(words: &[Word]) -> Option<Weight> {
    let weight = words
        .first()?
        .text
        .parse::<i16>()
        .ok()
        .filter(|weight| (-254..=254).contains(weight))?;
    let reverse = match &words[1..] {
        [] => false,
        [word] if matches!(&*word.text, "reverse" | "noreverse") => word.text == "reverse",
        _ => return None,
    };
    Some(Weight { weight, reverse })
}

//! `vrrp_instance`: one virtual router on one node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use chinthe_config::{MAX_VIP_ADDRESSES, accepts, is_interface, options as key};

use super::file::{Instance, Script, TrackedScript};
use super::script;
use super::values::{parse_host, parse_seconds, parse_weight, read_version, without_prefix};
use crate::input::line::{Line, Unconverted};
use crate::input::report::Report;
use crate::input::report::Severity::{LeftOut, Note, Repaired};
use crate::input::words::valid_name;
use crate::model::value::Value;

/// Length of the password in VRRP version 2. keepalived ignores the rest.
const MAX_PASSWORD: usize = 8;

/// keepalived's default priorities for `state MASTER` and `state BACKUP`.
const MASTER_PRIORITY: u8 = 255;
const BACKUP_PRIORITY: u8 = 100;

const SETTINGS: &Unconverted = &[
    (
        Note,
        "chinthe has its own schedule of announcements",
        "garp_master_delay garp_master_repeat garp_master_refresh garp_master_refresh_repeat garp_lower_prio_delay \
         garp_lower_prio_repeat garp_interval gna_interval",
    ),
    (
        Note,
        "not needed",
        "linkbeat_use_polling lvs_sync_daemon_interface lvs_sync_daemon_inteface lower_prio_no_advert higher_prio_send_advert check_unicast_src strict_mode native_ipv6 \
         skip_check_adv_addr debug accept unicast_ttl promote_secondaries",
    ),
    (
        LeftOut,
        "not supported; `chinthe events` reports when a VIP moves",
        "notify_deleted notify_master_rx_lower_pri smtp_alert",
    ),
    (
        LeftOut,
        "not supported",
        "track_bfd virtual_rules use_vmac use_ipvlan vmac_xmit_base no_accept dont_track_primary",
    ),
];

/// Valid addresses with their interface, if the line names one.
type Addresses = Vec<(String, Option<String>)>;

/// Reads one instance. Returns a VIP for each interface that has addresses, and the scripts that
/// they need.
pub(super) fn read(
    block: &Line,
    defaults: &Instance,
    report: &mut Report,
) -> (Vec<Instance>, Vec<Script>) {
    let mut instance = Instance {
        name: block.argument().to_owned(),
        line: block.number,
        ..defaults.clone()
    };
    let mut addresses = Vec::new();
    let mut scripts = Vec::new();
    let mut state = "";
    for statement in block.children() {
        match statement.keyword() {
            "state" => state = read_state(statement, report),
            "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                for address in statement.children() {
                    read_addresses(&mut addresses, address, report);
                    if statement.keyword() == "virtual_ipaddress" {
                        add_advertised(&mut instance.advertised, address, report);
                    }
                }
            }
            keyword if TRACK.contains(&keyword) => {
                instance
                    .tracked_scripts
                    .extend(read_track(statement, &mut scripts, report));
            }
            _ => read_setting(&mut instance, statement, report),
        }
    }
    if instance.name.is_empty() || addresses.is_empty() {
        block.remark(LeftOut, "it has no name or no valid address", report);
        return (Vec::new(), Vec::new());
    }
    if instance.priority == 0 {
        instance.priority = if state == "MASTER" {
            MASTER_PRIORITY
        } else {
            BACKUP_PRIORITY
        };
        let text = format!(
            "no `priority`: set to {}, keepalived's default for its `state`",
            instance.priority
        );
        report.note(block.number, text);
    }
    if !instance.preempt && state == "MASTER" {
        instance.preempt = true;
        report.repaired(
            block.number,
            "removed `nopreempt`, which keepalived ignores beside `state MASTER`",
        );
    }
    if state == "MASTER" && instance.preempt_delay.take().is_some() {
        report.repaired(
            block.number,
            "removed `preempt_delay`, which keepalived ignores beside `state MASTER`",
        );
    }
    instance.advertised_on.clone_from(&instance.interface);
    scripts.extend(track_own_interface(block, &mut instance, &addresses));
    let mut vips = by_interface(&instance, addresses, report);
    super::routes::read(block, &mut vips, report);
    (vips, scripts)
}

/// keepalived tracks the `interface` of an instance, without a weight. chinthe tracks only the
/// interfaces of the addresses by itself, so any other one needs the check that this returns.
fn track_own_interface(
    block: &Line,
    instance: &mut Instance,
    addresses: &Addresses,
) -> Option<Script> {
    let find = |keyword| {
        block
            .children()
            .iter()
            .find(|line| line.keyword() == keyword)
    };
    let line = find("interface")?.number;
    let mut devices = addresses.iter().map(|(_, device)| device.as_ref());
    let has_address = devices.any(|device| device.is_none_or(|name| *name == instance.interface));
    if has_address || find("dont_track_primary").is_some() {
        return None;
    }
    let script = script::of_interface(&instance.interface, line);
    let tracked = &mut instance.tracked_scripts;
    tracked.retain(|other| other.name != script.name);
    tracked.push(TrackedScript {
        name: script.name.clone(),
        line,
        weight: None,
    });
    Some(script)
}

/// Copies `instance` for each interface that has some of the `addresses`.
fn by_interface(instance: &Instance, addresses: Addresses, report: &mut Report) -> Vec<Instance> {
    let mut instances: Vec<Instance> = Vec::new();
    for (address, device) in addresses {
        let interface = device.unwrap_or_else(|| instance.interface.clone());
        if let Some(known) = instances
            .iter_mut()
            .find(|known| known.interface == interface)
        {
            known.addresses.push(address);
            continue;
        }
        let mut name = instance.name.clone();
        if !instances.is_empty() {
            name = format!("{name}-{interface}");
            let text = format!(
                "instance {}: its addresses on {interface} become the VIP `{name}`, in the same group",
                instance.name
            );
            report.note(instance.line, text);
        }
        let notify = if instances.is_empty() {
            instance.notify.clone()
        } else {
            BTreeMap::new()
        };
        let vrid = if instances.is_empty() {
            instance.vrid
        } else {
            None
        };
        instances.push(Instance {
            vrid,
            name,
            interface,
            notify,
            addresses: vec![address],
            ..instance.clone()
        });
    }
    if instances.len() > 1 {
        for part in &mut instances {
            part.group = Some(valid_name(&instance.name));
        }
    }
    instances
}

fn read_setting(instance: &mut Instance, statement: &Line, report: &mut Report) {
    let line = statement.number;
    let argument = statement.argument();
    let quoted = statement.quote();
    match statement.keyword() {
        "interface" if is_interface(argument) => argument.clone_into(&mut instance.interface),
        "interface" => statement.remark(LeftOut, "not a valid name of an interface", report),
        "priority" => match argument.parse::<u8>().ok().filter(|priority| *priority > 0) {
            Some(priority) => instance.priority = priority,
            None => statement.remark(LeftOut, "a priority is a number from 1 to 255", report),
        },
        keyword @ ("preempt" | "nopreempt") => instance.preempt = keyword == "preempt",
        // The routes are read when the addresses are known.
        "virtual_routes" => {}
        "preempt_delay" => match parse_seconds(argument) {
            // chinthe's longest delay.
            Some(delay) => instance.preempt_delay = Some(delay.min(Duration::from_secs(3600))),
            // A delay of 0 has no effect.
            None if argument.parse() == Ok(0.0) => statement.remark(Note, "not needed", report),
            None => statement.remark(LeftOut, "not a number of seconds", report),
        },
        "virtual_router_id" => match argument.parse::<u8>().ok().filter(|vrid| *vrid > 0) {
            Some(vrid) => {
                instance.vrid = Some(vrid);
                statement.remark(
                    Note,
                    "only `chinthe adopt` needs it; kept as a comment",
                    report,
                );
            }
            None => statement.remark(LeftOut, "an id is a number from 1 to 255", report),
        },
        "advert_int" => {
            instance.advertisement_interval = parse_seconds(argument);
            let text = "chinthe nodes advertise every 100ms, and `dead_interval` says how long they wait; kept as a comment";
            statement.remark(Note, text, report);
        }
        "version" => instance.version = read_version(statement, instance.version),
        "authentication" => read_authentication(instance, statement, report),
        "unicast_src_ip" | "mcast_src_ip" => match parse_host(without_prefix(argument)) {
            Some(source) => instance.source = Some(source),
            None => statement.remark(LeftOut, "not a valid address of a node", report),
        },
        "unicast_peer" => {
            for peer in statement.children() {
                match parse_host(without_prefix(peer.keyword())) {
                    Some(address) => instance.peers.push(address),
                    None => {
                        let text = format!("peer {}: not a valid address of a node", peer.quote());
                        report.left_out(peer.number, text);
                    }
                }
            }
        }
        keyword if instance.notify.contains_key(keyword) => {
            report.repaired(
                line,
                format!("removed {quoted}: keepalived uses only the first such line"),
            );
        }
        keyword if script::NOTIFY.contains(&keyword) => {
            instance
                .notify
                .extend(script::read_notify(statement, report));
        }
        _ => statement.report_unconverted(SETTINGS, report),
    }
}

fn add_advertised(advertised: &mut Vec<IpAddr>, address: &Line, report: &mut Report) {
    let Some(host) = parse_host(without_prefix(address.keyword())) else {
        return;
    };
    if advertised
        .first()
        .is_some_and(|first| host.is_ipv4() != first.is_ipv4())
    {
        let reason = "now is an address of the VIP; keepalived ignores it, because the first one has the other family";
        report.left_out(address.number, format!("`{}`: {reason}", address.keyword()));
    }
    advertised.push(host);
}

/// The state at the start has no effect in chinthe.
fn read_state<'s>(statement: &'s Line, report: &mut Report) -> &'s str {
    let state = statement.argument();
    let quoted = statement.quote();
    let upper = state.to_ascii_uppercase();
    let is_known = matches!(upper.as_str(), "MASTER" | "BACKUP");
    let (severity, text) = if !is_known {
        (
            Repaired,
            format!("removed {quoted}, which is neither MASTER nor BACKUP; the priorities decide"),
        )
    } else if state == upper {
        (
            Note,
            format!("{quoted}: not needed, because the priorities decide"),
        )
    } else {
        let reason = format!("which keepalived ignores: it only accepts `{upper}`");
        (
            Repaired,
            format!("removed {quoted}, {reason}; the priorities decide"),
        )
    };
    report.add(statement.number, severity, text);
    state
}

fn read_authentication(instance: &mut Instance, block: &Line, report: &mut Report) {
    for statement in block.children() {
        let line = statement.number;
        match statement.keyword() {
            "auth_type" => {
                report.note(
                    line,
                    "`auth_type`: chinthe nodes encrypt their messages with the cluster's secret",
                );
            }
            "auth_pass" => {
                let password = statement.argument();
                let length = password.chars().count();
                if length > MAX_PASSWORD {
                    let text = format!(
                        "shortened the password from {length} to {MAX_PASSWORD} characters: keepalived ignores the others"
                    );
                    report.repaired(line, text);
                }
                report.note(
                    line,
                    "`auth_pass`: chinthe nodes use `secret_file` instead; kept as a comment",
                );
                instance.password = Some(password.chars().take(MAX_PASSWORD).collect());
            }
            _ => statement.report_unconverted(&[], report),
        }
    }
}

/// Reads a line such as `192.168.7.130/32 brd 192.168.7.255 dev eth1 scope global label
/// eth1:1`, or several addresses.
fn read_addresses(addresses: &mut Addresses, statement: &Line, report: &mut Report) {
    let line = statement.number;
    let mut words = statement.after(0);
    // The address whose parameters are read.
    let mut latest = None;
    while let Some(word) = words.next() {
        match word {
            _ if parse_host(without_prefix(word)).is_some() => {
                if latest.is_some() {
                    let reason = "now is an address of the VIP; keepalived reads only the first one of a line";
                    report.left_out(line, format!("`{word}`: {reason}"));
                }
                latest = add_address(addresses, word, line, report);
            }
            "dev" => match (words.next().filter(|device| is_interface(device)), latest) {
                (Some(device), Some(latest)) => addresses[latest].1 = Some(device.to_owned()),
                (Some(_), None) => {}
                (None, _) => report.left_out(line, "`dev`: not a valid name of an interface"),
            },
            "brd" | "broadcast" | "scope" => {
                words.next();
                report.note(
                    line,
                    format!("`{word}`: not needed, the address becomes a /32 or /128"),
                );
            }
            "label" => {
                let label = words.next().unwrap_or_default();
                report.note(
                    line,
                    format!("`label {label}`: not needed, only old programs show it"),
                );
            }
            "-nodad" | "home" | "noprefixroute" => {
                report.note(line, format!("`{word}`: not needed"));
            }
            _ if latest.is_none() => {
                report.left_out(line, format!("`{word}`: not a valid address of a VIP"));
            }
            _ => report.left_out(line, format!("`{word}`: not supported")),
        }
    }
}

/// Adds an address and returns its position, unless a VIP can't have it.
fn add_address(
    addresses: &mut Addresses,
    address: &str,
    line: usize,
    report: &mut Report,
) -> Option<usize> {
    // The import refuses this file, and the search below would take long.
    if addresses.len() > MAX_VIP_ADDRESSES {
        return None;
    }
    let host = without_prefix(address);
    if parse_host(host).is_some_and(|ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
    {
        report.note(
            line,
            format!("`{address}`: only VRRP needs a link-local address"),
        );
        return None;
    }
    if !accepts(key::VIP_ADDRESS.setting, &Value::from(address).to_string()) {
        report.left_out(line, format!("`{address}`: not a valid address of a VIP"));
        return None;
    }
    let known = addresses
        .iter()
        .position(|(known, _)| without_prefix(known) == host);
    Some(known.unwrap_or_else(|| {
        addresses.push((address.to_owned(), None));
        addresses.len() - 1
    }))
}

/// The blocks that list what an instance or a group tracks.
pub(super) const TRACK: [&str; 4] = [
    "track_script",
    "track_process",
    "track_file",
    "track_interface",
];

/// Reads one of [`TRACK`]. Adds the checks of interfaces to `scripts`.
pub(super) fn read_track(
    block: &Line,
    scripts: &mut Vec<Script>,
    report: &mut Report,
) -> Vec<TrackedScript> {
    for entry in block.children() {
        let is_read = entry.words.len() == 1
            || entry.argument() == "weight" && parse_weight(&entry.words[2..]).is_some();
        if !is_read || block.keyword() == "track_interface" && !is_interface(entry.keyword()) {
            entry.remark(
                LeftOut,
                "an entry is a name, with or without a weight",
                report,
            );
        }
    }
    let mut entries: Vec<TrackedScript> = block.children().iter().map(tracked_script).collect();
    if block.keyword() == "track_interface" {
        entries.retain(|entry| is_interface(&entry.name));
        for entry in &mut entries {
            let script = script::of_interface(&entry.name, entry.line);
            entry.name.clone_from(&script.name);
            scripts.push(script);
        }
    }
    entries
}

/// Reads an entry such as `chk_haproxy` or `chk_haproxy weight 2 reverse`.
fn tracked_script(statement: &Line) -> TrackedScript {
    let weight = statement
        .words
        .iter()
        .position(|word| word.text == "weight");
    TrackedScript {
        name: statement.keyword().to_owned(),
        line: statement.number,
        weight: weight.and_then(|position| parse_weight(&statement.words[position + 1..])),
    }
}

//! `log` lines. chinthe uses one log server, and sends it only the lines about connections.

use chinthe_config::options as key;

use super::syntax::Section;
use crate::input::report::{Report, Severity};
use crate::model::options::Options;

/// The arguments of a `log` line.
struct LogLine<'w> {
    address: &'w str,
    /// Pairs such as `len 2048`.
    parameters: Vec<[&'w str; 2]>,
    /// The facility, the lowest level that is sent, and the highest level in the messages.
    rest: &'w [&'w str],
}

impl<'w> LogLine<'w> {
    fn read(words: &'w [&'w str]) -> Option<Self> {
        let (address, mut rest) = words.split_first()?;
        let mut parameters = Vec::new();
        while let [
            name @ ("len" | "format" | "sample" | "profile"),
            value,
            after @ ..,
        ] = rest
        {
            parameters.push([*name, *value]);
            rest = after;
        }
        let prefixes = ["udp@", "udp4@", "udp6@", "ipv4@", "ipv6@"];
        let address = prefixes
            .iter()
            .find_map(|kind| address.strip_prefix(kind))
            .unwrap_or(address);
        // Lines about connections have the level `info`.
        matches!(rest.get(1), None | Some(&("info" | "debug"))).then_some(Self {
            address,
            parameters,
            rest,
        })
    }

    /// Whether the lines stay on the machine, where chinthe's own log is.
    fn is_local(&self) -> bool {
        ["/", "unix@", "fd@", "stdout", "stderr"]
            .iter()
            .any(|start| self.address.starts_with(start))
    }
}

/// Sets the options of a `log` line with these arguments. Returns whether it names a server that
/// chinthe can send logs to.
pub(super) fn set_log_server(words: &[&str], options: &mut Options) -> bool {
    let Some(target) = LogLine::read(words) else {
        return false;
    };
    let address = target.address.replacen("localhost", "127.0.0.1", 1);
    let is_set = options.set(key::LOG_SYSLOG, &format!("udp://{address}"));
    if is_set {
        options.set(key::LOG_FACILITY, "local0");
        target
            .rest
            .first()
            .map(|facility| options.set(key::LOG_FACILITY, *facility));
    }
    is_set
}

pub(super) fn is_log_server(words: &[&str]) -> bool {
    set_log_server(words, &mut Options::default())
}

/// Reports the log servers that get other lines than from haproxy. `globals` has the one that is
/// used.
pub(super) fn report_differences(sections: &[Section], globals: &Options, report: &mut Report) {
    let used = globals.clone().take(key::LOG);
    let lines = sections
        .iter()
        .flat_map(|section| section.lines.iter().map(move |line| (section, line)));
    let lines = lines.filter(|(_, line)| line.word(0) == "log");
    let is_global_used = lines.clone().any(|(_, line)| line.word(1) == "global");
    for (section, line) in lines.filter(|(_, line)| line.word(1) != "global") {
        let words: Vec<&str> = line.after(1).collect();
        let Some(target) = LogLine::read(&words) else {
            continue;
        };
        if target.is_local() {
            if is_global_used || section.header.word(0) != "global" {
                let reason = "connections are no longer logged there; `log = \"tcplog\"` in a service writes them to chinthe's own log";
                line.remark(Severity::ToDo, reason, report);
            }
            continue;
        }
        let is_usual = |parameter: &[&str; 2]| {
            matches!(parameter, ["len", _] | ["format", "rfc3164" | "rfc5424"])
        };
        let mut own = Options::default();
        let reason = if !set_log_server(&words, &mut own) {
            "chinthe sends logs only by UDP, to an IP address"
        } else if used != own && used != Options::default() {
            "chinthe has one log server, with one facility"
        } else if !target.parameters.iter().all(is_usual) || target.rest.len() > 2 {
            "chinthe sends every line, in the format of RFC 5424 and with the level `info`"
        } else {
            continue;
        };
        line.remark(Severity::LeftOut, reason, report);
    }
}

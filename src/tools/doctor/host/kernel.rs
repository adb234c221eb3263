//! What the kernel offers and allows: its features, the fence, sysctls, limits, permissions and the
//! clock.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;

use rustix::thread::{CapabilitySet, capabilities};

use crate::tools::doctor::{Case, Finding};
use chinthe_config::Forward;
use chinthe_config::interface_setting;
use chinthe_daemon::KernelFeature;
use chinthe_privileged::clock::DRIVER_PRIORITY;
use chinthe_proxy::DescriptorBudget;
use chinthe_report::status::Fence;

/// Without `max_connections`, room for fewer clients is a warning.
const FEW_CLIENTS: usize = 1500;
/// The hard limit that systemd sets without `LimitNOFILE`. The daemon raises its soft limit to the
/// hard one.
const DEFAULT_UNIT_FILES: u64 = 524_288;
/// The flag of adjtimex(2) for a clock that no time server corrects.
const STA_UNSYNC: i32 = 0x40;

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = vec![check_clock()];
    findings.extend(check_limits(case));
    findings.extend(check_capabilities(case));
    if !case.config.vips.is_empty() {
        findings.extend(check_features(case));
        findings.extend(check_fence(case));
        findings.extend(check_interfaces(case));
    }
    findings
}

#[allow(unsafe_code)]
fn check_clock() -> Finding {
    // SAFETY: all fields of `timex` are numbers, so zeros are valid. With `modes` 0 the call only
    // reads.
    let status = unsafe {
        let mut clock: libc::timex = std::mem::zeroed();
        libc::adjtimex(&raw mut clock);
        clock.status
    };
    if status & STA_UNSYNC == 0 {
        return Finding::ok("the clock is synchronized");
    }
    Finding::warning(
        "the clock isn't synchronized with a time server",
        "start chrony or systemd-timesyncd; log times and the end of `--for` depend on the clock",
    )
}

/// The limits of the running daemon, or else of its systemd unit, or else of this shell.
fn check_limits(case: &Case) -> Vec<Finding> {
    let daemon = case.status.as_ref().and_then(|_| daemon_process(case));
    let files_of = |directory: &str| {
        limit(
            &fs::read_to_string(format!("{directory}/limits")).ok()?,
            "Max open files",
        )
    };
    let (owner, files, has_realtime) =
        match (daemon.map(|process| format!("/proc/{process}")), &case.unit) {
            (Some(directory), _) => (
                "the daemon",
                files_of(&directory),
                Some(has_realtime_thread(&directory)),
            ),
            (None, Some(unit)) => (
                "the systemd unit",
                Some(unit.limit("LimitNOFILE").unwrap_or(DEFAULT_UNIT_FILES)),
                unit.user()
                    .map(|_| unit.limit("LimitRTPRIO") >= u64::try_from(DRIVER_PRIORITY).ok()),
            ),
            (None, None) => (
                "a program that this shell starts",
                files_of("/proc/self"),
                None,
            ),
        };
    let mut findings = Vec::new();
    if let Some(files) = files {
        let settings = &case.config.proxy;
        let clients = DescriptorBudget::new(files, settings, case.config.count_listeners()).clients;
        let message =
            format!("{owner} may open {files} files, which is enough for {clients} clients");
        findings.push(if clients >= settings.max_connections.unwrap_or(FEW_CLIENTS) {
            Finding::ok(message)
        } else {
            Finding::warning(message, "set `LimitNOFILE=1048576` in the systemd unit, or `ulimit -n`; in a container, its host has to allow that limit")
        });
    }
    if let Some(has_realtime) = has_realtime {
        findings.push(if has_realtime {
            Finding::ok(format!("{owner} has a real-time priority"))
        } else {
            Finding::warning(
                format!("{owner} has no real-time priority, so under high load the other nodes can take this node for dead"),
                "the systemd unit needs `LimitRTPRIO=11`, which the packaged one has; in a container, its host has to allow that limit, too",
            )
        });
    }
    let queue = sysctl("net/core/somaxconn");
    let backlog = i64::from(case.config.proxy.backlog);
    if let Some(queue) = queue.filter(|queue| *queue < backlog && !case.config.services.is_empty())
    {
        findings.push(Finding::warning(
            format!(
                "net.core.somaxconn is {queue}: fewer new clients can wait than `proxy.backlog`, {backlog}"
            ),
            format!("`sysctl -w net.core.somaxconn={backlog}`, and the same in /etc/sysctl.d"),
        ));
    }
    findings
}

/// The id of the process that has accepted the latest client of the admin socket.
fn daemon_process(case: &Case) -> Option<i32> {
    let socket = UnixStream::connect(case.config.admin.socket.as_ref()?).ok()?;
    let process = rustix::net::sockopt::socket_peercred(&socket).ok()?.pid;
    Some(process.as_raw_nonzero().get())
}

fn has_realtime_thread(directory: &str) -> bool {
    let threads = fs::read_dir(format!("{directory}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let mut states =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    states.any(|state| realtime_priority(&state).is_some_and(|priority| priority > 0))
}

/// The field `rt_priority` of /proc/PID/stat, see `proc_pid_stat(5)`. The name before it can
/// contain spaces.
fn realtime_priority(state: &str) -> Option<u32> {
    let (_, after_name) = state.rsplit_once(") ")?;
    after_name.split(' ').nth(37)?.parse().ok()
}

/// The soft limit in the format of /proc/PID/limits.
fn limit(limits: &str, name: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

fn check_capabilities(case: &Case) -> Option<Finding> {
    if case.status.is_some() {
        return None;
    }
    let uses_low_port = case
        .config
        .services
        .iter()
        .flat_map(|service| &service.listen)
        .any(|at| at.port() < 1024);
    let mut needed = Vec::new();
    if !case.config.vips.is_empty() {
        needed.push((CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"));
        needed.push((CapabilitySet::NET_RAW, "CAP_NET_RAW"));
    }
    if uses_low_port {
        needed.push((CapabilitySet::NET_BIND_SERVICE, "CAP_NET_BIND_SERVICE"));
    }
    if let Some(unit) = case.unit.as_ref().filter(|unit| unit.user().is_some()) {
        let is_granted = |name: &&str| unit.words("AmbientCapabilities").any(|word| word == *name);
        let missing: Vec<&str> = needed
            .iter()
            .map(|(_, name)| *name)
            .filter(|name| !is_granted(name))
            .collect();
        return Some(if missing.is_empty() {
            Finding::ok("the systemd unit grants the capabilities that the daemon needs")
        } else {
            // The program's file may have them.
            Finding::warning(
                format!(
                    "the systemd unit doesn't grant {}, which the daemon needs",
                    missing.join(", ")
                ),
                "set `AmbientCapabilities` as config/chinthe.service does",
            )
        });
    }
    let own = capabilities(None).ok()?.effective;
    let missing: Vec<&str> = needed
        .iter()
        .filter(|(one, _)| !own.contains(*one))
        .map(|(_, name)| *name)
        .collect();
    Some(if missing.is_empty() {
        Finding::ok("this user may run the daemon")
    } else if rustix::process::geteuid().is_root() {
        Finding::error(
            format!("root lacks {} here, as in a container", missing.join(", ")),
            "give the container these capabilities, for example with `--cap-add`",
        )
    } else {
        Finding::skipped(
            format!(
                "this user lacks {}, which the daemon needs",
                missing.join(", ")
            ),
            "config/chinthe.service gives them to the daemon; or run it as root",
        )
    })
}

fn check_features(case: &Case) -> Vec<Finding> {
    let check = |feature: &KernelFeature| {
        Ok(if (feature.probe)()? {
            Finding::ok(format!("the kernel has {}", feature.name))
        } else {
            Finding::warning(feature.missing_message(), feature.hint())
        })
    };
    KernelFeature::used_by(&case.config)
        .map(check)
        .collect::<io::Result<_>>()
        .unwrap_or_else(|error| {
            vec![Finding::skipped(
                format!("the kernel's features: {error}"),
                "run `chinthe doctor` as root",
            )]
        })
}

/// The fence of the running daemon. It can be off although the kernel has all that it needs.
fn check_fence(case: &Case) -> Option<Finding> {
    let vip = case.status.as_ref()?.vips.first()?;
    Some(match vip.fence {
        Fence::On => Finding::ok("the fence is on: if chinthe hangs, the kernel blocks its VIPs"),
        Fence::Off => Finding::warning(
            format!(
                "the fence is off: {}",
                vip.fence_missing.as_deref().unwrap_or("unknown reason")
            ),
            "the fence is a packet filter that silences the VIPs of a dead node. Without it, this host can still answer for a VIP for some seconds after all of chinthe's processes were killed",
        ),
    })
}

/// Settings of the VIPs' interfaces with which clients would get no answer.
fn check_interfaces(case: &Case) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut has_ipv6: BTreeMap<&String, bool> = BTreeMap::new();
    for vip in case.vips_on_networks() {
        if let Some(name) = vip.interface.on(&case.identity.name) {
            *has_ipv6.entry(name).or_default() |=
                vip.addresses.iter().any(|address| address.ip.is_ipv6());
        }
    }
    // A missing interface has no settings, and `interfaces` reports it.
    has_ipv6.retain(|name, _| case.interfaces.iter().any(|known| known.name == **name));
    let routes = fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    for (name, has_ipv6) in has_ipv6 {
        // The kernel uses the higher value.
        let ipv4 = |key: &str| {
            ["all", name]
                .map(|part| sysctl(&format!("net/ipv4/conf/{part}/{key}")))
                .into_iter()
                .flatten()
                .max()
        };
        if ipv4("arp_ignore") == Some(8) {
            findings.push(Finding::error(
                format!("`{name}` never answers ARP: net.ipv4.conf.{name}.arp_ignore is 8"),
                format!(
                    "`sysctl -w {}=0`, also for `all`",
                    interface_setting("ipv4", name, "arp_ignore")
                ),
            ));
        }
        // The guard routes the replies of a VIP through its own interface if the gateway is in its
        // subnet.
        let is_rerouted = |default: &str| {
            let vips = case
                .config
                .vips
                .iter()
                .filter(|vip| vip.interface.on(&case.identity.name) == Some(name));
            let mut addresses = vips
                .flat_map(|vip| &vip.addresses)
                .filter(|address| address.ip.is_ipv4());
            addresses.all(|address| has_subnet_with(&routes, default, address.ip))
                && case
                    .config
                    .services
                    .iter()
                    .all(|service| service.forward == Forward::Proxy)
        };
        let default =
            default_interface(&routes).filter(|default| default != name && !is_rerouted(default));
        if let Some(default) = default
            && ipv4("rp_filter") == Some(1)
        {
            findings.push(Finding::warning(
                format!("`{name}` drops clients of other networks: replies to them leave by `{default}`, and rp_filter is 1"),
                format!(
                    "if there are such clients: `sysctl -w {}=2`, also for `all`",
                    interface_setting("ipv4", name, "rp_filter")
                ),
            ));
        }
        if has_ipv6 && sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6")) != Some(0) {
            findings.push(Finding::error(
                format!("IPv6 is off on `{name}`, which has a VIP with an IPv6 address"),
                format!(
                    "`sysctl -w {}=0`",
                    interface_setting("ipv6", name, "disable_ipv6")
                ),
            ));
        }
    }
    findings
}

/// The interface of the IPv4 default route, in the format of /proc/net/route.
fn default_interface(routes: &str) -> Option<String> {
    let mut lines = routes.lines().skip(1).map(|line| line.split_whitespace());
    lines.find_map(|mut fields| {
        let interface = fields.next()?;
        let destination = fields.next()?;
        (destination == "00000000").then(|| interface.to_owned())
    })
}

/// Whether an interface leads to an address without a gateway, in the format of /proc/net/route.
fn has_subnet_with(routes: &str, interface: &str, address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else {
        return false;
    };
    routes.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
        let subnet = number(7).map(|mask| u32::from_ne_bytes(address.octets()) & mask);
        fields.first() == Some(&interface) && number(2) == Some(0) && subnet == number(1)
    })
}

fn sysctl(path: &str) -> Option<i64> {
    fs::read_to_string(format!("/proc/sys/{path}"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_numbers_or_unlimited() {
        let limits = "\
Limit                     Soft Limit           Hard Limit           Units
Max open files            1024                 524288               files
Max locked memory         unlimited            unlimited            bytes
";
        assert_eq!(limit(limits, "Max open files"), Some(1024));
        assert_eq!(limit(limits, "Max locked memory"), Some(u64::MAX));
        assert_eq!(limit(limits, "Max realtime priority"), None);
    }

    #[test]
    fn a_thread_with_a_real_time_priority_is_recognized() {
        let state = |priority: u32| format!("7 (a ) b) S {}{priority} 2 0 0", "0 ".repeat(36));
        assert_eq!(realtime_priority(&state(10)), Some(10));
        assert_eq!(realtime_priority(&state(0)), Some(0));
        assert_eq!(realtime_priority("7 (x) S 1"), None);
    }

    #[test]
    fn the_default_route_names_its_interface() {
        let routes = "\
Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT
eth1\t0038A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
eth0\t00000000\t0102000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
";
        assert_eq!(default_interface(routes).as_deref(), Some("eth0"));
        assert_eq!(default_interface(""), None);
        let has_vip =
            |interface| has_subnet_with(routes, interface, IpAddr::from([192, 168, 56, 69]));
        assert!(has_vip("eth1") && !has_vip("eth0"));
    }
}

//! The choice between chinthe's fast failover and keepalived's wait for a silent machine.
//!
//! keepalived waits for three times `advert_int`, so a snapshot of a virtual machine moves nothing.
//! A needless failover is harmless for chinthe's services, whose connections continue. But it runs
//! the commands of `notify`, and takes the clients away from another program.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chinthe_config::{duration_text, includes};
use chinthe_model::timing::LONGEST_HANG_TIMEOUT;
use chinthe_model::timing::silence_until_suspect;

use super::vips::Vip;
use crate::input::report::{Report, Severity};
use crate::keepalived::without_prefix;
use crate::model::services::Service;

/// The `advertisement_interval` of each imported VIP.
pub(crate) const ADVERTISEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// A backup of VRRP takes over after this many missing advertisements (RFC 9568 section 6.1).
const MISSED_ADVERTISEMENTS: u32 = 3;

/// Sets the `dead_interval` of each VIP whose needless failover can do harm. VIPs with the same
/// choice share one line of the report.
pub(super) fn choose(vips: &mut [Vip], services: &[Service], report: &mut Report) {
    let groups_that_wait: BTreeSet<String> = vips
        .iter()
        .filter(|vip| can_failover_harm(vip, services))
        .filter_map(|vip| vip.first().group.clone())
        .collect();
    let mut choices: BTreeMap<(bool, Duration), Vec<String>> = BTreeMap::new();
    for vip in vips {
        let intervals = vip
            .instances
            .iter()
            .map(|(_, node)| node.effective_interval());
        let wait = intervals
            .max()
            .unwrap_or_default()
            .saturating_mul(MISSED_ADVERTISEMENTS);
        // chinthe is no faster than this keepalived, so there is no choice.
        let shortest = silence_until_suspect(ADVERTISEMENT_INTERVAL);
        if wait <= shortest {
            // With a notify command, the default would be longer.
            vip.dead_interval = has_notify(vip).then_some(shortest);
            continue;
        }
        let group = vip.first().group.as_ref();
        let waits = can_failover_harm(vip, services)
            || group.is_some_and(|group| groups_that_wait.contains(group));
        vip.dead_interval = waits.then_some(wait.min(LONGEST_HANG_TIMEOUT));
        let names = choices.entry((waits, wait)).or_default();
        names.push(format!("`{}`", vip.name));
    }
    for ((waits, wait), names) in choices {
        let (severity, text) = describe_choice(waits, wait);
        report.add(0, severity, format!("{}: {text}", names.join(", ")));
    }
}

fn has_notify(vip: &Vip) -> bool {
    let mut nodes = vip.instances.iter();
    nodes.any(|(_, node)| !node.notify.is_empty())
}

fn can_failover_harm(vip: &Vip, services: &[Service]) -> bool {
    let enabled = services
        .iter()
        .filter(|service| service.decisions.is_empty());
    let mut listeners = enabled.flat_map(|service| &service.listen);
    let has_service = listeners.any(|listener| {
        let addresses = vip.addresses.iter();
        let mut ips = addresses.filter_map(|address| without_prefix(address).parse().ok());
        ips.any(|ip| includes(listener.address.ip(), ip))
    });
    has_notify(vip) || !has_service
}

/// `wait` is keepalived's wait for a silent machine.
fn describe_choice(waits: bool, wait: Duration) -> (Severity, String) {
    let option = format!(
        "`dead_interval = \"{}\"`",
        duration_text(wait.min(LONGEST_HANG_TIMEOUT))
    );
    let other_choice = "write \"150ms\" for the fastest failover";
    if !waits {
        let text = format!(
            "a silent machine is replaced after 0.15 s; to wait through a pause such as a snapshot, as keepalived did, add {option}"
        );
        (Severity::Chosen, text)
    } else if wait > LONGEST_HANG_TIMEOUT {
        let text = format!(
            "{option} is the maximum, but keepalived waited {} for a silent machine, so a pause between the two now causes a failover; {other_choice}",
            duration_text(wait)
        );
        (Severity::LeftOut, text)
    } else {
        let text = format!(
            "{option} waits for a silent machine as keepalived did, so that a snapshot causes no failover; {other_choice}"
        );
        (Severity::Chosen, text)
    }
}

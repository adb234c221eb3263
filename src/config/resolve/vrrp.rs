//! Reads `vip.vrrp`.

use super::lookups::positioned_addresses;
use crate::errors::Findings;
use crate::file::Section;
use crate::model::{Vrrp, VrrpMode};
use crate::options as key;

pub(super) fn vrrp(vip: &Section, findings: &mut Findings<'_>) -> Option<Vrrp> {
    let section = vip.has(key::VIP_VRRP).then(|| vip.section(key::VIP_VRRP))?;
    let mut addresses = section.get(key::VIP_VRRP_ADDRESSES);
    let peers = section.get(key::VIP_VRRP_PEERS);
    let own = || positioned_addresses(vip).map(|address| address.value.ip);
    let is_ipv6 = addresses
        .first()
        .copied()
        .or_else(|| own().next())?
        .is_ipv6();
    if addresses.is_empty() {
        addresses.extend(own().filter(|address| address.is_ipv6() == is_ipv6));
    }
    let version = if is_ipv6 {
        3
    } else {
        section.get_at(key::VIP_VRRP_VERSION)?.value
    };
    let interval = section.get_at(key::VIP_VRRP_ADVERTISEMENT_INTERVAL)?.value;
    let mut refuse = |message: &str, hint: &str| {
        findings.problem(&section.span, format!("`vip.vrrp`: {message}"), hint);
    };
    if (section.get_at(key::VIP_VRRP_MODE)?.value == VrrpMode::Unicast)
        != section.mentions(key::VIP_VRRP_PEERS)
    {
        refuse(
            "`mode = \"unicast\"` and `peers` need each other",
            "name all keepalived nodes in `peers`, or remove both",
        );
    }
    if addresses
        .iter()
        .chain(&peers)
        .any(|address| address.is_ipv6() != is_ipv6)
    {
        refuse(
            "addresses and peers have different IP versions",
            "use those of one `vrrp_instance`",
        );
    }
    if addresses.len() > usize::from(u8::MAX) {
        refuse(
            "an advertisement has at most 255 addresses",
            "list keepalived's in `addresses`",
        );
    }
    if version == 2 && interval.subsec_nanos() != 0 {
        refuse(
            "version 2 needs an interval of whole seconds",
            "round it, as keepalived does",
        );
    }
    let password = if version == 2 {
        section.get(key::VIP_VRRP_AUTH_PASS)
    } else {
        None
    };
    let password = password
        .map(|text| std::array::from_fn(|at| text.as_bytes().get(at).copied().unwrap_or(0)));
    let interface = section.get(key::VIP_VRRP_INTERFACE);
    Some(Vrrp {
        vrid: section.get(key::VIP_VRRP_VRID),
        version,
        password,
        peers,
        interval,
        addresses,
        interface,
    })
}

//! The content of one keepalived.conf, as far as it is carried over.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use chinthe_model::Weight;

use crate::model::services::Service;
use crate::model::value::Value;

/// The file of one node.
#[derive(Debug, Default)]
pub(crate) struct KeepalivedFile {
    /// `router_id` and its line.
    pub(crate) router_id: Option<(String, usize)>,
    pub(crate) scripts: Vec<Script>,
    pub(crate) instances: Vec<Instance>,
    /// `virtual_server`.
    pub(crate) services: Vec<Service>,
}

/// `vrrp_script`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Script {
    pub(crate) name: String,
    pub(crate) line: usize,
    /// Program and arguments. Empty if something is watched instead.
    pub(crate) command: Vec<String>,
    /// The option `process`, `interface` or `file`, with its value.
    pub(crate) watched: Option<(&'static str, String)>,
    pub(crate) interval: Duration,
    pub(crate) timeout: Option<Duration>,
    pub(crate) rise: u32,
    pub(crate) fall: u32,
    pub(crate) weight: Weight,
}

/// `vrrp_instance`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) name: String,
    pub(crate) line: usize,
    pub(crate) interface: String,
    pub(crate) priority: u8,
    pub(crate) preempt: bool,
    pub(crate) preempt_delay: Option<Duration>,
    pub(crate) vrid: Option<u8>,
    pub(crate) version: u8,
    pub(crate) advertisement_interval: Option<Duration>,
    /// At most as long as keepalived uses it.
    pub(crate) password: Option<String>,
    pub(crate) source: Option<IpAddr>,
    pub(crate) peers: Vec<IpAddr>,
    /// The addresses in advertisements, and the interface for them.
    pub(crate) advertised: Vec<IpAddr>,
    pub(crate) advertised_on: String,
    /// Valid addresses for a VIP, with a prefix length if the file has one.
    pub(crate) addresses: Vec<String>,
    /// The entries of `routes`.
    pub(crate) routes: Vec<Value>,
    pub(crate) tracked_scripts: Vec<TrackedScript>,
    pub(crate) group: Option<String>,
    /// The commands of `notify`, `notify_master` and so on, by their keyword.
    pub(crate) notify: BTreeMap<String, Vec<String>>,
}

impl Instance {
    /// The version of VRRP that keepalived uses. IPv6 needs version 3.
    pub(crate) fn effective_version(&self) -> u8 {
        let is_ipv6 = self.advertised.first().is_some_and(IpAddr::is_ipv6);
        if is_ipv6 { 3 } else { self.version }
    }

    /// The `advert_int` that keepalived uses. VRRP 2 has only whole seconds.
    pub(crate) fn effective_interval(&self) -> Duration {
        let interval = self
            .advertisement_interval
            .unwrap_or(Duration::from_secs(1));
        if self.effective_version() == 2 {
            Duration::from_secs((interval + Duration::from_millis(500)).as_secs().max(1))
        } else {
            interval
        }
    }
}

/// An entry of `track_script`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TrackedScript {
    pub(crate) name: String,
    pub(crate) line: usize,
    /// Replaces the weight of the script.
    pub(crate) weight: Option<Weight>,
}

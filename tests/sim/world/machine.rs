//! One machine: its clock, its kernel and its processes; and the configuration of the nodes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use chinthe_core::timing::Timing;
use chinthe_core::{
    BackendAddress, BackendId, BackendSettings, Balance, CheckId, CheckSettings, CommandFailure,
    Incarnation, Input, Mac, MemberId, PathCheckSettings, Placement, PreemptPolicy, ProbeMethod,
    ServiceId, ServiceSettings, Settings, StoredOverrides, Time, Tracked, VipId, VipSettings,
    Voters, Weight,
};

use crate::world::daemon::Daemon;
use crate::world::faults::Stall;
use crate::world::guard::GuardProcess;
use crate::world::kernel::Kernel;
use chinthe_core::HealthInput;

/// The settings that all nodes of a cluster share.
#[derive(Debug, Clone)]
pub(crate) struct Common {
    pub(crate) interval: Duration,
    pub(crate) hang_timeout: Duration,
    /// At most `hang_timeout`.
    pub(crate) dead_interval: Option<Duration>,
    /// The number of VIPs. They have the same settings.
    pub(crate) vips: usize,
    /// The number of addresses of each VIP.
    pub(crate) addresses: usize,
    /// How long connections stay open after a planned move.
    pub(crate) drain_time: Duration,
    /// `None` if the service has no path checks.
    pub(crate) path_checks: Option<Listens>,
    /// `active = "all"`
    pub(crate) is_all_active: bool,
    /// The VIPs are one group.
    pub(crate) grouped: bool,
    /// The VIPs have commands of `notify`.
    pub(crate) has_notify: bool,
    pub(crate) placement: Placement,
    /// Repeated failbacks are delayed.
    pub(crate) damped: bool,
    pub(crate) preempt_delay: Duration,
    /// The node that votes but holds no VIP.
    pub(crate) witness: Option<usize>,
    /// How often nodes gossip. `None` if they don't.
    pub(crate) gossip: Option<Duration>,
    /// How many overrides that have ended a node keeps.
    pub(crate) kept_override_ends: usize,
    /// The number of backends of the service.
    pub(crate) backends: usize,
    /// The weight of each backend.
    pub(crate) backend_weight: u16,
    /// For health checks and `[[check]]` commands.
    pub(crate) rise: u32,
    pub(crate) fall: u32,
    pub(crate) probe_method: ProbeMethod,
    /// The kernels support the fence.
    pub(crate) fenced: bool,
    /// `quorum = "majority"`. At first all machines are voters.
    pub(crate) majority: bool,
    /// With more other nodes than this, some nodes advertise less often.
    pub(crate) crowd: usize,
    /// Each node has another version, so no backup is quiet.
    pub(crate) versions_differ: bool,
    /// The nodes know only the first one from their configuration, and the first one knows none.
    pub(crate) one_seed: bool,
    /// The guards report whether they reach other machines on the VIPs' network.
    pub(crate) watches_neighbours: bool,
    /// The service is a database: its first backend is the primary, and the others are backups.
    pub(crate) has_one_writer: bool,
    /// The service has `balance = "single"`, with this value of `rejoin`.
    pub(crate) single: Option<bool>,
    /// Time between two health checks or commands. `None` if the test reports the results itself.
    pub(crate) check_interval: Option<Duration>,
}

/// Where the service listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listens {
    Everywhere,
    /// So no node's own ports are checked.
    OnVips,
}

/// What goes wrong with the path checks that concern one machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PathFaults {
    /// No node reaches a VIP on it.
    pub(crate) as_holder: bool,
    /// No node reaches its own ports.
    pub(crate) ports: bool,
    /// It reaches no VIP.
    pub(crate) as_checker: bool,
    /// The checks of a VIP on it don't end.
    pub(crate) has_no_results: bool,
}

impl Common {
    pub(crate) fn timing(&self) -> Timing {
        Timing {
            interval: self.interval,
            hang_timeout: self.hang_timeout,
        }
    }

    /// One VIP, with the defaults of the program.
    pub(crate) fn defaults(majority: bool) -> Self {
        let plain = Self::plain(Duration::from_millis(100));
        Self {
            hang_timeout: Duration::from_secs(2),
            fenced: true,
            crowd: 6,
            majority,
            ..plain
        }
    }

    /// One VIP, and a service without backends. The test reports the results of checks.
    pub(crate) fn plain(interval: Duration) -> Self {
        Self {
            interval,
            hang_timeout: Duration::from_millis(250),
            dead_interval: None,
            vips: 1,
            addresses: 1,
            drain_time: Duration::ZERO,
            path_checks: None,
            is_all_active: false,
            grouped: false,
            has_notify: false,
            placement: Placement::Address,
            // In scripted tests nodes come and go all the time.
            damped: false,
            preempt_delay: Duration::ZERO,
            witness: None,
            crowd: usize::MAX,
            versions_differ: false,
            one_seed: false,
            gossip: None,
            kept_override_ends: 500,
            backends: 0,
            backend_weight: 1,
            rise: 1,
            fall: 1,
            probe_method: ProbeMethod::Arp,
            fenced: false,
            majority: false,
            watches_neighbours: false,
            has_one_writer: false,
            single: None,
            check_interval: None,
        }
    }
}

/// The settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) base_priority: u8,
    pub(crate) preempt: bool,
    /// The weight of the service, if the VIPs track it.
    pub(crate) service: Option<i16>,
    /// The weight of each check, and whether it is reversed.
    pub(crate) checks: Vec<(i16, bool)>,
}

impl Node {
    /// A node that preempts and tracks nothing.
    pub(crate) fn plain(base_priority: u8) -> Self {
        Self {
            base_priority,
            preempt: true,
            service: None,
            checks: Vec::new(),
        }
    }
}

/// How a configuration differs from the first one in the VIPs' addresses and names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// The VIP that has a further address. In the kernel, that address follows those of all VIPs.
    pub(crate) extra_in: Option<usize>,
    /// All VIPs have other ids.
    pub(crate) is_renamed: bool,
}

/// What a new name adds to the id of a VIP.
const RENAMED: u64 = 1000;

/// One machine.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    /// The settings that the daemon uses, and their number: equal settings have equal numbers.
    pub(crate) node: Node,
    pub(crate) config: u64,
    /// The settings in the configuration file, for the next start or reload.
    pub(crate) file: (Node, u64),
    /// The voters in its configuration; `None` for all machines.
    pub(crate) voters: Option<Voters>,
    pub(crate) addresses: Addresses,
    /// How far its wall clock is ahead, in milliseconds.
    pub(crate) wall_clock_ahead: i64,
    pub(crate) clock: Clock,
    /// What [`World::write_disk`](crate::world::World::write_disk) has last written.
    pub(crate) disk: Option<StoredOverrides>,
    pub(crate) powered: bool,
    /// Since when the whole machine is paused, and whether its clock stands still.
    pub(crate) paused: Option<(Time, bool)>,
    /// When it was last resumed after a pause during which its clock stood still.
    pub(crate) clock_stood_until: Time,
    pub(crate) link: bool,
    pub(crate) mtu: u16,
    /// When its link came back or the machine was resumed.
    pub(crate) back_since: Time,
    pub(crate) kernel: Kernel,
    /// Until when an action of the guard was delayed, or the kernel has refused it.
    pub(crate) delayed_until: Time,
    /// When the kernel last began to answer for a VIP through such an action. No guard can prevent
    /// that: the delay can come after its last look at the clock.
    pub(crate) answered_late_at: Time,
    pub(crate) path_faults: PathFaults,
    /// A path check through a VIP on it has failed since its daemon has started.
    pub(crate) has_failed_path_check: bool,
    /// How often it has acquired each VIP.
    pub(crate) holds: Vec<usize>,
    /// When its daemon last began a round.
    pub(crate) daemon_ran_at: Time,
    /// A stall that waits for its moment.
    pub(crate) stall: Option<Stall>,
    pub(crate) daemon: Option<Daemon>,
    /// A guard whose daemon is dead runs until it has removed the addresses, or until the next
    /// daemon starts.
    pub(crate) guard: Option<Box<GuardProcess>>,
    /// When the daemon wakes up by itself.
    pub(crate) daemon_wakes_at: Option<Time>,
    /// Orders and reports arrive in the order in which they were sent.
    pub(crate) last_order_at: Time,
    pub(crate) last_report_at: Time,
    /// Whether each check succeeds.
    pub(crate) checks: Vec<bool>,
    /// Whether this machine reaches each backend.
    pub(crate) reaches: Vec<bool>,
    /// Whether it reaches other machines than the nodes on the VIPs' network.
    pub(crate) reaches_neighbours: bool,
    /// Whether its gateway answers. `None` if it has none.
    pub(crate) reaches_gateway: Option<bool>,
}

impl Machine {
    pub(crate) fn new(node: &Node, common: &Common, clock: Clock) -> Self {
        Self {
            checks: vec![true; node.checks.len()],
            reaches: vec![true; common.backends],
            reaches_neighbours: true,
            reaches_gateway: None,
            node: node.clone(),
            config: 0,
            file: (node.clone(), 0),
            voters: None,
            addresses: Addresses::default(),
            wall_clock_ahead: 0,
            disk: None,
            clock,
            powered: true,
            paused: None,
            clock_stood_until: Time::ZERO,
            link: true,
            mtu: 1500,
            back_since: Time::ZERO,
            kernel: Kernel::new(common.vips + 1, common.timing()),
            delayed_until: Time::ZERO,
            answered_late_at: Time::ZERO,
            path_faults: PathFaults::default(),
            has_failed_path_check: false,
            holds: vec![0; common.vips],
            daemon_ran_at: Time::ZERO,
            stall: None,
            daemon: None,
            guard: None,
            daemon_wakes_at: None,
            last_order_at: Time::ZERO,
            last_report_at: Time::ZERO,
        }
    }

    /// The result of a `[[check]]`, whose run takes no time.
    pub(crate) fn run_check(&self, check: usize, is_extra: bool) -> Input {
        Input::Health(HealthInput::CommandChecked {
            check: check_id(check),
            failure: (!self.checks[check]).then_some(CommandFailure::Number(1)),
            age: Duration::ZERO,
            is_extra,
        })
    }

    pub(crate) fn runs(&self) -> bool {
        self.powered && self.paused.is_none()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.runs() && self.link
    }

    /// Whether it answers ARP requests for a VIP.
    pub(crate) fn answers(&self, vip: usize) -> bool {
        self.is_connected() && self.kernel.answers(vip)
    }

    pub(crate) fn daemon_runs(&self) -> bool {
        self.runs() && self.daemon.as_ref().is_some_and(|daemon| !daemon.stopped)
    }

    /// Whether the daemon and its guard run, and the kernel does what the guard requests.
    pub(crate) fn is_whole(&self, now: Time) -> bool {
        let is_responsive = self
            .guard
            .as_ref()
            .is_some_and(|guard| guard.is_responsive(now));
        self.daemon_runs() && is_responsive && self.kernel.refuses.is_none()
    }

    pub(crate) fn record_delay(&mut self, until: Time) {
        self.delayed_until = self.delayed_until.max(until);
    }

    /// The latest moment at which the guard could not do what it had decided.
    pub(crate) fn hindered_until(&self, now: Time) -> Time {
        if self.kernel.refuses.is_some() {
            now
        } else {
            self.delayed_until
        }
    }
}

const MILLION: i64 = 1_000_000;

/// A machine's monotonic clock. It runs slightly too fast or too slow, and can stand still while
/// the machine is paused.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    /// Its value when the simulation's clock shows zero.
    offset: i64,
    /// How much too fast it runs, in parts per million.
    rate: i64,
    /// How long it has stood still.
    stood: Duration,
}

impl Clock {
    pub(crate) fn new(offset: Duration, rate: i32) -> Self {
        Self {
            offset: offset.as_nanos() as i64,
            rate: rate.into(),
            stood: Duration::ZERO,
        }
    }

    /// Converts simulation time to the machine's time.
    pub(crate) fn local(&self, at: Time) -> Time {
        let run = (at - self.stood).as_nanos() as i64;
        Time::from_nanos((self.offset + run + (run * self.rate).div_euclid(MILLION)) as u64)
    }

    /// Converts the machine's time to the first moment of simulation time at which the clock shows
    /// it.
    pub(crate) fn global(&self, local: Time) -> Time {
        let run = (local.as_nanos() as i64 - self.offset).max(0) * MILLION;
        // Rounded up, so that no process wakes too early.
        let run = (run + MILLION + self.rate - 1) / (MILLION + self.rate);
        Time::from_nanos(run as u64) + self.stood
    }

    /// Records that the clock has stood still.
    pub(crate) fn stand_still(&mut self, time: Duration) {
        self.stood += time;
    }
}

#[test]
fn a_process_that_waits_for_a_local_time_wakes_when_the_clock_shows_it() {
    for rate in [-50_000, -313, 0, 77, 50_000] {
        let clock = Clock::new(Duration::from_secs(1000), rate);
        for step in 0..1000 {
            let local = Time::from_nanos(1_000_000_000_000 + step * 7_777_777);
            let at = clock.global(local);
            assert!(
                clock.local(at) >= local && clock.local(at).since(local) < Duration::from_nanos(3)
            );
        }
    }
}

/// The core's settings of a node.
pub(crate) fn settings(index: usize, machines: &[Machine], common: &Common) -> Settings {
    let Machine {
        node,
        config,
        voters,
        ..
    } = &machines[index];
    let nodes = machines.len();
    let voters = voters.clone().unwrap_or_else(|| list(0..nodes));
    let is_witness = common.witness == Some(index);
    let mut track = Vec::new();
    if !is_witness {
        track.extend(
            node.service
                .map(|weight| (Tracked::Service(SERVICE_ID), weight_of(weight, false))),
        );
        for (check, (weight, reverse)) in node.checks.iter().enumerate() {
            track.push((
                Tracked::Check(check_id(check)),
                weight_of(*weight, *reverse),
            ));
        }
    }
    let path_check = common.path_checks.map(|listens| {
        let listen: Vec<SocketAddr> = match listens {
            Listens::Everywhere => vec![([0; 4], 80).into()],
            Listens::OnVips => (0..common.vips)
                .map(|vip| (vip_address(vip), 80).into())
                .collect(),
        };
        PathCheckSettings {
            listeners: listen.clone(),
            listen,
            ..PathCheckSettings::default()
        }
    });
    let services = (!is_witness).then(|| ServiceSettings {
        drain_timeout: None,

        path_check,
        id: SERVICE_ID,
        name: SERVICE.into(),
        closes_when_backend_down: common.has_one_writer,
        closes_when_backend_returns: common.has_one_writer,
        balance: common
            .single
            .map_or(Balance::RoundRobin, |_| Balance::Single),
        rejoins: common.single == Some(true),
        backends: (0..common.backends)
            .map(|backend| BackendSettings {
                id: backend_id(backend),
                name: backend_name(backend),
                address: BackendAddress::Fixed(backend_address(backend)),
                check_interval: Duration::from_secs(2),
                rise: common.rise,
                fall: common.fall,
                slow_start: Duration::ZERO,
                has_agent: false,
                weight: common.backend_weight,
                is_backup: common.has_one_writer && backend > 0,
                ..BackendSettings::default()
            })
            .collect(),
        ..ServiceSettings::default()
    });
    let Addresses {
        extra_in,
        is_renamed,
    } = machines[index].addresses;
    let addresses_of = |vip: usize| {
        let extra = (extra_in == Some(vip)).then_some(common.vips);
        [vip].into_iter().chain(extra).map(vip_address).collect()
    };
    let digest =
        config | extra_in.map_or(0, |vip| vip as u64 + 1) << 32 | u64::from(is_renamed) << 48;
    let candidates = (0..nodes).filter(|other| common.witness != Some(*other));
    let highest_priority = candidates
        .map(|other| machines[other].node.base_priority)
        .fold(0, u8::max);
    let vip = |vip: usize| VipSettings {
        drain_timeout: None,
        id: VipId(vip_id(vip).0 + RENAMED * u64::from(is_renamed)),
        addresses: addresses_of(vip),
        base_priority: if is_witness { 1 } else { node.base_priority },
        highest_priority,
        advertisement_interval: common.interval,
        dead_interval: common.dead_interval,
        name: vip_name(vip),
        preempt_policy: PreemptPolicy {
            preempt: node.preempt,
            preempt_delay: common.preempt_delay,
            damped: common.damped,
            placement: common.placement,
        },
        probe_method: common.probe_method,
        track: track.clone(),
        leader: common.grouped.then(|| vip_id(0)),
        has_notify: common.has_notify,
        notify_timeout: Duration::from_secs(60),
        follows_primary: false,
        is_all_active: common.is_all_active,
        spreads_by_source: false,
        path_check: None,
        checks_spreading: common.is_all_active,
        services: vec![SERVICE_ID],
        local_ports: Vec::new(),
        is_routed: false,
    };
    let check = |check: usize| CheckSettings {
        id: check_id(check),
        rise: common.rise,
        fall: common.fall,
    };
    Settings {
        me: member(index),
        name: node_name(index),
        address: address(index),
        version: if common.versions_differ {
            index.to_string()
        } else {
            String::new()
        },
        kept_override_ends: common.kept_override_ends,
        sync_timeout: if common.gossip.is_some() {
            SYNC_TIMEOUT
        } else {
            Duration::ZERO
        },
        config: digest.to_be_bytes(),
        voters: common.majority.then_some(voters),
        hang_timeout: common.hang_timeout,
        witness: is_witness,
        expected_peers: if common.one_seed {
            usize::from(index > 0)
        } else {
            nodes - 1
        },
        small_cluster_peers: common.crowd,
        named_nodes: (0..if common.one_seed { 1 } else { nodes })
            .map(|seed| chinthe_core::NamedNode::SeedAddress(address(seed)))
            .collect(),
        disabled_backends: Vec::new(),
        vips: (0..common.vips).map(vip).collect(),
        services: services.into_iter().collect(),
        checks: if is_witness {
            Vec::new()
        } else {
            (0..node.checks.len()).map(check).collect()
        },
    }
}

/// A list of voters with these machines.
pub(crate) fn list(machines: impl IntoIterator<Item = usize>) -> Voters {
    machines.into_iter().map(member).collect()
}

/// The name of the only service.
pub(crate) const SERVICE: &str = "service";
pub(crate) const SERVICE_ID: ServiceId = ServiceId(0);
/// How long a starting node waits for the state of the cluster.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn backend_name(backend: usize) -> String {
    format!("b{backend}")
}

pub(crate) fn node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

pub(crate) fn vip_name(vip: usize) -> String {
    format!("vip{}", vip + 1)
}

pub(crate) fn vip_id(vip: usize) -> VipId {
    VipId(vip as u64 + 1)
}

pub(crate) fn vip_index(vip: VipId) -> usize {
    (vip.0 % RENAMED) as usize - 1
}

pub(crate) fn backend_address(backend: usize) -> SocketAddr {
    ([192, 0, 2, backend as u8], 80).into()
}

pub(crate) fn backend_id(backend: usize) -> BackendId {
    BackendId(backend as u64)
}

pub(crate) fn check_id(check: usize) -> CheckId {
    CheckId(check as u64)
}

pub(crate) fn weight_of(weight: i16, reverse: bool) -> Weight {
    Weight { weight, reverse }
}

pub(crate) fn member(index: usize) -> MemberId {
    MemberId(index as u64)
}

pub(crate) fn address(index: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 77, 0, index as u8 + 1))
}

pub(crate) fn vip_address(vip: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 77, 1, vip as u8))
}

/// The inverse of [`vip_address`].
pub(crate) fn address_index(address: IpAddr) -> usize {
    match address {
        IpAddr::V4(address) => address.octets()[3].into(),
        IpAddr::V6(_) => unreachable!("the simulation has only IPv4"),
    }
}

pub(crate) fn mac(index: usize) -> Mac {
    Mac([2, 0, 0, 0, 0, index as u8 + 1])
}

/// The incarnation of the process with this number.
pub(crate) fn incarnation(number: u64) -> Incarnation {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    Incarnation(bytes)
}

/// The number of the process with this incarnation.
pub(crate) fn process_number(incarnation: Incarnation) -> u64 {
    incarnation.0[..8]
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

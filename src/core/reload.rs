//! Changes the configuration of a running node.

use std::collections::BTreeMap;

use super::Core;
use super::event::{LinkState, Output};
use super::reach::Reach;
use super::services::{Health, Service};
use super::settings::{CheckSettings, Settings, Tracked};
use super::time::Time;
use super::vip::VipInstance;

impl Core {
    /// Applies new settings. The node and its kind of quorum have to be the same.
    ///
    /// VIPs keep their state, term and hold. The driver removes the addresses of VIPs that are gone.
    /// Services, backends and checks keep their state by id.
    /// New priorities, weights and preempt policies take effect as if they had always been set.
    /// The health of a backend with another address is unknown until the next check, like that of a new one.
    pub fn reload(&mut self, settings: Settings, now: Time) {
        let tracked = settings.vips.iter().flat_map(|vip| &vip.track).map(|(tracked, _)| *tracked);
        let is_new = |tracked: &Tracked| match tracked {
            Tracked::Service(id) => self.service(*id).is_none(),
            Tracked::Check(id) => !self.checks.contains_key(id),
        };
        self.added = tracked.filter(|tracked| is_new(tracked) || self.added.contains(tracked)).collect();
        self.settings = settings;
        self.reload_services();
        self.reload_checks();
        self.reload_vips(now);
        self.readiness.set_expected_peers(self.settings.expected_peers);
        // There may be overrides for names that are new in this configuration.
        self.apply_overrides_at = Some(now);
        self.advertise_now = true;
        self.revision += 1;
        self.outputs.push_back(Output::PoolsChanged);
        self.caught_up = false;
        self.update(now);
    }

    fn reload_vips(&mut self, now: Time) {
        let states = self.vips.drain(..).zip(self.reach.drain(..)).zip(self.links.drain(..));
        let mut before: BTreeMap<_, _> =
            states.map(|((vip, reach), link)| (vip.id(), (vip, reach, link))).collect();
        for settings in &self.settings.vips {
            let added = || (VipInstance::new(settings), Reach::default(), LinkState::default());
            let (mut vip, reach, link) = before.remove(&settings.id).unwrap_or_else(added);
            vip.reload(settings);
            self.vips.push(vip);
            self.reach.push(reach);
            self.links.push(link);
        }
        for removed in before.into_keys() {
            self.members.forget_resignations(removed);
        }
        let interval = self.settings.interval();
        if interval != self.interval && now < self.fence_opened_at + self.fence_time() {
            // A new guard opens a fence with the new duration.
            self.fence_opened_at = now;
        }
        self.interval = interval;
        if let Some(quorum) = &mut self.quorum {
            quorum.reload(self.vips.iter().map(VipInstance::id), interval, now);
        }
    }

    fn reload_services(&mut self) {
        // The driver opens the listeners of a new service before the reload.
        let listening = self.services.iter().all(Service::is_listening);
        let round_complete = self.services.iter().all(Service::is_round_complete);
        let mut before = std::mem::take(&mut self.services);
        for settings in &self.settings.services {
            let known = before.iter().position(|service| service.id() == settings.id);
            let service = match known.map(|known| before.swap_remove(known)) {
                Some(mut service) => {
                    service.reload(settings, self.settings.me);
                    service
                }
                None => Service::added(settings, listening, round_complete),
            };
            self.services.push(service);
        }
    }

    fn reload_checks(&mut self) {
        let mut before = std::mem::take(&mut self.checks);
        for CheckSettings { id, rise, fall } in &self.settings.checks {
            let mut check = before.remove(id).unwrap_or_else(|| Health::new(*rise, *fall));
            check.set_thresholds(*rise, *fall);
            self.checks.insert(*id, check);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};
    use std::time::Duration;

    use super::*;
    use crate::{
        AdminState, Backend, BackendAddress, BackendId, BackendSettings, CheckId, Incarnation, Input,
        LinkState, Mac, MemberId, Override, OverrideTarget, OverrideValue, PreemptPolicy, ProbeMethod,
        ServiceId, ServiceSettings, Stamp, Verdict, VipId, VipSettings, VipState, Weight,
    };

    const VIP: VipId = VipId(1);
    const WEB: ServiceId = ServiceId(1);

    fn backend(name: &str) -> BackendId {
        BackendId(name.bytes().fold(0, |id, byte| id << 8 | u64::from(byte)))
    }

    fn check(name: &str) -> CheckId {
        CheckId(backend(name).0)
    }

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 80).into()
    }

    fn backend_settings(name: &str) -> BackendSettings {
        BackendSettings {
            id: backend(name),
            name: name.into(),
            address: BackendAddress::Fixed(address(1)),
            check_interval: Duration::from_secs(2),
            rise: 2,
            fall: 3,
            slow_start: Duration::ZERO,
            has_agent: false,
        }
    }

    /// A VIP that tracks one service with weight 2 and each check with weight -10.
    fn settings(priority: u8, backends: &[&str], checks: &[&str]) -> Settings {
        let weight = |weight| Weight { weight, reverse: false };
        let mut track = vec![(Tracked::Service(WEB), weight(2))];
        track.extend(checks.iter().map(|name| (Tracked::Check(check(name)), weight(-10))));
        Settings {
            me: MemberId(1),
            name: "ha1".into(),
            address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
            version: String::new(),
            sync_timeout: Duration::ZERO,
            config: [0; 8],
            majority_of: None,
            witness: false,
            small_cluster_peers: 10,
            expected_peers: 0,
            vips: vec![VipSettings {
                id: VIP,
                name: "vi_1".into(),
                base_priority: priority,
                advertisement_interval: Duration::from_millis(100),
                preempt_policy: PreemptPolicy::default(),
                probe_method: ProbeMethod::Arp,
                leader: None,
                track,
            }],
            services: vec![ServiceSettings {
                id: WEB,
                name: "web".into(),
                backends: backends.iter().map(|name| backend_settings(name)).collect(),
            }],
            checks: checks.iter().map(|name| CheckSettings { id: check(name), rise: 1, fall: 1 }).collect(),
        }
    }

    /// A node without peers, whose guard does at once what it is asked to do.
    struct Node {
        core: Core,
        now: Time,
        /// The outputs since the last reload.
        outputs: Vec<Output>,
    }

    impl Node {
        /// A node that holds its VIP. Its backends are up, and its checks succeed.
        fn holding(settings: Settings) -> Self {
            let (backends, checks) = (settings.services[0].backends.clone(), settings.checks.clone());
            let mut node =
                Self { core: Core::new(settings, Time::ZERO), now: Time::ZERO, outputs: Vec::new() };
            node.handle(Input::GuardIncarnation(Incarnation([1; 16])));
            node.handle(Input::Listening { service: WEB, listening: true });
            node.handle(Input::Link { vip: VIP, state: LinkState::Up, mac: Mac([2; 6]) });
            for backend in backends {
                node.check_backend(&backend.name, true);
            }
            for check in checks {
                node.handle(Input::CommandChecked { check: check.id, success: true });
            }
            node.run_for(Duration::from_secs(5));
            assert_eq!(node.core.vips()[0].state(), VipState::Active);
            node
        }

        fn handle(&mut self, input: Input) {
            self.core.handle(input, self.now);
            self.carry_out_outputs();
        }

        fn reload(&mut self, settings: Settings) {
            self.outputs.clear();
            self.core.reload(settings, self.now);
            self.carry_out_outputs();
        }

        fn carry_out_outputs(&mut self) {
            while let Some(output) = self.core.poll_output() {
                self.outputs.push(output.clone());
                match output {
                    Output::Hold { vip, until, .. } => self.core.handle(Input::Held { vip, until }, self.now),
                    Output::Release { vip, .. } => self.core.handle(Input::Released { vip }, self.now),
                    Output::ProbeAddress { vip, .. } => {
                        self.core.handle(Input::AddressProbed { vip, competitors: Vec::new() }, self.now);
                    }
                    _other => {}
                }
            }
        }

        fn run_for(&mut self, time: Duration) {
            let end = self.now + time;
            while self.now < end {
                self.now = self.core.next_deadline(self.now).max(self.now + Duration::from_millis(1));
                self.handle(Input::Deadline);
            }
        }

        fn check_backend(&mut self, name: &str, success: bool) {
            self.handle(Input::HealthChecked { backend: backend(name), address: Some(address(1)), success });
        }

        fn verdicts(&self) -> Vec<Verdict> {
            self.core.services()[0].backends().iter().map(Backend::verdict).collect()
        }

        fn priority(&self) -> u8 {
            self.core.vips()[0].candidacy().effective_priority
        }

        /// Whether it holds the VIP and has not released it since the last reload.
        fn has_kept_vip(&self) -> bool {
            self.core.vips()[0].state() == VipState::Active
                && !self.outputs.iter().any(|output| matches!(output, Output::Release { .. }))
        }
    }

    #[test]
    fn a_reload_of_the_same_settings_changes_nothing() {
        let same = || settings(101, &["web1", "web2"], &["disk"]);
        let mut node = Node::holding(same());
        let (term, priority) = (node.core.vips()[0].term(), node.priority());
        for _ in 0..3 {
            node.reload(same());
            node.run_for(Duration::from_secs(1));
            assert!(node.has_kept_vip() && node.core.is_ready());
        }
        assert_eq!((node.core.vips()[0].term(), node.priority()), (term, priority));
        assert_eq!(node.verdicts(), [Verdict::Up; 2]);
    }

    #[test]
    fn a_new_priority_applies_at_once_and_the_holder_keeps_the_vip() {
        let mut node = Node::holding(settings(101, &["web1"], &[]));
        node.reload(settings(90, &["web1"], &[]));
        assert_eq!(node.priority(), 92);
        node.run_for(Duration::from_secs(1));
        assert!(node.has_kept_vip());
    }

    #[test]
    fn backends_keep_their_health_and_new_ones_are_unknown() {
        let mut node = Node::holding(settings(101, &["web1", "web2"], &[]));
        (0..3).for_each(|_| node.check_backend("web1", false));
        node.reload(settings(101, &["web3", "web2", "web1"], &[]));
        assert_eq!(node.verdicts(), [Verdict::Unknown, Verdict::Up, Verdict::Down]);
        assert!(node.core.is_ready(), "a complete round stays complete");
        assert!(node.has_kept_vip());
        node.check_backend("web3", true);
        assert_eq!(node.verdicts()[0], Verdict::Up);
        node.check_backend("web1", true);
        assert_eq!(node.verdicts()[2], Verdict::Down, "one success of two");
    }

    #[test]
    fn the_health_of_a_backend_with_a_new_address_is_unknown() {
        let mut node = Node::holding(settings(101, &["web1", "web2"], &[]));
        let mut moved = settings(101, &["web1", "web2"], &[]);
        moved.services[0].backends[1].address = BackendAddress::Fixed(address(2));
        node.reload(moved);
        assert_eq!(node.verdicts(), [Verdict::Up, Verdict::Unknown]);
    }

    #[test]
    fn a_service_with_only_new_backends_stays_healthy_until_they_have_been_checked() {
        let mut node = Node::holding(settings(101, &["web1"], &[]));
        node.reload(settings(101, &["web2", "web3"], &[]));
        assert_eq!(node.priority(), 103);
        node.check_backend("web2", false);
        assert_eq!(node.priority(), 103, "the other one may be up");
        node.check_backend("web3", false);
        assert_eq!(node.priority(), 101);
    }

    #[test]
    fn services_keep_their_state_and_a_new_one_does_not_affect_the_vip() {
        let mut node = Node::holding(settings(101, &["web1"], &[]));
        let mut with_mail = settings(101, &["web1"], &[]);
        let mail = backend_settings("mail1");
        with_mail
            .services
            .insert(0, ServiceSettings { id: ServiceId(2), name: "mail".into(), backends: vec![mail] });
        node.reload(with_mail);
        assert!(node.has_kept_vip() && node.core.is_ready());
        assert_eq!((node.priority(), node.core.services().len()), (103, 2));
        assert_eq!(node.verdicts(), [Verdict::Unknown], "the backend of the new service");
        assert_eq!(node.core.services()[1].backends()[0].verdict(), Verdict::Up);
        node.reload(settings(101, &["web1"], &[]));
        assert!(node.has_kept_vip());
        assert_eq!((node.priority(), node.verdicts()), (103, vec![Verdict::Up]));
    }

    #[test]
    fn an_incomplete_round_waits_for_new_backends_too() {
        let mut core = Core::new(settings(101, &["web1", "web2"], &[]), Time::ZERO);
        let checked =
            Input::HealthChecked { backend: backend("web1"), address: Some(address(1)), success: true };
        core.handle(checked, Time::ZERO);
        core.reload(settings(101, &["web1", "web3"], &[]), Time::ZERO);
        assert!(!core.services()[0].is_round_complete());
    }

    #[test]
    fn checks_keep_their_verdicts() {
        let mut node = Node::holding(settings(101, &["web1"], &["disk", "link"]));
        node.handle(Input::CommandChecked { check: check("link"), success: false });
        assert_eq!(node.priority(), 93);
        node.reload(settings(101, &["web1"], &["link", "new", "disk"]));
        let verdicts = ["link", "new", "disk"].map(|name| node.core.checks()[&check(name)].verdict());
        assert_eq!(verdicts, [Verdict::Down, Verdict::Unknown, Verdict::Up]);
        assert_eq!(node.priority(), 93);
        node.reload(settings(101, &["web1"], &["disk"]));
        assert_eq!(node.priority(), 103);
    }

    #[test]
    fn a_new_check_releases_no_vip_before_its_first_result() {
        let mut node = Node::holding(settings(101, &["web1"], &[]));
        for _ in 0..2 {
            let mut tracked = settings(101, &["web1"], &["disk"]);
            tracked.vips[0].track[1].1.weight = 0;
            node.reload(tracked);
            node.run_for(Duration::from_secs(1));
            assert!(node.has_kept_vip());
        }
        node.handle(Input::CommandChecked { check: check("disk"), success: false });
        assert!(!node.has_kept_vip());
    }

    #[test]
    fn the_link_of_another_vip_does_not_matter() {
        let mut two = settings(101, &["web1"], &[]);
        let other = VipSettings { id: VipId(2), name: "vi_2".into(), ..two.vips[0].clone() };
        two.vips.push(other);
        let mut node = Node::holding(two);
        for state in [LinkState::Up, LinkState::Down, LinkState::Up] {
            node.handle(Input::Link { vip: VipId(2), state, mac: Mac([3; 6]) });
            assert!(node.has_kept_vip() && node.core.is_ready(), "{state:?}");
        }
    }

    #[test]
    fn a_backend_after_its_maintenance_does_not_make_the_node_wait() {
        let mut node = Node::holding(settings(101, &["web1", "web2"], &[]));
        let set = |state, milliseconds| Input::Override {
            target: OverrideTarget::Backend { service: "web".into(), backend: "web1".into() },
            entry: Override {
                value: OverrideValue::State(state),
                stamp: Stamp { milliseconds, writer: MemberId(1) },
                expires_unix_ms: None,
                expires_at: None,
            },
        };
        node.handle(set(AdminState::Maint, 1));
        for state in [LinkState::Down, LinkState::Up] {
            node.handle(Input::Link { vip: VIP, state, mac: Mac([2; 6]) });
        }
        node.check_backend("web2", true);
        assert!(node.core.is_ready());
        node.handle(set(AdminState::Ready, 2));
        assert!(node.core.is_ready());
    }

    #[test]
    fn operator_overrides_still_apply_after_a_reload_also_to_new_names() {
        let mut node = Node::holding(settings(101, &["web1", "web2"], &[]));
        let drain = |backend: &str, milliseconds| Input::Override {
            target: OverrideTarget::Backend { service: "web".into(), backend: backend.into() },
            entry: Override {
                value: OverrideValue::State(AdminState::Drain),
                stamp: Stamp { milliseconds, writer: MemberId(1) },
                expires_unix_ms: None,
                expires_at: None,
            },
        };
        node.handle(drain("web2", 1));
        node.handle(drain("web3", 2));
        node.reload(settings(101, &["web3", "web2"], &[]));
        let states: Vec<_> = node.core.services()[0].backends().iter().map(Backend::admin).collect();
        assert_eq!(states, [AdminState::Drain; 2]);
    }
}

//! The problems of a cluster: what is wrong, where, why, and what to do about it.
//!
//! [`Status::problems`] is the one list that page, `chinthe status`, JSON and metrics show. To add a problem, give the
//! [`Status`] the facts from which it follows, add a row to the table in `problem_kinds`, and add a rule below.
//!
//! A rule describes the state of this moment. The daemon reports a problem only after it has lasted for the time in the
//! table, so that a planned move or a start is no problem. The text must not contain values that change all the time:
//! nodes send each other the kinds that only one node can see.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use chinthe_config::interface_setting;
use chinthe_core::Cause;

use super::problem_kinds::ProblemKind;
use super::{
    AdminState, Backend, Member, MemberState, Peer, Refusal, Service, Status, Verdict, Vip, VipState,
};

/// Clocks that differ by less than this are no problem: messages take some time, and time servers need some to adjust them.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(5);
/// Why a command can fail although it works in a shell.
const RESTRICTIONS: &str = "commands run without privileges, and with the restrictions of the systemd unit (`systemctl cat chinthe`)";

/// Something that an operator should repair, or at least know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What kind of problem it is.
    pub kind: ProblemKind,
    /// The name of the node, VIP, service, backend (`service/backend`) or check that has the problem.
    pub subject: String,
    /// What is wrong, where and why. Names are in backquotes.
    pub message: String,
    /// What to do.
    pub hint: String,
}

impl Status {
    /// All problems, the most urgent first. Older versions don't send them: then they follow from the rest of the status.
    pub fn problems(&self) -> Vec<Problem> {
        self.problems.clone().unwrap_or_else(|| self.find_problems())
    }

    /// Whether something is wrong. Exit status, page and alerts depend on it.
    pub fn is_degraded(&self) -> bool {
        self.problems().iter().any(|problem| problem.kind.degrades())
    }

    /// Derives the problems from the rest of the status.
    pub fn find_problems(&self) -> Vec<Problem> {
        let mut found = Found::default();
        self.find_own_problems(&mut found);
        self.find_member_problems(&mut found);
        self.find_vip_problems(&mut found);
        self.find_service_problems(&mut found);
        found.0.sort_by_key(|problem| problem.kind);
        found.0
    }

    pub(super) fn control_loop_problem(&self) -> Option<Problem> {
        let mut found = Found::default();
        if let Some(message) = self.control_loop_hang() {
            let hint = "the log may show the cause; a restart of the daemon helps at once";
            found.add(ProblemKind::ControlLoopHangs, &self.node, message, hint);
        }
        found.0.pop()
    }

    /// Problems of the node itself.
    fn find_own_problems(&self, found: &mut Found) {
        let node = &self.node;
        found.0.extend(self.control_loop_problem());
        if self.starting {
            let message =
                format!("`{node}` has just started, and does not know the state of the cluster yet");
            found.add(ProblemKind::NodeStarting, node, message, "ask again in a few seconds");
        } else if !self.ready {
            let unmet = self.conditions.iter().filter(|(_, met)| !met).map(|(name, _)| name.as_str());
            let unmet = list(unmet, ", ").map(|unmet| format!(": {unmet}")).unwrap_or_default();
            let hint = "it has to listen, to check its backends once, and to receive the other nodes' state; see its log";
            found.add(ProblemKind::NodeNotReady, node, format!("`{node}` is not ready{unmet}"), hint);
        }
        if let Some((reason, hint)) = self
            .forwarding
            .as_ref()
            .and_then(|forwarding| forwarding.missing.as_ref().zip(forwarding.hint.as_ref()))
        {
            let message = format!("the kernel of `{node}` does not forward connections: {reason}");
            found.add(ProblemKind::ForwardingMissing, node, message, hint);
        }
        if self.is_out_of_resources {
            let message = format!("`{node}` has no file descriptor or memory left: clients have to wait");
            let hint = "raise `LimitNOFILE` in the unit; each connection needs two descriptors";
            found.add(ProblemKind::OutOfResources, node, message, hint);
        }
        for check in self.checks.iter().filter(|check| check.is_failure()) {
            let reason = check.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
            let message = format!("check `{}` fails on `{node}`{reason}", check.name);
            let hint = format!("try its command, file or interface on that node; {RESTRICTIONS}");
            found.add(ProblemKind::CheckFails, &check.name, message, &hint);
        }
        if let Some(own) = self.members.iter().find(|member| member.own)
            && let [used, others @ ..] = &own.secret_ids[..]
            && let Some(others) = list(others.iter().map(|id| format!("{id:08x}")), ", ")
        {
            let message = format!("`{node}` uses the secret {used:08x}, and also accepts {others}");
            let hint = "this ends when `chinthe secret rotate` has finished on all nodes";
            found.add(ProblemKind::SecretChanges, node, message, hint);
        }
        if let Some(error) = &self.reload_error {
            let message = format!("`{node}` has refused its new configuration and uses the old one: {error}");
            let hint = "`chinthe check FILE` lists all errors; correct them, then `chinthe reload`";
            found.add(ProblemKind::ReloadRefused, node, message, hint);
        }
    }

    /// Problems of the other nodes, as this one sees them.
    fn find_member_problems(&self, found: &mut Found) {
        if let Some(majority) = self.majority.as_ref().filter(|majority| majority.present < majority.needed) {
            let message = format!(
                "no majority: {} of {} nodes are present, {} are needed to hold a VIP",
                majority.present, majority.expected_nodes, majority.needed
            );
            found.add(ProblemKind::NoMajority, &self.cluster, message, "start the missing nodes");
        }
        for (peer, refusal) in &self.refused_peers {
            self.add_refused_peer(peer, *refusal, found);
        }
        let is_refused = |peer: &Peer| self.refused_peers.iter().any(|(refused, _)| refused == peer);
        for peer in self.missing_nodes.iter().filter(|peer| !is_refused(peer)) {
            let message = format!("{peer} is missing: nothing arrives from it");
            let hint = "start chinthe there, and allow 7780/udp between the nodes in both directions; `chinthe doctor` tests the \
                        way; if the node is gone for good, remove it from `[cluster.nodes]` and `seeds`";
            found.add(ProblemKind::MemberMissing, &peer.name, message, hint);
        }
        let own = self.own_member();
        for member in self.members.iter().filter(|member| !member.own) {
            self.find_problems_of_member(member, own, found);
        }
    }

    fn add_refused_peer(&self, peer: &Peer, refusal: Refusal, found: &mut Found) {
        let node = &self.node;
        let (reason, hint) = match refusal {
            Refusal::Secret => {
                ("it has another secret", "copy the secret file of this cluster to it, and restart it")
            }
            Refusal::Cluster => (
                "its `cluster.name` differs",
                "use the same name in the files of both nodes, or remove the other cluster's node from `seeds`",
            ),
            Refusal::Version => {
                ("its version of chinthe is incompatible", "install the same version on both nodes")
            }
            Refusal::Name => {
                let message =
                    format!("{peer} has the same name as `{node}`: they refuse each other's messages");
                let hint = "give each machine its own host name, or name the nodes in `[cluster.nodes]`";
                return found.add(ProblemKind::NameTaken, node, message, hint);
            }
        };
        let message = format!("`{node}` refuses the messages of {peer}: {reason}");
        found.add(ProblemKind::PeerRefused, &peer.name, message, hint);
    }

    fn find_problems_of_member(&self, member: &Member, own: Option<&Member>, found: &mut Found) {
        let (node, name) = (&self.node, &member.name);
        match member.state {
            MemberState::Dead => found.add(
                ProblemKind::MemberLost,
                name,
                format!("`{name}` is dead"),
                "start it again, or look at its network",
            ),
            // A few lost packets make a member suspect.
            MemberState::Alive | MemberState::Suspect | MemberState::Left => {}
        }
        if matches!(member.state, MemberState::Dead | MemberState::Left) {
            return;
        }
        if let Some(configured) = &member.configured_address {
            let message = format!(
                "`{name}` has the address {}, but `[cluster.nodes]` says {configured}",
                member.address
            );
            let hint = "correct the configuration on all nodes, or give the node its address back";
            found.add(ProblemKind::AddressDiffers, name, message, hint);
        }
        if member.misses_this_node {
            let message =
                format!("`{name}` receives nothing from `{node}`, although `{node}` receives its messages");
            let hint = "allow 7780/udp between the nodes in both directions";
            found.add(ProblemKind::OneWayTraffic, name, message, hint);
        }
        if member.clock_difference >= MAX_CLOCK_DIFFERENCE {
            let difference = rounded(member.clock_difference);
            let pair = if name < node { [name, node] } else { [node, name] };
            let message = format!("the clocks of `{}` and `{}` differ by {difference}", pair[0], pair[1]);
            let hint =
                "set up time synchronisation on both, for example chrony; `timedatectl` shows its state";
            found.add(ProblemKind::ClocksDiffer, name, message, hint);
        }
        let own_config = own.map_or("", |own| &own.config);
        if !member.config.is_empty() && !own_config.is_empty() && member.config != own_config {
            let message = format!("the configuration of `{name}` differs from that of `{node}`");
            let hint = "copy the same file to all nodes, then `chinthe reload --cluster`";
            found.add(ProblemKind::ConfigurationDiffers, name, message, hint);
        }
    }

    fn find_vip_problems(&self, found: &mut Found) {
        for vip in &self.vips {
            let name = &vip.name;
            let mut holders: BTreeSet<&str> = vip.other_holders.iter().map(String::as_str).collect();
            holders.extend(vip.holder.as_deref());
            holders.extend((vip.state == VipState::Active).then_some(self.node.as_str()));
            if vip.holder.is_none() {
                let reasons = vip.candidates.iter().filter_map(|candidate| {
                    let reason = &candidate.explanation.as_ref()?.reason;
                    Some(format!("`{}`: {reason}", candidate.node))
                });
                let reasons = list(reasons, "; ").map(|reasons| format!("; {reasons}")).unwrap_or_default();
                let message = format!("no node holds `{name}`{reasons}");
                let hint = "remove the cause on one of the nodes; the other problems may show it";
                found.add(ProblemKind::VipWithoutHolder, name, message, hint);
            } else if holders.len() > 1 {
                let holders =
                    list(holders.into_iter().map(|holder| format!("`{holder}`")), ", ").unwrap_or_default();
                let message = format!("several nodes hold `{name}`: {holders}");
                let hint = "make sure that the nodes reach each other on 7780/udp";
                found.add(ProblemKind::VipConflict, name, message, hint);
            }
            if vip.clients_unreachable {
                let (node, interface) = (&self.node, &vip.interface);
                let message = format!(
                    "`{node}` can't hold `{name}`: it reaches no other machine on its interface `{interface}`, but another node does"
                );
                let hint = "look at the switch port, the VLAN and the cable of this interface";
                found.add(ProblemKind::ClientsUnreachable, name, message, hint);
            }
            if let Some(mac) = &vip.foreign_host {
                let message = format!("a machine outside the cluster uses the address of `{name}`: {mac}");
                let hint = "find this MAC address on the switch, and remove the VIP there; it may be an old host with keepalived, \
                            or a node whose messages do not arrive";
                found.add(ProblemKind::VipUsedElsewhere, name, message, hint);
            }
            if let Some((reason, hint)) = vip.problem_of_interface() {
                let what = if vip.is_partial { "all of " } else { "" };
                let message = format!("`{}` can't hold {what}`{name}`: {reason}", self.node);
                found.add(ProblemKind::InterfaceUnusable, name, message, &hint);
            }
            if let Some(place) = &vip.foreign_address {
                let node = &self.node;
                let message =
                    format!("another program on `{node}` adds the address of `{name}` again: {place}");
                let hint = "remove the address from the configuration of keepalived, netplan or systemd-networkd there";
                found.add(ProblemKind::VipAddressAdded, name, message, hint);
            }
            if let Some(reason) = &vip.notify_failure {
                let message = format!("`notify` of `{name}` has failed on `{}`: {reason}", self.node);
                let hint = format!("`chinthe reload` there runs it again; {RESTRICTIONS}");
                found.add(ProblemKind::NotifyFailed, name, message, &hint);
            }
            if vip.subnet_unknown {
                let (node, interface) = (&self.node, &vip.interface);
                let message = format!(
                    "`{interface}` of `{node}` has no address in the subnet of `{name}`: hosts of this subnet get no answer"
                );
                let hint = "write the VIP with its prefix length, such as 192.168.56.69/24";
                found.add(ProblemKind::SubnetUnknown, name, message, hint);
            }
            for member in vip.damped.keys().filter(|member| vip.would_move_to(member)) {
                let message =
                    format!("`{name}` does not return to `{member}` yet: `{member}` has lost it repeatedly");
                let hint = format!("`chinthe move {name} {member}` moves it at once");
                found.add(ProblemKind::HandBackDelayed, name, message, &hint);
            }
        }
    }

    fn find_service_problems(&self, found: &mut Found) {
        for service in &self.services {
            let name = &service.name;
            if service.is_unserved {
                let (reason, hint) =
                    match list(service.backends.iter().map(Backend::reason_against_use), ", ") {
                        Some(reasons) => (reasons, "`chinthe ready SERVICE/BACKEND` ends a drain or maint"),
                        None => ("it has none".to_owned(), "add a `[[service.backend]]`"),
                    };
                let message = format!("no backend of `{name}` is usable: {reason}");
                found.add(ProblemKind::ServiceWithoutBackend, name, message, hint);
            }
            for backend in service.backends.iter().filter(|backend| backend.is_lost()) {
                self.add_lost_backend(service, backend, found);
            }
            if service.is_full {
                let source = service.main_source.as_ref();
                let source = source.map(|source| format!(", most of them from {source}")).unwrap_or_default();
                let message =
                    format!("`{name}` has as many connections on `{}` as it may have{source}", self.node);
                let hint = "further clients wait; raise `max_connections`, or limit single clients with `max_connections_per_source`";
                found.add(ProblemKind::ConnectionLimit, name, message, hint);
            }
        }
    }

    fn add_lost_backend(&self, service: &Service, backend: &Backend, found: &mut Found) {
        let subject = format!("{}/{}", service.name, backend.name);
        // The others' views show whether only this node has the problem.
        let is_reached = backend.views.values().any(|view| *view == Verdict::Up);
        let place = if is_reached { format!(" for `{}`", self.node) } else { String::new() };
        let command_hint = format!("look at the backend, and try the command of its check; {RESTRICTIONS}");
        let (reason, hint) = match backend.reason.as_deref() {
            Some(reason) if backend.has_check_command && reason != "resolve" => {
                (reason, command_hint.as_str())
            }
            Some("refused") => ("it refuses connections", "start the program that should listen there"),
            Some("timeout") => ("it does not answer", "look at the host, its load, and firewalls"),
            Some("unreachable") => ("there is no way to it", "look at the host, the routes, and firewalls"),
            Some("resolve") => ("its name has no address", "look at the name and the name server"),
            Some(reason) => (reason, "look at the backend and its log"),
            None => ("", "look at the backend and its log"),
        };
        let separator = if reason.is_empty() { "" } else { ": " };
        let message = format!("`{subject}` ({}) is down{place}{separator}{reason}", backend.address);
        let is_served = service.backends.iter().any(|other| other.usable);
        let kind = if backend.is_unavailable() && is_served {
            ProblemKind::BackendUnavailable
        } else {
            ProblemKind::BackendDown
        };
        found.add(kind, &subject, message, hint);
    }
}

impl Backend {
    /// Whether it is down although no operator has set it to `maint`.
    fn is_lost(&self) -> bool {
        self.admin != AdminState::Maint && self.health == Verdict::Down
    }

    /// Why it gets no new connections.
    fn reason_against_use(&self) -> String {
        let reason = match (self.admin, self.health) {
            (AdminState::Drain, _) => "is drained",
            (AdminState::Maint, _) => "is in maintenance",
            (AdminState::Ready, Verdict::Down) => "is down",
            (AdminState::Ready, Verdict::Unknown) => "has not been checked yet",
            (AdminState::Ready, Verdict::Up) if self.weight == 0 => "has the weight 0",
            (AdminState::Ready, Verdict::Up) if self.reason.is_some() => "is drained by its agent",
            (AdminState::Ready, Verdict::Up) => "does not accept connections",
        };
        format!("`{}` {reason}", self.name)
    }
}

impl Vip {
    /// What is wrong with its interface on this node, and what to do.
    fn problem_of_interface(&self) -> Option<(String, String)> {
        let interface = &self.interface;
        let ipv6 = interface_setting("ipv6", interface, "disable_ipv6");
        if self.is_partial {
            return Some((
                format!("its interface `{interface}` can have only some of the addresses"),
                format!("IPv6 needs `sysctl {ipv6}=0`, and each IP version an address of the node"),
            ));
        }
        match self.obstacle? {
            Cause::LinkDown => Some((
                format!("its interface `{interface}` is missing, is down, or has no carrier"),
                format!(
                    "`ip link show {interface}` shows the state; look at cable, switch and network configuration"
                ),
            )),
            Cause::WithoutAddress => Some((
                format!("its interface `{interface}` has lost its own addresses"),
                format!(
                    "`ip address show {interface}` lists the addresses; restart the network configuration of the machine"
                ),
            )),
            Cause::AddressRefused => Some((
                format!("the kernel refuses an address on `{interface}`"),
                format!("an IPv6 address needs `sysctl {ipv6}=0`; the log has other reasons"),
            )),
            _ => None,
        }
    }

    /// Whether a member would get the VIP back if it had not lost it repeatedly.
    fn would_move_to(&self, member: &str) -> bool {
        let candidate = |name: &str| self.candidates.iter().find(|candidate| candidate.node == name);
        let holder = self.holder.as_deref().and_then(candidate);
        let priority = holder.map_or(0, |holder| holder.effective_priority);
        candidate(member).is_some_and(|member| member.eligible && member.effective_priority > priority)
    }
}

/// A duration to the nearest whole number of its largest unit.
fn rounded(duration: Duration) -> String {
    let seconds = duration.as_secs_f64();
    match duration.as_secs() {
        0..=119 => format!("{seconds:.0} s"),
        120..=7199 => format!("{:.0} min", seconds / 60.0),
        7200..=172_799 => format!("{:.0} h", seconds / 3600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// The first entries with `separator` between them. `None` if there are none.
fn list(entries: impl IntoIterator<Item = impl Into<String>>, separator: &str) -> Option<String> {
    const MOST: usize = 5;
    let entries: Vec<String> = entries.into_iter().map(Into::into).collect();
    let more = entries.len().saturating_sub(MOST);
    let text = entries[..entries.len() - more].join(separator);
    match (entries.is_empty(), more) {
        (true, _) => None,
        (false, 0) => Some(text),
        (false, more) => Some(format!("{text} and {more} more")),
    }
}

#[derive(Default)]
struct Found(Vec<Problem>);

impl Found {
    fn add(&mut self, kind: ProblemKind, subject: &str, message: String, hint: &str) {
        self.0.push(Problem { kind, subject: subject.to_owned(), message, hint: hint.to_owned() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::pair;
    use crate::status::{Candidate, Check, Explanation};

    fn messages(status: &Status) -> Vec<String> {
        status.find_problems().into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn a_clock_difference_is_rounded() {
        // The clocks are compared by a message that was on its way for 20 ms.
        assert_eq!(rounded(Duration::from_millis(3_599_980)), "60 min");
        assert_eq!(rounded(Duration::from_secs(125)), "2 min");
        assert_eq!(rounded(Duration::from_secs(100_000)), "28 h");
    }

    #[test]
    fn problems_are_sorted_by_urgency() {
        let mut status = pair();
        status.ready = false;
        status.members[1].state = MemberState::Dead;
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Backup;
        status.services[0].backends[0].health = Verdict::Down;
        assert_eq!(
            messages(&status),
            [
                "`ha1` is not ready",
                "no node holds `vi_1`",
                "`ha2` is dead",
                "`myweb/web1` (192.168.56.11:80) is down for `ha1`",
            ]
        );
    }

    #[test]
    fn a_vip_without_a_holder_has_the_reasons() {
        let mut status = pair();
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Initialize;
        let explanation = Explanation { reason: "check `disk` fails".into(), ..Explanation::default() };
        status.vips[0].candidates[0].explanation = Some(explanation);
        assert_eq!(messages(&status), ["no node holds `vi_1`; `ha1`: check `disk` fails"]);
    }

    #[test]
    fn a_service_without_a_usable_backend_has_the_reason_for_each() {
        let mut status = pair();
        let service = &mut status.services[0];
        service.is_unserved = true;
        service.backends = [
            ("web1", AdminState::Drain, Verdict::Up, 1),
            ("web2", AdminState::Maint, Verdict::Unknown, 1),
            ("web3", AdminState::Ready, Verdict::Up, 0),
        ]
        .map(|(name, admin, health, weight)| Backend {
            name: name.into(),
            admin,
            health,
            weight,
            ..Backend::default()
        })
        .into();
        assert_eq!(
            messages(&status),
            [
                "no backend of `myweb` is usable: `web1` is drained, `web2` is in maintenance, `web3` has the weight 0"
            ]
        );
        status.services[0].backends.clear();
        assert_eq!(messages(&status), ["no backend of `myweb` is usable: it has none"]);
    }

    #[test]
    fn a_full_service_names_the_address_that_has_most_connections() {
        let mut status = pair();
        status.services[0].is_full = true;
        assert_eq!(messages(&status), ["`myweb` has as many connections on `ha1` as it may have"]);
        status.services[0].main_source = Some("192.0.2.7".into());
        assert_eq!(
            messages(&status),
            ["`myweb` has as many connections on `ha1` as it may have, most of them from 192.0.2.7"]
        );
    }

    #[test]
    fn a_backend_that_is_down_has_the_reason_and_the_node_if_others_reach_it() {
        let mut status = pair();
        let backend = &mut status.services[0].backends[0];
        (backend.health, backend.reason) = (Verdict::Down, Some("refused".into()));
        backend.views = [("ha1".into(), Verdict::Down), ("ha2".into(), Verdict::Up)].into();
        assert_eq!(
            messages(&status),
            ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: it refuses connections"]
        );
        status.services[0].backends[0].reason = Some("HTTP status 503".into());
        assert_eq!(messages(&status), ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: HTTP status 503"]);
    }

    #[test]
    fn addresses_that_differ_from_the_configuration_are_notes() {
        let mut status = pair();
        status.members[1].configured_address = Some("192.168.56.32".into());
        status.vips[0].subnet_unknown = true;
        assert_eq!(
            messages(&status),
            [
                "`ha2` has the address 192.168.56.22, but `[cluster.nodes]` says 192.168.56.32",
                "`eth1` of `ha1` has no address in the subnet of `vi_1`: hosts of this subnet get no answer",
            ]
        );
        status.problems = None;
        assert!(!status.is_degraded());
    }

    #[test]
    fn a_backend_that_calls_itself_unavailable_is_a_note_while_another_one_serves() {
        let mut status = pair();
        let backends = &mut status.services[0].backends;
        backends.push(Backend { name: "replica".into(), usable: true, ..backends[0].clone() });
        (backends[0].health, backends[0].reason) = (Verdict::Down, Some("HTTP status 503".into()));
        let kind = |status: &Status| status.find_problems()[0].kind;
        assert_eq!(kind(&status), ProblemKind::BackendUnavailable);
        status.services[0].backends[1].usable = false;
        assert_eq!(kind(&status), ProblemKind::BackendDown);
    }

    #[test]
    fn a_check_that_fails_is_a_problem_unless_it_is_tracked_in_reverse() {
        let mut status = pair();
        let reason = Some("exit status 1".into());
        status.checks =
            vec![Check { name: "disk".into(), health: Verdict::Down, reason, is_harmless: false }];
        assert_eq!(messages(&status), ["check `disk` fails on `ha1`: exit status 1"]);
        status.checks[0].is_harmless = true;
        assert_eq!(status.find_problems(), []);
    }

    #[test]
    fn a_missing_node_is_reported_once_with_the_reason_if_there_is_one() {
        let mut status = pair();
        let peer = Peer { name: "ha3".into(), address: Some("192.168.56.23".into()) };
        status.missing_nodes = vec![peer.clone()];
        assert_eq!(messages(&status), ["`ha3` (192.168.56.23) is missing: nothing arrives from it"]);
        for (refusal, message) in [
            (Refusal::Secret, "`ha1` refuses the messages of `ha3` (192.168.56.23): it has another secret"),
            (
                Refusal::Cluster,
                "`ha1` refuses the messages of `ha3` (192.168.56.23): its `cluster.name` differs",
            ),
            (
                Refusal::Name,
                "`ha3` (192.168.56.23) has the same name as `ha1`: they refuse each other's messages",
            ),
        ] {
            status.refused_peers = vec![(peer.clone(), refusal)];
            assert_eq!(messages(&status), [message]);
        }
    }

    #[test]
    fn clocks_that_differ_by_minutes_are_a_problem() {
        let mut status = pair();
        status.members[1].clock_difference = Duration::from_secs(4);
        assert_eq!(status.find_problems(), []);
        status.members[1].clock_difference = Duration::from_secs(301);
        assert_eq!(messages(&status), ["the clocks of `ha1` and `ha2` differ by 5 min"]);
    }

    #[test]
    fn a_delayed_hand_back_is_a_note_if_the_node_would_get_the_vip() {
        let mut status = pair();
        let vip = &mut status.vips[0];
        vip.candidates.push(Candidate {
            node: "ha2".into(),
            effective_priority: 104,
            eligible: true,
            explanation: None,
        });
        vip.damped = [("ha2".to_owned(), 30)].into();
        assert_eq!(messages(&status), ["`vi_1` does not return to `ha2` yet: `ha2` has lost it repeatedly"]);
        assert!(!status.is_degraded());
        status.vips[0].candidates[1].effective_priority = 90;
        assert_eq!(status.find_problems(), []);
    }

    #[test]
    fn a_missing_majority_is_a_problem() {
        let mut status = pair();
        let majority = |present| Some(crate::status::Majority { expected_nodes: 3, needed: 2, present });
        status.majority = majority(2);
        assert_eq!(status.find_problems(), []);
        status.majority = majority(1);
        status.vips[0].holder = None;
        status.vips[0].state = VipState::Backup;
        assert_eq!(
            messages(&status),
            ["no node holds `vi_1`", "no majority: 1 of 3 nodes are present, 2 are needed to hold a VIP"]
        );
    }

    #[test]
    fn what_an_operator_has_caused_is_no_problem() {
        let mut status = pair();
        status.members[1].state = MemberState::Left;
        status.services[0].backends[0].health = Verdict::Down;
        status.services[0].backends[0].admin = AdminState::Maint;
        assert_eq!(status.find_problems(), []);
    }

    #[test]
    fn an_interface_that_can_not_have_its_vip_is_a_problem() {
        let mut status = pair();
        status.vips[0].obstacle = Some(Cause::WithoutAddress);
        assert_eq!(
            messages(&status),
            ["`ha1` can't hold `vi_1`: its interface `eth1` has lost its own addresses"]
        );
        status.vips[0].obstacle = Some(Cause::Drain);
        assert!(messages(&status).is_empty());
    }

    #[test]
    fn two_holders_are_a_problem() {
        let mut status = pair();
        status.vips[0].other_holders = vec!["ha2".to_owned()];
        assert_eq!(messages(&status), ["several nodes hold `vi_1`: `ha1`, `ha2`"]);
    }

    #[test]
    fn problems_are_sent_as_json_and_unknown_kinds_are_accepted() {
        let mut status = pair();
        status.ready = false;
        status.problems = Some(status.find_problems());
        let json = serde_json::to_string(&status).expect("it can be written");
        let newer = json.replace("node_not_ready", "moon_is_full");
        let status: Status = serde_json::from_str(&newer).expect("it is a status");
        assert!(status.is_degraded());
        assert_eq!(status.problems()[0].kind, ProblemKind::Other);
    }
}

//! The log lines at the levels `debug` and `trace` that show why a VIP moves or stays.
//!
//! The core doesn't log, so this module derives the lines from the core's inputs and outputs, and
//! from the status. Most of these repeat many times a second, so `debug` logs only their changes.

use std::collections::BTreeMap;
use std::time::Duration;

use tracing::{Level, debug, enabled, trace};

use crate::status::Status;
use chinthe_core::GuardInput;
use chinthe_core::PeerInput;
use chinthe_core::VipInput;
use chinthe_core::guard::VipOrder;
use chinthe_core::{
    Advertisement, Input, MemberId, Message, Output, Roster, Time, VipId, VipState, Vips,
};
use chinthe_privileged::clock;

/// How long the decision log keeps the last line of a topic that doesn't recur. After that time, an
/// identical line counts as a change and is logged again.
const MEMORY: Duration = Duration::from_secs(5);

/// Writes debug lines about the core's decisions. It stores the latest line about each topic, such
/// as one node's advertisement for one VIP, and logs a line only if it differs from the stored one.
#[derive(Debug, Default)]
pub struct DecisionLog {
    latest: BTreeMap<String, (String, Time)>,
    cleans_up_at: Time,
}

impl DecisionLog {
    /// Whether the log level includes `debug`, so that the lines of the decision log are written.
    pub(crate) fn is_enabled() -> bool {
        enabled!(Level::DEBUG)
    }

    /// Logs an input of the core, if it says something new.
    pub fn log_input(&mut self, input: &Input, names: Names<'_>) {
        // These lists have the addresses of clients.
        let is_private = matches!(
            input,
            Input::Guard(GuardInput::ConnectionsListed(_))
                | Input::Peer(PeerInput::Received {
                    message: Message::Connections(_),
                    ..
                })
        );
        if !Self::is_enabled() || is_private {
            return;
        }
        trace!(?input, "input of the core");
        match input {
            Input::Peer(PeerInput::Received { from, message, .. }) => {
                self.log_message(message, "from", *from, names);
            }
            Input::Peer(PeerInput::GuardResigned { of, resignation }) => {
                debug!(
                    vip = names.of_vip(resignation.vip),
                    node = names.of_node(*of),
                    "the guard of a node has resigned for its daemon"
                );
            }
            Input::Vip(vip, VipInput::AddressProbed { competitors, .. }) => self.log_if_changed(
                &format!(
                    "the guard has probed the address of `{}`",
                    names.of_vip(*vip)
                ),
                &format!("{} other machines probe it, too", competitors.len()),
            ),
            Input::Vip(vip, VipInput::AddressAnswered { mac, by_ip }) => {
                debug!(
                    vip = names.of_vip(*vip),
                    mac = mac.to_string(),
                    answers_ping = by_ip,
                    "another machine answers for the address"
                );
            }
            Input::Vip(vip, VipInput::HoldLost { cause }) => debug!(
                vip = names.of_vip(*vip),
                cause = cause.as_str(),
                "the guard has lost the address"
            ),
            Input::Vip(vip, VipInput::Link { state, .. }) => {
                debug!(vip = names.of_vip(*vip), ?state, "the link has changed");
            }
            Input::Vip(
                vip,
                VipInput::Gateway {
                    answers: Some(answers),
                },
            ) => debug!(vip = names.of_vip(*vip), answers, "the gateway was checked"),
            _ => {}
        }
    }

    /// Logs an output of the core, if it says something new.
    pub fn log_output(&mut self, output: &Output, names: Names<'_>) {
        let is_private = matches!(
            output,
            Output::ResetClients(_)
                | Output::Send {
                    message: Message::Connections(_),
                    ..
                }
        );
        if !Self::is_enabled() || is_private {
            return;
        }
        trace!(?output, "output of the core");
        match output {
            Output::Advertise(advertisement) => self.log_advertisement(advertisement, names),
            Output::Send { to, message } => self.log_message(message, "to", *to, names),
            Output::Order(vip, order) => self.log_guard_order(names.of_vip(*vip), order),
            Output::RosterChanged => self.log_roster(names),
            _ => {}
        }
    }

    /// Logs each change in the ranking of the candidate nodes for a VIP, as `chinthe explain` shows
    /// it.
    pub(crate) fn log_candidate_ranking(&mut self, status: &Status) {
        for vip in &status.vips {
            for candidate in &vip.candidates {
                let Some(explanation) = &candidate.explanation else {
                    continue;
                };
                let topic = format!("`{}` in the order of `{}`", candidate.node, vip.name);
                let rank = format!(
                    "place {}, faults {}, priority {}",
                    explanation.place + 1,
                    explanation.faults,
                    candidate.effective_priority
                );
                // The seconds of a wait count down.
                let reason = explanation
                    .reason
                    .replace(|letter: char| letter.is_ascii_digit(), "");
                if self.update_topic_text(&topic, &format!("{rank}{reason}")) {
                    debug!("{topic}: {rank}: {}", explanation.reason);
                }
            }
        }
    }

    /// Logs a message that this node has exchanged with the node `other`, unless it repeats the
    /// last one. `direction` is `from` for a received message and `to` for a sent one.
    fn log_message(
        &mut self,
        message: &Message,
        direction: &str,
        other: MemberId,
        names: Names<'_>,
    ) {
        let node = names.of_node(other);
        let (kind, text) = match message {
            Message::Advertisement(advertisement) => {
                return self.log_advertisement(advertisement, names);
            }
            Message::Query => ("query", "an advertisement is overdue".to_owned()),
            Message::Resignation(resignation) => {
                let name = |id| names.roster.get(id).map_or("this node", |node| &node.name);
                let successor = resignation.successor.map_or("none", name);
                let vip = names.of_vip(resignation.vip);
                (
                    "resignation",
                    format!("`{vip}`, term {}, successor {successor}", resignation.term),
                )
            }
            Message::VoteRequest(request) => {
                let addresses: Vec<_> = request
                    .addresses
                    .iter()
                    .map(|requested| requested.address)
                    .collect();
                let text = if addresses.is_empty() {
                    "withdrawn".to_owned()
                } else {
                    format!("for {addresses:?}")
                };
                ("request for votes", text)
            }
            Message::Grant(grant) => ("votes", format!("granted for {:?}", grant.addresses)),
            Message::Acknowledgement(_) | Message::Connections(_) => return,
        };
        self.log_if_changed(&format!("{kind} {direction} `{node}`"), &text);
    }

    fn log_advertisement(&mut self, advertisement: &Advertisement, names: Names<'_>) {
        for vip in &advertisement.vips {
            let Some(known) = names.vips.get(vip.vip) else {
                continue;
            };
            let role = match (vip.state, vip.ineligibility) {
                (VipState::Active, _) => format!("holds it in term {}", vip.term),
                (_, Some(cause)) => format!("is not eligible ({})", cause.as_str()),
                _ if vip.claims => "claims it".to_owned(),
                _ => "is a backup".to_owned(),
            };
            let faults = vip
                .fitness
                .faults
                .saturating_add(vip.fitness.faults_from_marks);
            self.log_if_changed(
                &format!("`{}` advertises `{}`", advertisement.name, known.name()),
                &format!(
                    "{role}, faults {faults}, priority {}",
                    vip.effective_priority
                ),
            );
        }
    }

    fn log_guard_order(&mut self, vip: &str, order: &VipOrder) {
        let (subject, text) = match order {
            VipOrder::Hold { term, .. } => ("address", format!("hold it in term {term}")),
            VipOrder::Release { drain: true } => {
                ("address", "release it, and keep its connections".to_owned())
            }
            VipOrder::Release { drain: false } => ("address", "release it".to_owned()),
            VipOrder::Probe(target, _) => (
                "probe",
                format!(
                    "send it to {}",
                    target
                        .mac
                        .map_or("all machines".to_owned(), |mac| mac.to_string())
                ),
            ),
            VipOrder::Announce { .. } => ("announcement", "send it".to_owned()),
            VipOrder::Route { until: Some(_) } => ("route", "keep it".to_owned()),
            VipOrder::Route { until: None } => ("route", "withdraw it".to_owned()),
            VipOrder::SetRing(ring) => (
                "ring",
                format!(
                    "the next node is {}",
                    ring.next.map_or("none".to_owned(), |mac| mac.to_string())
                ),
            ),
            VipOrder::SetPeer(peer) => (
                "spread check",
                format!(
                    "the peer is {}",
                    peer.map_or("none".to_owned(), |mac| mac.to_string())
                ),
            ),
            VipOrder::Reset(reset) => ("connections", format!("{reset:?}")),
        };
        self.log_if_changed(
            &format!("order to the guard for the {subject} of `{vip}`"),
            &text,
        );
    }

    fn log_roster(&mut self, names: Names<'_>) {
        let nodes = names.roster.nodes().map(|(_, node)| {
            let state = match (node.is_dead(), node.has_stopped()) {
                (true, _) => "is dead",
                (false, true) => "has stopped",
                (false, false) => "runs",
            };
            format!("`{}` {state}", node.name)
        });
        let nodes = nodes.collect::<Vec<_>>().join(", ");
        let missing = names.roster.unseen_configured_nodes().count();
        self.log_if_changed(
            "roster",
            &format!("[{nodes}], and {missing} nodes of the file were never heard"),
        );
    }

    fn log_if_changed(&mut self, topic: &str, text: &str) {
        if self.update_topic_text(topic, text) {
            debug!("{topic}: {text}");
        }
    }

    /// Stores `text` as the latest line about `topic`. Returns whether it differs from the previous
    /// one.
    fn update_topic_text(&mut self, topic: &str, text: &str) -> bool {
        let now = clock::now();
        if now >= self.cleans_up_at {
            self.latest.retain(|_, (_, at)| now < *at + MEMORY);
            self.cleans_up_at = now + MEMORY;
        }
        let before = self.latest.insert(topic.to_owned(), (text.to_owned(), now));
        before.is_none_or(|(before, _)| before != text)
    }
}

/// Where the lines get the names of VIPs and nodes from.
#[derive(Clone, Copy)]
pub struct Names<'a> {
    /// Has the names of the VIPs.
    pub vips: &'a Vips,
    /// Has the names of the nodes.
    pub roster: &'a Roster,
}

impl<'a> Names<'a> {
    fn of_vip(self, id: VipId) -> &'a str {
        self.vips.get(id).map_or("unknown", |vip| vip.name())
    }

    fn of_node(self, id: MemberId) -> &'a str {
        self.roster.get(id).map_or("unknown", |node| &node.name)
    }
}

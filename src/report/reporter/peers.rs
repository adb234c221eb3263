//! The events, counters and incidents that follow from the exchange with other machines.

use std::net::{IpAddr, SocketAddr};

use super::Reporter;
use crate::exchange::wall_clock_unix_ms;
use crate::telemetry::Event;
use chinthe_config::Vip;
use chinthe_core::{Claimant, Holders, NodeObservation, OverrideStamp, VipId, VipState};
use chinthe_privileged::clock;
use chinthe_wire::seal;

impl Reporter {
    /// Counts a VIP's gratuitous ARP and neighbour advertisements in the metrics. `failed` is the
    /// number of IPv4 and of IPv6 addresses that could not be announced.
    pub fn count_announcements(&self, vip: &Vip, failed: [u32; 2]) {
        let ipv6 = vip.ips().filter(IpAddr::is_ipv6).count();
        for (kind, all, failed) in [
            ("garp", vip.addresses.len() - ipv6, failed[0]),
            ("na", ipv6, failed[1]),
        ] {
            let name = &vip.name;
            let counters = &self.metrics.counters;
            counters
                .vip_announcements
                .with([name, kind])
                .inc_by((all as u64).saturating_sub(failed.into()));
            counters
                .vip_announcement_errors
                .with([name])
                .inc_by(failed.into());
        }
    }

    /// Counts messages. The metrics get the sum with the next snapshot.
    pub fn count_peer_messages(
        &mut self,
        channel: seal::Channel,
        direction: &'static str,
        count: u64,
    ) {
        let counts = &mut self.peer_messages;
        match counts.iter_mut().find(|one| one.0 == (channel, direction)) {
            Some((_, sum)) => *sum += count,
            None => counts.push(((channel, direction), count)),
        }
    }

    /// Adds the counted messages to the metrics. A scrape asks for a snapshot first, so once for each
    /// of these is enough.
    pub fn flush_peer_message_counts(&mut self) {
        for ((channel, direction), count) in self.peer_messages.drain(..) {
            let labels = [channel_metric_label(channel), direction];
            self.metrics
                .counters
                .peer_messages
                .with(labels)
                .inc_by(count);
        }
    }

    /// Logs and counts a message that the node has refused.
    pub fn report_rejected_message(
        &mut self,
        channel: seal::Channel,
        reason: seal::Reject,
        from: Option<SocketAddr>,
    ) {
        // A rejected beacon is no problem, because another cluster may use the same network.
        if let Some(from) = from
            && channel != seal::Channel::Beacon
        {
            self.incidents
                .record_rejected_datagram(from, reason, clock::now());
        }
        let labels = [channel_metric_label(channel), reason.as_str()];
        let rejected = self.metrics.counters.peer_messages_rejected.with(labels);
        rejected.inc();
        // The beacons of another cluster never end, and would crowd out all other events. The first
        // one is logged, because it can show a mistyped name.
        let is_other_cluster = channel == seal::Channel::Beacon && reason == seal::Reject::Cluster;
        if is_other_cluster && rejected.get() > 1 {
            return;
        }
        // Don't log rejections that occur in normal operation: the first datagram of a new peer is
        // unproven, and a reboot or reordered packets look like a replay.
        if matches!(reason, seal::Reject::Unproven | seal::Reject::Replayed) {
            return;
        }
        let channel = channel.as_str();
        let reason = reason.as_str();
        if let Some(suppressed) = self.throttle.admit_log_line(channel, reason, clock::now()) {
            let from = from.map(|from| from.ip().to_string());
            Event::PeerRefused {
                channel,
                reason,
                from: from.as_deref(),
                suppressed,
            }
            .emit();
        }
    }

    /// Records in the metrics how long an operator's override (such as a drain) that was set on
    /// another node took to arrive by gossip. Skipped while this node starts, because it then
    /// receives old overrides.
    pub fn measure_override_propagation(&self, stamp: OverrideStamp, own: NodeObservation) {
        if stamp.writer != own.id && own.is_ready {
            let age = wall_clock_unix_ms().saturating_sub(stamp.milliseconds);
            self.metrics
                .counters
                .gossip_convergence
                .with([])
                .observe(age as f64 / 1000.0);
        }
    }

    /// Logs and counts that another machine claims a VIP that this node holds.
    pub fn report_vip_conflict(
        &mut self,
        id: VipId,
        by: Claimant,
        Holders { vips, members }: Holders<'_>,
    ) {
        let Some((vip, state)) = vips.get(id).map(|vip| (vip.name(), vip.state())) else {
            return;
        };
        let (source, by) = match by {
            // A MAC address that a member has advertised lately is no conflict. A reload has
            // removed the VIP from that member's configuration, and its guard is about to remove
            // the address.
            Claimant::Address(mac)
                if state != VipState::Active && self.incidents.was_member_mac(mac) =>
            {
                return;
            }
            Claimant::Address(mac) => {
                if !members.is_member_mac(id, mac) {
                    self.incidents.record_foreign_host(id, mac, clock::now());
                }
                ("arp", mac.to_string())
            }
            Claimant::Member(id) => {
                self.incidents.record_split_brain_after_pause(clock::now());
                let member = members.get(id);
                (
                    "advertisement",
                    member
                        .map(|member| member.name().to_owned())
                        .unwrap_or_default(),
                )
            }
        };
        self.metrics
            .counters
            .vip_conflicts
            .with([vip, source])
            .inc();
        if let Some(suppressed) = self
            .throttle
            .admit_log_line("conflict", source, clock::now())
        {
            Event::VipConflict {
                vip,
                source,
                by: &by,
                suppressed,
            }
            .emit();
        }
    }
}

/// The value of the metrics' label `channel` for a message between nodes. Messages from a node's
/// guard process count as advertisements.
fn channel_metric_label(channel: seal::Channel) -> &'static str {
    if channel == seal::Channel::Guard {
        seal::Channel::Advertisement.as_str()
    } else {
        channel.as_str()
    }
}

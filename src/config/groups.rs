//! `vip.group`: the VIPs of a group get the same rules for their elections.

use std::collections::BTreeMap;

use chinthe_core::Placement;

use super::file::Section;
use super::report::{Findings, shown};
use super::{ADDRESS_OWNER, Track, Vip};

impl Vip {
    /// The name of the VIP whose election decides where this one is: its own, or that of its group's leader.
    pub fn elected_as(&self) -> &str {
        self.leader.as_deref().unwrap_or(&self.name)
    }
}

/// `sections` are those of `vips`. The leader is the first VIP by name, because the order in the file may differ between nodes.
pub(super) fn join_groups(vips: &mut [Vip], sections: &[Section], findings: &mut Findings<'_>) {
    let mut groups: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, section) in sections.iter().enumerate() {
        if let Some(group) = section.get("group") {
            groups.entry(group).or_default().push(index);
        }
    }
    for mut members in groups.into_values() {
        members.sort_by_key(|index| &vips[*index].name);
        let leader = vips[members[0]].clone();
        let mut tracks: Vec<Track> = Vec::new();
        for index in &members {
            let (vip, section) = (&vips[*index], &sections[*index]);
            check_member(vip, &leader, section, findings);
            for track in &vip.track {
                match tracks.iter().find(|known| known.what == track.what) {
                    None => tracks.push(track.clone()),
                    Some(known) if known == track => {}
                    Some(_) => findings.problem(
                        &section.span_of("track"),
                        "another VIP of the group tracks the same with another weight".into(),
                        "remove one of the two entries: the other one applies to the whole group".to_owned(),
                    ),
                }
            }
        }
        for index in members {
            let vip = &mut vips[index];
            let others: Vec<Track> =
                tracks.iter().filter(|track| !vip.track.contains(track)).cloned().collect();
            vip.track.extend(others);
            vip.leader = Some(leader.name.clone());
            vip.priority = leader.priority.clone();
            vip.preempt = leader.preempt.clone();
            vip.preempt_delay = leader.preempt_delay.clone();
            vip.preempt_damping = leader.preempt_damping;
            vip.preempt_when_connections_below = leader.preempt_when_connections_below;
        }
    }
}

fn check_member(vip: &Vip, leader: &Vip, section: &Section, findings: &mut Findings<'_>) {
    if vip.priority.nodes.values().chain(&vip.priority.default).any(|priority| *priority == ADDRESS_OWNER) {
        let message = "a node's own address (priority 255) can't move with a `group`".to_owned();
        findings.problem(&section.span_of("priority"), message, "use 1 to 254".to_owned());
    }
    if vip.placement == Placement::Spread {
        let message = "`group` and `placement = \"spread\"` exclude each other".to_owned();
        findings.problem(
            &section.span_of("placement"),
            message,
            "distribute groups with `priority`".to_owned(),
        );
    }
    for (key, differs) in [
        ("priority", vip.priority != leader.priority),
        ("preempt", vip.preempt != leader.preempt),
        ("preempt_delay", vip.preempt_delay != leader.preempt_delay),
        ("preempt_damping", vip.preempt_damping != leader.preempt_damping),
        (
            "preempt_when_connections_below",
            vip.preempt_when_connections_below != leader.preempt_when_connections_below,
        ),
    ] {
        if differs && section.mentions(key) {
            let message =
                format!("`{key}` has no effect: that of {} applies to the group", shown(&leader.name));
            findings.lint(&section.span_of(key), message, "remove it, or set it there".to_owned());
        }
    }
}

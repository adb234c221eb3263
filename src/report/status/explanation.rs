//! The explanation of one VIP as plain text for `chinthe explain`.

use std::fmt::Write as _;

use super::model::{Candidate, Explanation, Member, Reach, Vip};
use super::table::Table;
use chinthe_config::printable;

/// The table of `chinthe explain`: each node's role for the VIP, its faults, its priority and the reason.
/// `members` that aren't configured for the VIP come last.
pub fn render(vip: &Vip, members: &[Member], width: usize) -> String {
    let mut table = Table::new(["NODE", "ROLE", "FAULTS", "PRIORITY", "REASON"]);
    let mut candidates: Vec<&Candidate> = vip.candidates.iter().collect();
    candidates.sort_by_key(|candidate| candidate.explanation.as_ref().map(|known| known.place));
    for candidate in candidates {
        let is_holder = vip.holder.as_ref() == Some(&candidate.node);
        let role = match (is_holder, candidate.eligible) {
            (true, _) => "holder",
            (false, true) => "candidate",
            (false, false) => "no candidate",
        };
        let reason = candidate
            .explanation
            .as_ref()
            .map_or("", |explanation| &explanation.reason);
        let faults = candidate
            .explanation
            .as_ref()
            .map_or(0, |known| known.faults);
        table.row([
            candidate.node.clone(),
            role.to_owned(),
            faults.to_string(),
            priority(candidate),
            reason.to_owned(),
        ]);
    }
    let is_configured = |member: &Member| vip.candidates.iter().any(|one| one.node == member.name);
    for member in members.iter().filter(|member| !is_configured(member)) {
        let reason = format!(
            "it is {}, and its configuration has no `{}`",
            member.state.as_str(),
            vip.name
        );
        table.row([
            member.name.clone(),
            "no candidate".to_owned(),
            "-".to_owned(),
            "-".to_owned(),
            reason,
        ]);
    }
    let mut text = String::new();
    table.write(&mut text, width);
    if let Some(missing) = &vip.missing_spare {
        writeln!(
            text,
            "\nThere is no spare node: {}.",
            printable(&missing.text())
        )
        .expect("a String takes all");
    }
    if let Some(results) = vip.path_text() {
        writeln!(text, "\nThe path check {}.", printable(&results)).expect("a String takes all");
    }
    text
}

/// A candidate's effective priority as text, with the base priority and the weights that add up to
/// it.
fn priority(candidate: &Candidate) -> String {
    let mut text = candidate.effective_priority.to_string();
    let Some(Explanation {
        base_priority,
        contributions,
        ..
    }) = &candidate.explanation
    else {
        return text;
    };
    if contributions.is_empty() {
        return text;
    }
    write!(text, " = {base_priority}").expect("a String takes all");
    for contribution in contributions {
        let sign = if contribution.points < 0 { '-' } else { '+' };
        let points = contribution.points.unsigned_abs();
        let name = printable(&contribution.name);
        let part = match contribution.reach {
            Some(Reach { reached, total }) => format!(": reaches {reached} of {total} backends"),
            None => String::new(),
        };
        write!(text, " {sign} {points} ({name}{part})").expect("a String takes all");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::pair;
    use crate::status::{Contribution, MemberState};

    #[test]
    fn each_node_has_a_line_with_role_priority_and_reason_in_the_order_of_the_places() {
        let mut status = pair();
        let explanation = |place, points, reason: &str| {
            let contributions = vec![Contribution {
                name: "myweb".to_owned(),
                points,
                reach: None,
            }];
            Some(Explanation {
                base_priority: 101,
                contributions,
                place,
                faults: place as u8,
                reason: reason.to_owned(),
                ..Explanation::default()
            })
        };
        let vip = &mut status.vips[0];
        vip.candidates[0].explanation = explanation(0, 2, "it is the best");
        vip.candidates.insert(
            0,
            Candidate {
                node: "ha3".to_owned(),
                effective_priority: 91,
                eligible: false,
                explanation: explanation(1, -10, "it is draining"),
                ..Candidate::default()
            },
        );
        status.members[1].state = MemberState::Dead;
        assert_eq!(
            render(&status.vips[0], &status.members, usize::MAX),
            "\
NODE  ROLE          FAULTS  PRIORITY               REASON
ha1   holder        0       103 = 101 + 2 (myweb)  it is the best
ha3   no candidate  1       91 = 101 - 10 (myweb)  it is draining
ha2   no candidate  -       -                      it is dead, and its configuration has no `vi_1`
"
        );
    }
}

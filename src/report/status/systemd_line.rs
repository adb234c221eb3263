//! A node's status as one line for `systemctl status`.

use super::model::Summary;
use chinthe_config::printable;
use chinthe_core::{AdminState, VipState};

/// One line with the role of the node and the most urgent problem.
pub fn systemd_line(status: &Summary) -> String {
    /// More VIPs than this are counted instead of named.
    const MAX_NAMES: usize = 3;

    let roles = [
        (VipState::Active, "holds"),
        (VipState::Backup, "is backup for"),
        (VipState::Initialize, "can't hold"),
    ];
    let roles = roles.into_iter().filter_map(|(state, role)| {
        let names: Vec<&str> = status
            .vips
            .iter()
            .filter(|(_, own)| *own == state)
            .map(|(name, _)| name.as_str())
            .collect();
        match names.len() {
            0 => None,
            1..=MAX_NAMES => Some(format!("{role} {}", names.join(", "))),
            count => Some(format!("{role} {count} VIPs")),
        }
    });
    let role = if status.is_witness {
        "is a witness".to_owned()
    } else if status.vips.is_empty() {
        "runs without VIPs".to_owned()
    } else {
        roles.collect::<Vec<_>>().join(" and ")
    };
    let admin = match status.admin {
        AdminState::Ready => String::new(),
        other => format!(" ({})", other.as_str()),
    };
    let problem = status
        .problems
        .iter()
        .find(|problem| problem.kind.degrades());
    let problem = problem
        .map(|problem| {
            // `systemctl status` shows the line to each user.
            let mut problem = problem.clone();
            problem.conceal(&status.node, &|_| false);
            format!("; degraded: {}", problem.message)
        })
        .unwrap_or_default();
    // Limit the length, because systemd ignores a notification of more than 4096 bytes.
    printable(&format!("{} {role}{admin}{problem}", status.node))
        .chars()
        .take(500)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Problem;
    use crate::status::tests::{pair, report};

    #[test]
    fn the_role_names_the_vips_and_the_most_urgent_problem() {
        let mut status = pair();
        assert_eq!(systemd_line(&status.clone().into()), "ha1 holds vi_1");
        status.vips.extend(vec![
            crate::status::Vip {
                state: VipState::Backup,
                ..status.vips[0].clone()
            };
            4
        ]);
        assert_eq!(
            systemd_line(&status.clone().into()),
            "ha1 holds vi_1 and is backup for 4 VIPs"
        );
        status.vips.truncate(1);
        status.vips[0].state = VipState::Initialize;
        status.members[0].admin = Some(AdminState::Drain);
        report(
            &mut status,
            [Problem::MemberLost {
                is_named: true,
                member: "ha2".into(),
            }],
        );
        assert_eq!(
            systemd_line(&status.clone().into()),
            "ha1 can't hold vi_1 (drain); degraded: `ha2` is unreachable"
        );
    }
}

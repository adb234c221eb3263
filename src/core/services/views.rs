//! The results of the members' health checks of one backend.

use crate::model::{MemberId, Verdict};

/// The health of one backend (up, down or unknown), as each member's own checks have found it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberVerdicts {
    /// Ordered by member. Each backend has this list, and a map would take three times the memory.
    verdicts: Vec<(MemberId, Verdict)>,
}

impl MemberVerdicts {
    /// Stores the result of a member's health checks of the backend.
    pub fn set_verdict(&mut self, member: MemberId, verdict: Verdict) {
        match self.position(member) {
            Ok(at) => self.verdicts[at].1 = verdict,
            Err(at) => {
                self.verdicts.reserve_exact(1);
                self.verdicts.insert(at, (member, verdict));
            }
        }
    }

    fn position(&self, member: MemberId) -> Result<usize, usize> {
        self.verdicts.binary_search_by_key(&member, |(id, _)| *id)
    }

    /// Removes the result of a member's health checks of the backend.
    pub fn remove(&mut self, member: MemberId) {
        self.verdicts.retain(|(id, _)| *id != member);
    }

    /// The result of a member's health checks of the backend; `Unknown` if there is none.
    pub fn get(&self, member: MemberId) -> Verdict {
        let verdict = self.position(member).map(|at| self.verdicts[at].1);
        verdict.unwrap_or_default()
    }

    /// All members that have reported the backend's health, each with its result.
    pub fn iter(&self) -> impl Iterator<Item = (MemberId, Verdict)> {
        self.verdicts.iter().copied()
    }

    /// A copy with only the health check results of the members for which `keep` returns true.
    #[must_use]
    pub fn filter_members(&self, keep: impl Fn(MemberId) -> bool) -> Self {
        let mut copy = self.clone();
        copy.verdicts.retain(|(member, _)| keep(*member));
        copy
    }

    /// How many members have this result of their health checks of the backend.
    pub fn count(&self, verdict: Verdict) -> usize {
        self.iter().filter(|(_, own)| *own == verdict).count()
    }

    /// Whether the backend is up for one member and down for another.
    pub fn is_disputed(&self) -> bool {
        self.count(Verdict::Down) > 0 && self.count(Verdict::Up) > 0
    }

    /// The verdict of the majority of the members that know the backend's health. A tie is up: a
    /// member that reaches the backend proves that it works, while the others may have lost their
    /// own network.
    pub fn majority_verdict(&self) -> Verdict {
        match (self.count(Verdict::Up), self.count(Verdict::Down)) {
            (0, 0) => Verdict::Unknown,
            (up, down) if up >= down => Verdict::Up,
            _fewer_up => Verdict::Down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_verdicts_of_selected_members_count() {
        let mut all = MemberVerdicts::default();
        for (member, verdict) in [(1, Verdict::Up), (2, Verdict::Up), (3, Verdict::Down)] {
            all.set_verdict(MemberId(member), verdict);
        }
        assert_eq!(all.majority_verdict(), Verdict::Up);
        let selected = all.filter_members(|member| member == MemberId(3));
        assert_eq!(
            (selected.majority_verdict(), selected.iter().count()),
            (Verdict::Down, 1)
        );
    }

    #[test]
    fn the_majority_decides_and_a_tie_is_up() {
        for (letters, agreed) in [
            ("", Verdict::Unknown),
            ("??", Verdict::Unknown),
            ("?D", Verdict::Down),
            ("U", Verdict::Up),
            ("UD", Verdict::Up),
            ("UDD", Verdict::Down),
            ("UDD?", Verdict::Down),
            ("UUD", Verdict::Up),
        ] {
            let mut views = MemberVerdicts::default();
            for (member, letter) in letters.chars().enumerate() {
                let verdict = match letter {
                    'U' => Verdict::Up,
                    'D' => Verdict::Down,
                    _ => Verdict::Unknown,
                };
                views.set_verdict(MemberId(member as u64), verdict);
            }
            assert_eq!(views.majority_verdict(), agreed, "{letters}");
        }
    }
}

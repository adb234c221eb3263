//! The order of the nodes' configuration files by age: which of two different files is the newer
//! one.
//!
//! Each reload of another text gives that file the next *generation*, a logical clock (Lamport,
//! 1978). Nodes advertise the generations that they know while they differ. So a starting node
//! learns the age of its file from the others, and no clock and no disk is used.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::model::{FileGeneration, Time};
use chinthe_election::members::Members;

/// For how many configuration files a node remembers the generation (logical age), besides its own
/// file. The age of an older file is unknown.
const MOST_FILES: usize = 16;

/// The first bytes of a configuration's digest.
type Digest = [u8; 8];

/// The generations of this node's configuration file, and of those that the cluster has run lately.
/// A generation is a logical clock: the file with the higher one was reloaded later.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigGenerations {
    /// The digest of this node's configuration file. `None` until it is first recorded.
    own: Option<Digest>,
    /// The digests and generations of the known configuration files, the newest first. Empty until
    /// some node reloads a changed file.
    known: Vec<FileGeneration>,
}

impl ConfigGenerations {
    /// Records the digest of the configuration file that this node runs. Only a reload of a
    /// different text makes a file the newest one, also a reload back to an earlier text. A start
    /// doesn't.
    pub(crate) fn record_own_config(&mut self, file: Digest) {
        let Some(before) = self.own.replace(file) else {
            return;
        };
        if before == file {
            return;
        }
        if self.generation_of(before).is_none() {
            self.make_newest(before);
        }
        self.make_newest(file);
    }

    fn make_newest(&mut self, file: Digest) {
        let generation = self.newest_generation().saturating_add(1);
        self.merge_generations(&[FileGeneration { file, generation }]);
    }

    /// Merges the generations (logical ages) of configuration files, such as those that a member
    /// advertises, into the known ones. Returns whether that has changed anything.
    pub(crate) fn merge_generations(&mut self, generations: &[FileGeneration]) -> bool {
        if generations.is_empty() {
            return false;
        }
        let mut all = [&self.known, generations].concat();
        all.sort_unstable_by_key(|one| (Reverse(one.generation), one.file));
        let before = std::mem::take(&mut self.known);
        for one in all {
            let has_room = self.known.len() < MOST_FILES || Some(one.file) == self.own;
            if has_room && self.generation_of(one.file).is_none() {
                self.known.push(one);
            }
        }
        self.known != before
    }

    pub(super) fn generation_of(&self, file: Digest) -> Option<u32> {
        let known = self.known.iter().find(|one| one.file == file);
        known.map(|one| one.generation)
    }

    /// The highest generation (logical clock of reloads) of all known configuration files; 0 if
    /// none is known.
    pub(crate) fn newest_generation(&self) -> u32 {
        self.known.first().map_or(0, |one| one.generation)
    }

    /// Whether the configuration file with the digest `file` is older than the one with the digest
    /// `other`. False if the age of either is unknown.
    pub(crate) fn is_older(&self, file: Digest, other: Digest) -> bool {
        match (self.generation_of(file), self.generation_of(other)) {
            (Some(generation), Some(other)) => generation < other,
            _ => false,
        }
    }

    /// The generations (logical ages) of configuration files for this node's advertisement. Empty
    /// while all running nodes have the same file and the same newest generation.
    pub(crate) fn generations_to_advertise(
        &self,
        members: &Members,
        now: Time,
    ) -> Vec<FileGeneration> {
        let all_agree = members.alive_or_suspect(now).all(|(_, member)| {
            let theirs = member.advertisement();
            Some(theirs.config) == self.own
                && theirs.extension.newest_generation == self.newest_generation()
        });
        if all_agree {
            Vec::new()
        } else {
            self.known.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that starts with the first file, and reloads the others. Each letter is a file.
    fn after(files: &str) -> ConfigGenerations {
        let mut known = ConfigGenerations::default();
        files
            .bytes()
            .for_each(|file| known.record_own_config([file; 8]));
        known
    }

    #[test]
    fn only_a_reload_of_another_text_makes_a_file_newer() {
        for (own, other, older) in [
            ("a", "b", None),
            ("aa", "b", None),
            ("a", "ab", Some('a')),
            ("b", "ab", Some('a')),
            ("aba", "ab", Some('b')),
            ("b", "aba", Some('b')),
            ("ca", "cb", None),
            ("a", "abcdefghijklmnopqrstuvwxyzb", None),
        ] {
            let mut files = after(own);
            files.merge_generations(&after(other).known);
            let found = [('a', 'b'), ('b', 'a')]
                .into_iter()
                .find(|(file, other)| files.is_older([*file as u8; 8], [*other as u8; 8]));
            assert_eq!(found.map(|(file, _)| file), older, "{own}, {other}");
            assert!(files.known.len() <= MOST_FILES + 1);
        }
    }
}

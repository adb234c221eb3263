//! What a section uses from the other sections and from the host.

use super::syntax::Section;
use crate::input::host::Host;
use crate::input::line::Line;

/// What servers use from outside their own section.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'s> {
    pub(super) host: Host<'s>,
    /// The sections that are neither proxies nor their defaults.
    pub(super) sections: &'s [Section],
}

impl<'s> Surroundings<'s> {
    /// The lines of all sections of a kind.
    pub(super) fn lines(self, kind: &'s str) -> impl Iterator<Item = (&'s Line, &'s Line)> {
        let sections = self
            .sections
            .iter()
            .filter(move |section| section.header.word(0) == kind);
        sections.flat_map(|section| section.lines.iter().map(|line| (&section.header, line)))
    }

    /// The value of a keyword in `global`.
    pub(super) fn global(self, keyword: &str) -> Option<&'s str> {
        self.lines("global")
            .filter(|(_, line)| line.word(0) == keyword)
            .last()
            .map(|(_, line)| line.word(1))
    }

    /// The lines of a `resolvers` section that say how long an address stays after it has left DNS.
    pub(super) fn holds_of_lost_addresses(self, name: &str) -> impl Iterator<Item = &'s Line> {
        let lines = self.lines("resolvers");
        lines
            .filter(move |(header, line)| {
                header.word(1) == name && line.word(0) == "hold" && line.word(1) != "valid"
            })
            .map(|(_, line)| line)
    }

    /// The header of a `resolvers` section, if the section names its own name servers.
    pub(super) fn resolvers_with_name_servers(self, name: &str) -> Option<&'s Line> {
        let mut lines = self.lines("resolvers");
        lines
            .find(|(header, line)| header.word(1) == name && line.word(0) == "nameserver")
            .map(|(header, _)| header)
    }
}

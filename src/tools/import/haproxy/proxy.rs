//! `frontend`, `backend` and `listen` sections with the lines that they inherit from `defaults`.
//! haproxy calls them proxies.

use std::collections::HashMap;
use std::rc::Rc;

use super::syntax::Section;
use crate::input::line::Line;
use crate::input::report::{Report, contains};

/// Far more lines than a real `defaults` section has.
const MAX_DEFAULTS: usize = 200;

/// Keywords of which only the last line counts.
const SINGLE: &str = "mode balance maxconn backlog retries default_backend fullconn source cookie hash-type dispatch \
                      monitor-uri http-reuse log-format log-tag description";

/// Options that replace each other: each is another health check.
pub(super) const CHECKS: &str = "tcp-check httpchk ssl-hello-chk smtpchk mysql-check pgsql-check redis-check ldap-check external-check \
                      spop-check";

/// A `frontend`, `backend` or `listen` section.
pub(super) struct Proxy<'s> {
    section: &'s Section,
    defaults: Rc<Vec<&'s Line>>,
}

impl<'s> Proxy<'s> {
    pub(super) fn kind(&self) -> &'s str {
        self.section.header.word(0)
    }

    pub(super) fn name(&self) -> &'s str {
        self.section.header.word(1)
    }

    /// `frontend myweb`.
    pub(super) fn title(&self) -> String {
        format!("{} {}", self.kind(), self.name())
    }

    pub(super) fn header(&self) -> &'s Line {
        &self.section.header
    }

    pub(super) fn has(&self, keyword: &str) -> bool {
        self.section
            .lines
            .iter()
            .any(|line| line.word(0) == keyword)
    }

    pub(super) fn has_servers(&self) -> bool {
        ["server", "server-template", "dispatch"]
            .iter()
            .any(|keyword| self.has(keyword))
    }

    /// Whether `line` is in the section itself, not in its `defaults`.
    pub(super) fn contains(&self, line: &Line) -> bool {
        // A section's `defaults` are above it.
        line.number >= self.section.header.number
    }

    /// The lines that apply: inherited ones, unless the section replaces them, then its own.
    pub(super) fn lines(&self, report: &mut Report) -> Vec<&'s Line> {
        merge(&self.defaults, &self.section.lines, report)
    }
}

/// Whether `section` is a proxy, or has the defaults of proxies.
pub(super) fn is_proxy(section: &Section) -> bool {
    matches!(
        section.header.word(0),
        "defaults" | "frontend" | "backend" | "listen"
    )
}

/// Returns all proxies. Each inherits from the `defaults` that it names, or else from the latest
/// ones.
pub(super) fn inherit<'s>(sections: &'s [Section], report: &mut Report) -> Vec<Proxy<'s>> {
    let mut latest: Rc<Vec<&Line>> = Rc::default();
    let mut named: HashMap<&str, Rc<Vec<&Line>>> = HashMap::new();
    let mut proxies = Vec::new();
    for section in sections {
        let header = &section.header;
        let kind = header.word(0);
        if !is_proxy(section) {
            continue;
        }
        let from = header
            .words
            .iter()
            .position(|word| word.text == "from")
            .map(|at| header.word(at + 1));
        let inherited = match from.map(|name| (name, named.get(name))) {
            Some((_, Some(defaults))) => Rc::clone(defaults),
            Some((name, None)) => {
                let text = format!("`from {name}`: there are no such defaults above this line");
                report.left_out(header.number, text);
                Rc::clone(&latest)
            }
            // Only `defaults NAME from OTHER` inherits.
            None if kind == "defaults" => Rc::default(),
            None => Rc::clone(&latest),
        };
        if kind != "defaults" {
            proxies.push(Proxy {
                section,
                defaults: inherited,
            });
            continue;
        }
        let mut lines = merge(&inherited, &section.lines, report);
        if lines.len() > MAX_DEFAULTS {
            report.left_out(
                lines[MAX_DEFAULTS].number,
                "the lines from here on: there are too many defaults",
            );
            lines.truncate(MAX_DEFAULTS);
        }
        latest = Rc::new(lines);
        if header.word(1) != "from" {
            named.insert(header.word(1), Rc::clone(&latest));
        }
    }
    proxies
}

/// Both groups of lines without those that a later line replaces.
fn merge<'s>(inherited: &[&'s Line], own: &'s [Line], report: &mut Report) -> Vec<&'s Line> {
    let mut lines: Vec<Option<&Line>> = Vec::new();
    let mut latest: HashMap<String, usize> = HashMap::new();
    for line in inherited
        .iter()
        .copied()
        .filter(|line| !is_replaced_rule(line, own))
        .chain(own)
    {
        let is_removal = line.word(0) == "no";
        if is_removal && line.word(1) == "log" {
            for known in &mut lines {
                known.take_if(|known| known.word(0) == "log");
            }
        }
        let previous =
            key(line, usize::from(is_removal)).and_then(|key| latest.insert(key, lines.len()));
        if let Some(replaced) = previous.and_then(|previous| lines[previous].take())
            && previous >= Some(inherited.len())
        {
            let (_, number) = report.locate(line.number);
            report.note(
                replaced.number,
                format!("{}: line {number} replaces it", replaced.quote()),
            );
        }
        lines.push((!is_removal).then_some(line));
    }
    lines.into_iter().flatten().collect()
}

/// Whether an inherited line is a rule of a health check, and the section begins its own list of
/// rules.
fn is_replaced_rule(line: &Line, own: &[Line]) -> bool {
    let is_rule = |line: &Line| {
        matches!(line.word(0), "tcp-check" | "http-check")
            && !matches!(line.word(1), "disable-on-404" | "send-state")
    };
    // `option tcp-check` keeps the inherited rules.
    let begins_list = |own: &Line| {
        is_rule(own) && own.word(0) == line.word(0)
            || line.word(0) == "http-check" && (own.word(0), own.word(1)) == ("option", "httpchk")
    };
    is_rule(line) && own.iter().any(begins_list)
}

/// Lines with the same key replace each other. The keyword is the word at `start`.
fn key(line: &Line, start: usize) -> Option<String> {
    match (line.word(start), line.word(start + 1)) {
        ("option", option) if contains(CHECKS, option) => Some("check".to_owned()),
        ("enabled" | "disabled", _) => Some("disabled".to_owned()),
        (keyword @ ("option" | "timeout"), name) => Some(format!("{keyword} {name}")),
        (keyword, _) => contains(SINGLE, keyword).then(|| keyword.to_owned()),
    }
}

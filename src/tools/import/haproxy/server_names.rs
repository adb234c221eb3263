//! `use_backend` rules about the TLS server name. They become `server_names`.

use std::collections::{HashMap, HashSet};

use chinthe_config::options as key;
use chinthe_config::{HELLO_TIMEOUT, name_key, name_keys_for};

use super::values::parse_duration;
use crate::input::line::Line;
use crate::input::report::{Report, Severity};
use crate::model::options::Options;
use crate::model::value::list;

/// One test of a condition.
#[derive(Clone)]
enum Test {
    /// The client has sent a TLS hello.
    IsHello,
    Names(Vec<String>),
}

/// The conditions of one frontend.
pub(super) struct Conditions<'s> {
    /// The words of the `acl` lines after their name.
    acls: HashMap<&'s str, Vec<Vec<&'s str>>>,
}

impl<'s> Conditions<'s> {
    pub(super) fn new(lines: &[&'s Line]) -> Self {
        let mut acls = HashMap::<_, Vec<_>>::new();
        for line in lines.iter().filter(|line| line.word(0) == "acl") {
            acls.entry(line.word(1))
                .or_default()
                .push(line.after(2).collect());
        }
        Self { acls }
    }

    /// The names for which each of the `rules` is the first that applies, by line number. `None` if a
    /// rule tests anything else. The rules must be in the order of the file.
    pub(super) fn names_of(
        &self,
        rules: &[&Line],
        report: &mut Report,
    ) -> Option<HashMap<usize, Vec<String>>> {
        let mut earlier = HashSet::new();
        let mut all = HashMap::new();
        let mut remarks = Vec::new();
        let mut used_acls = HashSet::new();
        for rule in rules {
            let words: Vec<&str> = rule.after(2).collect();
            // An ACL's names belong to its first rule. Reading them for each rule would take quadratic time.
            let mut names = if used_acls.insert(words.clone()) {
                self.names_in(&words)?
            } else {
                Vec::new()
            };
            if !Options::default().set(key::SERVICE_SERVER_NAMES, list(&names)) && !names.is_empty()
            {
                return None;
            }
            // haproxy takes the first rule that matches, and chinthe the most specific name.
            let count = names.len();
            names.retain(|name| !name_keys_for(name_key(name)).any(|key| earlier.contains(key)));
            if names.len() < count.max(1) {
                remarks.push(*rule);
            }
            names.retain(|name| earlier.insert(name_key(name).to_owned()));
            all.insert(rule.number, names);
        }
        for rule in remarks {
            rule.remark(
                Severity::Note,
                "an earlier rule takes some or all of these names",
                report,
            );
        }
        Some(all)
    }

    fn names_in(&self, condition: &[&str]) -> Option<Vec<String>> {
        let ["if", terms @ ..] = condition else {
            return None;
        };
        let mut names = Vec::new();
        for alternative in terms.split(|word| matches!(*word, "or" | "OR" | "||")) {
            let mut tests = self.read_tests(alternative)?;
            tests.retain(|test| !matches!(test, Test::IsHello));
            let [Test::Names(more)] = &tests[..] else {
                return None;
            };
            names.extend_from_slice(more);
        }
        Some(names)
    }

    /// Reads the tests that all have to be true.
    fn read_tests(&self, mut words: &[&str]) -> Option<Vec<Test>> {
        let mut tests = Vec::new();
        while let [first, rest @ ..] = words {
            words = rest;
            tests.push(if *first == "{" {
                let end = rest.iter().position(|word| *word == "}")?;
                words = &rest[end + 1..];
                read_test(&rest[..end])?
            } else {
                // One of the lines of an ACL has to be true.
                let mut lines = self.acls.get(first)?.iter().map(|line| read_test(line));
                let first = lines.next()??;
                lines.try_fold(first, |all, next| match (all, next?) {
                    (Test::Names(mut all), Test::Names(next)) => {
                        all.extend(next);
                        Some(Test::Names(all))
                    }
                    _ => None,
                })?
            });
        }
        Some(tests)
    }

    /// Removes the `tcp-request content` rules that have no effect on a client with a TLS hello.
    pub(super) fn for_tls_clients(&self, lines: &[&'s Line]) -> Vec<&'s Line> {
        let mut is_accepted = false;
        let mut kept = lines.to_vec();
        kept.retain(|line| {
            let words: Vec<&str> = line.after(0).collect();
            let [
                "tcp-request",
                "content",
                action @ ("accept" | "reject"),
                condition @ ..,
            ] = &words[..]
            else {
                return true;
            };
            let applies = self.applies_to_tls_clients(condition);
            is_accepted |= *action == "accept" && applies == Some(true);
            !is_accepted && applies != Some(false)
        });
        kept
    }

    /// `None` if the condition tests more than whether there is a hello.
    fn applies_to_tls_clients(&self, condition: &[&str]) -> Option<bool> {
        let [word @ ("if" | "unless"), first, rest @ ..] = condition else {
            return None;
        };
        let mut words = [&[first.trim_start_matches('!')], rest].concat();
        words.retain(|word| !word.is_empty());
        matches!(self.read_tests(&words)?[..], [Test::IsHello])
            .then_some((*word == "if") != first.starts_with('!'))
    }
}

fn read_test(words: &[&str]) -> Option<Test> {
    let (fetch, mut patterns) = words.split_first()?;
    match (fetch.strip_suffix(",lower").unwrap_or(fetch), patterns) {
        ("req.ssl_hello_type" | "req_ssl_hello_type", ["1"] | ["eq", "1"]) => {
            return Some(Test::IsHello);
        }
        ("req.ssl_sni" | "req_ssl_sni", _) => {}
        _ => return None,
    }
    let mut method = "str";
    loop {
        patterns = match patterns {
            ["-i" | "--", rest @ ..] => rest,
            ["-m", given, rest @ ..] => {
                method = given;
                rest
            }
            _ => break,
        };
    }
    let mut names = Vec::new();
    for pattern in patterns {
        // `*` is an ordinary character for haproxy, and `-` begins another flag.
        if pattern.contains('*') || pattern.starts_with('-') {
            return None;
        }
        let name = pattern.trim_end_matches('.').to_ascii_lowercase();
        match method {
            "str" => names.push(name),
            "end" if name.starts_with('.') => names.push(format!("*{name}")),
            // `example.org` also matches `badexample.org`, which is hardly ever intended.
            "end" if name.contains('.') => names.extend([format!("*.{name}"), name]),
            _ => return None,
        }
    }
    (!names.is_empty()).then_some(Test::Names(names))
}

/// Reports what changes for a frontend whose `rules` have become `server_names`.
pub(super) fn report_differences(lines: &[&Line], rules: &[&Line], report: &mut Report) {
    let delay = lines
        .iter()
        .rfind(|line| line.after(0).take(2).eq(["tcp-request", "inspect-delay"]));
    let time = delay.and_then(|line| parse_duration(line.after(0).nth(2)?));
    if let Some(line) = delay.filter(|_| time.is_some_and(|time| time < HELLO_TIMEOUT)) {
        let reason = "chinthe waits 5 s for a client's first bytes; give a protocol in which the server speaks first a port of its own";
        line.remark(Severity::ToDo, reason, report);
    }
    if let Some(rule) = rules.first().filter(|_| delay.is_none()) {
        let reason = "now applies to all clients; without `tcp-request inspect-delay`, haproxy doesn't wait for their names";
        rule.remark(Severity::Repaired, reason, report);
    }
    for line in lines {
        let words: Vec<&str> = line.after(0).collect();
        for test in words.split(|word| *word == "}") {
            if let Some(at) = test.iter().position(|word| word.contains("ssl_sni")) {
                report_patterns(line, &test[at + 1..], report);
            }
        }
    }
}

/// Reports the patterns that match other names as `server_names`. `words` has them and their flags.
fn report_patterns(line: &Line, words: &[&str], report: &mut Report) {
    let method = words.iter().position(|word| *word == "-m").map(|at| at + 1);
    let is_suffix = method.is_some_and(|at| words.get(at) == Some(&"end"));
    for (at, pattern) in words.iter().enumerate() {
        if Some(at) == method || pattern.starts_with('-') {
            continue;
        }
        if is_suffix && !pattern.starts_with('.') {
            let reason = "matches whole labels only: this domain, and the names below it; add other names with this ending to `server_names`";
            line.remark(Severity::LeftOut, reason, report);
        }
        if !words.contains(&"-i") && pattern.contains(|c: char| c.is_ascii_uppercase()) {
            let reason = "letter case no longer counts, so the rule now applies to clients that send the name in lower case, as most do";
            line.remark(Severity::LeftOut, reason, report);
        }
    }
}

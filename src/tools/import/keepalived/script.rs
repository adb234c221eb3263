//! `vrrp_script`, and the commands that replace keepalived's other ways to watch something.

use std::time::Duration;

use chinthe_model::Weight;

use super::file::Script;
use super::values::{parse_seconds, parse_weight};
use crate::input::line::Line;
use crate::input::report::Severity::{Decide, LeftOut, Note};
use crate::input::report::{Report, contains};
use crate::input::words::{Format, Word, split_words};

/// The keywords of a script that are converted. No other one is read.
pub(super) const SETTINGS: &str = "script interval timeout weight rise fall";

/// Reads one script. Returns `None` if it has no name or no command.
pub(super) fn read(block: &Line, report: &mut Report) -> Option<Script> {
    let mut script = empty(block.argument(), block.number);
    for statement in block.children() {
        let argument = statement.argument();
        let is_valid = match Some(statement.keyword())
            .filter(|keyword| contains(SETTINGS, keyword))
            .unwrap_or_default()
        {
            "script" => {
                script.command = read_reported_command(statement, report);
                true
            }
            "interval" => set(&mut script.interval, parse_seconds(argument)),
            "timeout" => set(&mut script.timeout, parse_seconds(argument).map(Some)),
            "weight" => set(&mut script.weight, parse_weight(&statement.words[1..])),
            "rise" => set(&mut script.rise, parse_count(argument)),
            "fall" => set(&mut script.fall, parse_count(argument)),
            _ => {
                let table = &[
                    (Note, "checks run as the daemon's user", "user"),
                    (
                        Note,
                        "not needed; a check without a result does not change the priority",
                        "init_fail",
                    ),
                ];
                statement.report_unconverted(table, report);
                true
            }
        };
        if !is_valid {
            statement.remark(LeftOut, "invalid value", report);
        }
    }
    if let Some(line) = block
        .children()
        .iter()
        .find(|line| line.keyword() == "init_fail" && script.rise > 1)
    {
        report.left_out(
            line.number,
            "`init_fail`: after a start, the first success is enough, without `rise`",
        );
    }
    if script.name.is_empty() || script.command.is_empty() {
        block.remark(LeftOut, "it has no name or no command", report);
        return None;
    }
    Some(script)
}

/// The keywords for commands at transitions. The options of a VIP have the same names.
pub(super) const NOTIFY: [&str; 5] = [
    "notify",
    "notify_master",
    "notify_backup",
    "notify_fault",
    "notify_stop",
];

/// Reads one of [`NOTIFY`]. Returns the keyword with its command.
pub(super) fn read_notify(statement: &Line, report: &mut Report) -> Option<(String, Vec<String>)> {
    // Further words are user and group.
    let (command, is_in_shell) = read_command(statement.words.get(1..2).unwrap_or_default());
    if is_in_shell {
        statement.remark(LeftOut, IN_SHELL, report);
    }
    if command.is_empty() {
        statement.remark(LeftOut, "it has no command", report);
        return None;
    }
    if statement
        .words
        .iter()
        .skip(2)
        .any(|word| word.text != "root")
    {
        let reason = "now always runs, as the daemon's user; keepalived reads the words after the command as user and group, and runs nothing if they don't exist";
        statement.remark(LeftOut, reason, report);
    }
    // No analysis shows that a script works without root, and many scripts end with 0 although a
    // step has failed.
    let reason = "now runs as the daemon's user, which can't start services or write below /var; if it needs root, run it through `chinthe-notify@.service` (\"Commands that need root\" in guide/notify.md)";
    statement.remark(Decide, reason, report);
    Some((statement.keyword().to_owned(), command))
}

/// `track_interface`: succeeds while the interface has a link.
pub(super) fn of_interface(interface: &str, line: usize) -> Script {
    Script {
        watched: Some(("interface", interface.to_owned())),
        ..empty(&format!("interface-{interface}"), line)
    }
}

/// `vrrp_track_process`: succeeds while the process runs. `vrrp_track_file`: reads a number.
/// Returns `None` if it names neither.
pub(super) fn of_process_or_file(block: &Line, report: &mut Report) -> Option<Script> {
    let is_file = block.keyword().ends_with("file");
    let mut script = empty(block.argument(), block.number);
    // keepalived adds the number in the file, multiplied by the weight.
    script.weight.weight = is_file.into();
    for statement in block.children() {
        let argument = statement.argument().to_owned();
        match statement.keyword() {
            "process" if !is_file && statement.words.len() == 2 && !argument.is_empty() => {
                script.watched = Some(("process", argument));
            }
            "file" if is_file && !argument.is_empty() => script.watched = Some(("file", argument)),
            "init_file"
                if is_file && statement.words.len() <= 2 && matches!(&*argument, "" | "0") =>
            {
                report.note(
                    statement.number,
                    "`init_file`: not needed, a missing file counts as 0",
                );
            }
            "weight" if set(&mut script.weight, parse_weight(&statement.words[1..])) => {}
            _ => statement.remark(LeftOut, "not supported", report),
        }
    }
    if script.name.is_empty() || script.watched.is_none() {
        block.remark(LeftOut, "it has no name, or nothing to track", report);
        return None;
    }
    Some(script)
}

/// A script without a command, with keepalived's defaults.
fn empty(name: &str, line: usize) -> Script {
    Script {
        name: name.to_owned(),
        line,
        command: Vec::new(),
        watched: None,
        interval: Duration::from_secs(1),
        timeout: None,
        rise: 1,
        fall: 1,
        weight: Weight {
            weight: 0,
            reverse: false,
        },
    }
}

/// Sets `target` if there is a value. Returns whether there is.
fn set<T>(target: &mut T, value: Option<T>) -> bool {
    value.map(|value| *target = value).is_some()
}

fn parse_count(text: &str) -> Option<u32> {
    text.parse().ok().filter(|count| (1..=1000).contains(count))
}

/// Splits a command as keepalived does: a quoted command is split again, and quotes in it have
/// their usual meaning.
fn split_command(words: &[Word]) -> Vec<String> {
    let Some((command, arguments)) = words.split_first() else {
        return Vec::new();
    };
    let words = split_words(&command.text, Format::Command)
        .into_iter()
        .chain(arguments.iter().cloned());
    // chinthe doesn't accept empty arguments.
    words
        .map(|word| word.text.replace('\0', ""))
        .filter(|word| !word.is_empty())
        .collect()
}

const IN_SHELL: &str = "now runs in a shell, which its special characters need; keepalived passes them to the program as arguments";

/// The command after a keyword. A shell is reported, because the result can then differ.
pub(super) fn read_reported_command(statement: &Line, report: &mut Report) -> Vec<String> {
    let (command, is_in_shell) = read_command(&statement.words[1..]);
    if is_in_shell {
        statement.remark(LeftOut, IN_SHELL, report);
    } else if statement.words.len() > 2 {
        let reason =
            "the command now gets its arguments; keepalived ignores those outside its quotes";
        statement.remark(LeftOut, reason, report);
    }
    command
}

/// The command of a script. Returns whether it runs in a shell, which keepalived doesn't start, but
/// its author expected.
fn read_command(words: &[Word]) -> (Vec<String>, bool) {
    let command = split_command(words);
    let is_shell = |program: &String| matches!(file_name(program), "sh" | "bash" | "dash" | "ash");
    let needs_shell =
        command.iter().any(|word| is_shell_syntax(word)) && !command.first().is_some_and(is_shell);
    if !needs_shell || checks_process(&command) {
        return (command, false);
    }
    let text = words
        .iter()
        .map(|word| word.text.replace('\0', ""))
        .collect::<Vec<_>>()
        .join(" ");
    // Debian's /bin/sh has other meanings for these, or none. With `&>` it runs the command in the
    // background.
    let needs_bash = [
        "/dev/tcp/",
        "/dev/udp/",
        "&>",
        ">& ",
        ">&/",
        "|&",
        "[[",
        "<<<",
        "<(",
        "==",
        "$'",
    ];
    let shell = if needs_bash.iter().any(|syntax| text.contains(syntax)) {
        "/bin/bash"
    } else {
        "/bin/sh"
    };
    (vec![shell.to_owned(), "-c".to_owned(), text], true)
}

/// Replaces a signal that only checks a process. Only root may send signals to the processes of
/// other users.
///
/// The result is `None` if the script stays as it is. Otherwise it has whether the replacement
/// finds the same processes.
pub(crate) fn without_signal(script: &Script) -> Option<(Script, bool)> {
    let name = checked_process(&script.command)?;
    let words: Vec<&str> = script
        .command
        .iter()
        .flat_map(|word| word.split_whitespace())
        .collect();
    let program = words
        .iter()
        .map(|word| file_name(word))
        .find(|word| matches!(*word, "killall" | "pkill" | "kill"))?;
    let has_only = |options: &str| {
        words
            .iter()
            .all(|word| !word.starts_with('-') || contains(options, word))
    };
    let mut replaced = script.clone();
    // For pkill, the name is a regular expression for the 15 bytes that the kernel stores, or for a
    // part of them.
    let is_plain = name.len() <= 15
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let is_whole = program != "pkill" || words.contains(&name.as_str());
    if program == "pkill" && !words.contains(&"-x") && !words.contains(&"--exact") {
        replaced.command = vec!["pgrep".to_owned(), name];
    } else if program == "pkill" && !is_plain {
        replaced.command = vec!["pgrep".to_owned(), "-x".to_owned(), name];
    } else {
        replaced.command = Vec::new();
        replaced.watched = Some(("process", name));
    }
    // The name of a file with a process id is only a guess for the name of the process.
    Some((
        replaced,
        program != "kill" && is_whole && has_only("-0 -s -c -q -x -e --quiet --exact --signal"),
    ))
}

/// Whether a word has a meaning only in a shell.
fn is_shell_syntax(word: &str) -> bool {
    matches!(word, "|" | "||" | "&&" | ";" | "!" | "[[")
        || ["<", ">", "1>", "2>", "&>"]
            .iter()
            .any(|redirection| word.starts_with(redirection))
        || word.contains('`')
        || word.contains("$(")
        || word.ends_with(';')
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The process whose existence is all that a command checks, as in `killall -0 haproxy`.
fn checked_process(command: &[String]) -> Option<String> {
    // Also splits the argument of `/bin/sh -c "…"`.
    let is_separator = |c: char| c.is_whitespace() || "`$();&|\"'".contains(c);
    let words = command
        .iter()
        .flat_map(|word| word.split(is_separator))
        .filter(|word| !word.is_empty());
    let mut words =
        words.skip_while(|word| matches!(file_name(word), "sh" | "bash" | "-c" | "env" | "sudo"));
    let program = file_name(words.next()?);
    let arguments: Vec<&str> = words.collect();
    let has = |argument: &str| arguments.contains(&argument);
    // The exit status can then be another one than that of the program.
    let has_other_result = command.iter().any(|word| word.contains("&&"))
        || arguments.windows(2).any(|pair| pair == ["exit", "0"]);
    let only_checks = !has_other_result
        && match program {
            "pidof" => true,
            // With `-f` it searches in whole command lines.
            "pgrep" => !has("-f"),
            // Other signals end the process.
            "killall" | "pkill" | "kill" => !has("-f") && (has("-0") || has("0")),
            "systemctl" => has("is-active") || has("status"),
            _ => false,
        };
    let is_name = |word: &&&str| {
        let is_number = word.bytes().all(|b| b.is_ascii_digit());
        !word.starts_with('-')
            && !word.contains('>')
            && !is_number
            && !matches!(**word, "cat" | "exit" | "is-active" | "status")
    };
    let mut names = arguments.iter().filter(is_name);
    let name = file_name(names.next()?);
    let name = name.trim_end_matches(".pid").trim_end_matches(".service");
    (only_checks && !name.is_empty() && names.next().is_none()).then(|| name.to_owned())
}

/// Whether a command only checks that a process exists.
pub(crate) fn checks_process(command: &[String]) -> bool {
    checked_process(command).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command of a script in quotes.
    fn convert(text: &str) -> Vec<String> {
        let word = Word {
            text: text.to_owned(),
            is_quoted: true,
            has_typographic_quotes: false,
        };
        let (command, _) = read_command(&[word]);
        match without_signal(&Script {
            command: command.clone(),
            ..empty("", 0)
        }) {
            Some((
                Script {
                    watched: Some((key, name)),
                    ..
                },
                _,
            )) => vec![key.to_owned(), name],
            Some((replaced, _)) => replaced.command,
            None => command,
        }
    }

    #[test]
    fn a_signal_that_checks_a_process_becomes_a_check_that_needs_no_root() {
        assert_eq!(convert("pkill -0 haproxy"), ["pgrep", "haproxy"]);
        for command in [
            "killall -0 haproxy",
            "/usr/bin/killall -0 haproxy",
            "killall -s 0 haproxy",
            "pkill -x -0 haproxy",
            "kill -0 `cat /var/run/haproxy.pid`",
            "kill -0 $(cat /run/haproxy.pid)",
            "/bin/sh -c 'killall -0 haproxy'",
            "killall -0 haproxy >/dev/null 2>&1 || exit 1",
        ] {
            assert_eq!(convert(command), ["process", "haproxy"], "{command}");
        }
    }

    #[test]
    fn other_checks_of_a_process_are_recognized_and_stay() {
        for command in [
            "pidof haproxy",
            "/bin/pidof /usr/sbin/nginx",
            "pgrep -x haproxy",
            "systemctl is-active --quiet haproxy.service",
        ] {
            assert!(checks_process(&convert(command)), "{command}");
            assert_eq!(convert(command).join(" "), command);
        }
    }

    #[test]
    fn commands_that_do_more_than_check_a_process_are_not_changed() {
        for command in [
            "killall haproxy",
            "killall -0 /",
            "/usr/local/bin/check_haproxy.sh",
            "curl -f http://127.0.0.1/haproxy",
            "pgrep -f haproxy.cfg",
            "systemctl restart haproxy",
        ] {
            assert!(!checks_process(&convert(command)), "{command}");
            assert_eq!(convert(command).join(" "), command);
        }
        assert!(!checks_process(&[]));
    }

    #[test]
    fn quotes_inside_a_quoted_command_keep_words_together() {
        assert_eq!(convert("/bin/sh -c 'exit 0'"), ["/bin/sh", "-c", "exit 0"]);
        assert_eq!(
            convert(r#"/bin/check "two words" a\ b"#),
            ["/bin/check", "two words", "a b"]
        );
    }

    #[test]
    fn special_characters_of_a_shell_get_a_shell() {
        assert_eq!(
            convert("ping -c 1 gw | grep -q ttl"),
            ["/bin/sh", "-c", "ping -c 1 gw | grep -q ttl"]
        );
        assert_eq!(
            convert("</dev/tcp/127.0.0.1/80"),
            ["/bin/bash", "-c", "</dev/tcp/127.0.0.1/80"]
        );
        assert_eq!(
            convert("false &>/dev/null"),
            ["/bin/bash", "-c", "false &>/dev/null"]
        );
        assert_eq!(
            convert("curl -f http://a/?b&c"),
            ["curl", "-f", "http://a/?b&c"]
        );
    }
}

//! The language of lab scripts and interactive commands: one action per line.

use std::time::Duration;

use strum::EnumString;

use chinthe_config::{Invisible, parse_duration, printable};

/// A file with more invalid lines is no script.
const MOST_ERRORS: usize = 100;

/// The script of `--script demo` with `--config`. Unlike the demo, it works with any configuration.
pub(crate) const FAILOVERS: &str = "\
say Two daemons share one virtual IP; a client opens a new connection to it every 4 ms.
expect answer within 20s
expect holder ha1 within 20s
say First, the daemon that holds it is killed.
kill holder
expect takeover within 20s
say The daemon starts again, and the VIP returns.
start victim
expect holder victim within 20s
say Now the holder's network cable is pulled.
unplug holder
expect takeover within 20s
";

/// The script of `--script survive`. Its time limits leave room for a slow machine, and for a
/// kernel without the fence.
pub(crate) const SURVIVE: &str = "\
say The kernel of two nodes forwards the connections of one virtual IP.
expect answer within 20s
expect holder ha1 within 20s
connect 50
expect progress within 20s
say 50 clients download, upload and talk to servers, or are silent. Now the holder loses its power.
poweroff holder
expect takeover within 20s
expect progress within 20s
say It comes back without any memory, and gets the VIP.
poweron victim
expect holder victim within 20s
expect progress within 20s
say Now daemon and guard of the holder are killed.
killall holder
expect takeover within 20s
expect progress within 20s
";

/// The number of nodes that [`SCALE`] needs.
pub(crate) const SCALE_NODES: usize = 4;

pub(crate) const SCALE: &str = "\
say All nodes serve one virtual IP. The holder spreads new connections over them.
expect shares all within 20s
term ha4
expect end of ha4 within 20s
expect shares without ha4 within 20s
connect 200
expect progress within 20s
say 200 clients download, upload and talk to servers, or are silent. Now a node joins.
start ha4
expect shares all within 20s
expect progress within 20s
say The holder leaves for maintenance. Its connections continue until they end.
drain ha1
expect shares without ha1 within 20s
expect progress within 20s
";

pub(crate) const HELP: &str = "\
\x20 kill NODE       kill -9 of its daemon       start NODE    start its daemon
  killall NODE    also of its guard           term NODE     SIGTERM: stop it
  freeze NODE     SIGSTOP for both            thaw NODE     SIGCONT for both
  poweroff NODE   switch the machine off      poweron NODE  switch it on
  reboot NODE     shut the machine down in an orderly way, and start it again
  unplug MACHINE  pull its network cable      plug MACHINE  plug it in
  stop WEB        stop a web server           start WEB     start it again
  cut FROM TO     drop packets in between     heal FROM TO  end this
  drain MACHINE   take a node or server out   ready MACHINE put it back
  move NODE       move the VIP there          move --home   end the move
  wait 2s         wait                        say TEXT      print a text
  connect 50      open long connections (with `--script survive` or `scale`)
  expect holder NODE within 1s                expect takeover within 1s
  expect answer [from WEB] within 1s          expect progress within 1s
  expect shares all within 1s                 expect shares without NODE within 1s
  expect end of NODE within 1s
`cut holder web1` takes a web server from one node. The VIP leaves it after 15 s.
NODE can also be `holder`, the node that holds the VIP, or `victim`, the machine
of the last action. `drain`, `maint`, `ready` and `move` also take the arguments
of chinthe's own commands, such as `--for 1m`. Not in scripts:
  chinthe …       run a command on the holder, such as `chinthe explain`
  status [NODE]   run `chinthe status` on this node
  machines        list the machines, their logs, and how to get a shell on them
  quit, exit      end the lab and leave nothing behind, as Ctrl-C does
";

/// The commands of chinthe that are also actions, with or without `chinthe` before them.
pub(crate) const OVERRIDES: [&str; 4] = ["drain", "maint", "ready", "move"];

/// The action of a line. The name of a machine can also be `holder` or `victim`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Say(String),
    Wait(Duration),
    Do(Act, String),
    /// Run this command of chinthe with these arguments. The first one can be a machine.
    Command(String, Vec<String>),
    /// Open this many connections that stay open.
    Connect(usize),
    Cut {
        from: String,
        to: String,
    },
    Heal {
        from: String,
        to: String,
    },
    Expect(Expectation, Duration),
}

/// An action on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString)]
#[cfg_attr(test, derive(strum::Display, strum::VariantArray))]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Act {
    Kill,
    KillAll,
    #[strum(serialize = "term")]
    Terminate,
    Freeze,
    Thaw,
    PowerOff,
    PowerOn,
    Reboot,
    Unplug,
    Plug,
    Stop,
    Start,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expectation {
    /// This node holds the VIP and serves the client.
    Holder(String),
    /// Another node than before the last action holds the VIP and serves the client.
    Takeover,
    /// The client gets an answer, from this web server if there is a name.
    Answer(Option<String>),
    /// The connections that are open make progress.
    Progress,
    /// The daemon of this node has ended.
    End(String),
    /// All nodes have a share of the new connections, except the one with this name.
    Shares(Option<String>),
}

/// A line of a script. Numbers start at 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) number: usize,
    pub(crate) action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {number}: {problem}")]
pub(crate) struct ScriptError {
    number: usize,
    problem: String,
}

/// Parses a script. The error has the invalid lines.
pub(crate) fn parse(text: &str) -> Result<Vec<Line>, Vec<ScriptError>> {
    let mut lines = Vec::new();
    let mut errors = Vec::new();
    for (number, text) in (1..).zip(text.lines()) {
        // With the line ends of old Macs, the first comment would hide the rest of the file.
        let parsed = if text.trim_end().contains('\r') {
            Err("a line has to end with LF or CRLF".into())
        } else {
            parse_line(text)
        };
        match parsed {
            Ok(Some(action)) => lines.push(Line { number, action }),
            Ok(None) => {}
            Err(mut problem) => {
                if let Some(character) = Invisible::find(text) {
                    problem = format!("{problem}; the line has {character}");
                }
                errors.push(ScriptError { number, problem });
            }
        }
        if errors.len() == MOST_ERRORS {
            break;
        }
    }
    if lines.is_empty() && errors.is_empty() {
        let problem = "the script is empty, or has only comments".into();
        errors.push(ScriptError { number: 1, problem });
    }
    if errors.is_empty() {
        Ok(lines)
    } else {
        Err(errors)
    }
}

/// The words of a line, without a comment. `sudo` and quotes are left out, so that commands can be
/// copied from the guide.
pub(crate) fn words(text: &str) -> Vec<&str> {
    text.split_whitespace()
        .skip_while(|word| *word == "sudo")
        .take_while(|word| !word.starts_with('#'))
        .map(|word| word.trim_matches(['\'', '"']))
        .collect()
}

/// Parses a line. `None` if it is empty or a comment.
pub(crate) fn parse_line(text: &str) -> Result<Option<Action>, String> {
    let words = words(text);
    let (verb, rest) = match words[..] {
        [] => return Ok(None),
        ["chinthe", verb, ref rest @ ..] if OVERRIDES.contains(&verb) => (verb, rest),
        [verb, ref rest @ ..] => (verb, rest),
    };
    let action = match (verb, rest) {
        // The whole text: a `#` in it doesn't start a comment.
        ("say", _) => Action::Say(printable(
            text.trim_start().trim_start_matches("say").trim(),
        )),
        ("wait", [time]) => Action::Wait(duration(time)?),
        (_, []) if OVERRIDES.contains(&verb) => {
            return Err(format!("`{verb}` needs the name of a machine"));
        }
        _ if OVERRIDES.contains(&verb) => {
            Action::Command(verb.into(), rest.iter().map(ToString::to_string).collect())
        }
        ("connect", [count]) => Action::Connect(connections(count)?),
        ("connect", _) => return Err("`connect` needs a number".into()),
        ("cut", [from, to]) => Action::Cut {
            from: (*from).into(),
            to: (*to).into(),
        },
        ("heal", [from, to]) => Action::Heal {
            from: (*from).into(),
            to: (*to).into(),
        },
        ("cut" | "heal", _) => return Err(format!("`{verb}` needs the names of two machines")),
        ("expect", [what @ .., "within", time]) => {
            Action::Expect(expectation(what)?, duration(time)?)
        }
        ("expect", _) => return Err("`expect` needs `within` and a time at its end".into()),
        (verb, [machine]) => {
            let act = verb
                .parse()
                .map_err(|_| format!("there is no action `{verb}`"))?;
            Action::Do(act, (*machine).into())
        }
        (verb, _) if verb.parse::<Act>().is_ok() => {
            return Err(format!("`{verb}` needs the name of one machine"));
        }
        ("wait", _) => return Err("`wait` needs a time".into()),
        (verb, _) => return Err(format!("there is no action `{verb}`")),
    };
    Ok(Some(action))
}

impl Act {
    /// Whether a holder loses the VIP by this action.
    pub(crate) const fn is_fault(self) -> bool {
        match self {
            Self::Kill
            | Self::KillAll
            | Self::Terminate
            | Self::Freeze
            | Self::PowerOff
            | Self::Reboot
            | Self::Unplug => true,
            Self::Thaw | Self::PowerOn | Self::Plug | Self::Stop | Self::Start => false,
        }
    }

    /// The description, followed by the machine's name.
    pub(crate) const fn describe(self) -> &'static str {
        match self {
            Self::Kill => "kill -9 of the daemon on",
            Self::KillAll => "kill -9 of daemon and guard on",
            Self::Terminate => "SIGTERM to the daemon on",
            Self::Freeze => "SIGSTOP of daemon and guard on",
            Self::Thaw => "SIGCONT of daemon and guard on",
            Self::PowerOff => "power off:",
            Self::PowerOn => "power on:",
            Self::Reboot => "rebooted:",
            Self::Unplug => "cable pulled:",
            Self::Plug => "cable plugged in:",
            Self::Stop => "stopped:",
            Self::Start => "started:",
        }
    }
}

fn expectation(words: &[&str]) -> Result<Expectation, String> {
    match words {
        ["holder", node] => Ok(Expectation::Holder((*node).into())),
        ["takeover"] => Ok(Expectation::Takeover),
        ["end", "of", node] => Ok(Expectation::End((*node).into())),
        ["progress"] => Ok(Expectation::Progress),
        ["shares", "all"] => Ok(Expectation::Shares(None)),
        ["shares", "without", node] => Ok(Expectation::Shares(Some((*node).into()))),
        ["answer"] => Ok(Expectation::Answer(None)),
        ["answer", "from", web] => Ok(Expectation::Answer(Some((*web).into()))),
        _ => Err("`expect` knows `holder NODE`, `takeover`, `progress`, `end of NODE`, `shares all`, `shares without NODE` and `answer [from WEB]`".into()),
    }
}

/// The largest number of connections, which all need a file descriptor.
const MOST_CONNECTIONS: usize = 10_000;

fn connections(word: &str) -> Result<usize, String> {
    let count = word
        .parse()
        .ok()
        .filter(|count| (1..=MOST_CONNECTIONS).contains(count));
    count.ok_or_else(|| format!("`{word}` is not a number from 1 to {MOST_CONNECTIONS}"))
}

/// The longest time in a script.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

fn duration(word: &str) -> Result<Duration, String> {
    parse_duration(word, Duration::ZERO, LONGEST_WAIT).map_err(|_| {
        format!("`{word}` is not a time: write `100ms`, `2s` or `1m`, at most an hour")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_no_script_gets_few_errors_that_name_the_cause() {
        let errors = |text: &str| parse(text).expect_err("it is invalid");
        assert!(errors("# a\n")[0].problem.contains("is empty"));
        assert!(errors("wait 1s # a\rwait 1s")[0].problem.contains("CRLF"));
        assert!(errors("\u{200b}wait 1s")[0].problem.contains("U+200B"));
        assert_eq!(errors(&"x\n".repeat(1000)).len(), MOST_ERRORS);
    }

    #[test]
    fn every_action_can_be_parsed() {
        let given = |name: &str| name.to_owned();
        let second = Duration::from_secs(1);
        let table = [
            ("say  it is 8080#1 ", Action::Say("it is 8080#1".into())),
            ("wait 100ms", Action::Wait(Duration::from_millis(100))),
            ("kill holder", Action::Do(Act::Kill, given("holder"))),
            ("start victim", Action::Do(Act::Start, given("victim"))),
            (
                "poweroff ha1 # why",
                Action::Do(Act::PowerOff, given("ha1")),
            ),
            (
                "cut ha1 web1",
                Action::Cut {
                    from: given("ha1"),
                    to: given("web1"),
                },
            ),
            (
                "heal ha1 web1",
                Action::Heal {
                    from: given("ha1"),
                    to: given("web1"),
                },
            ),
            (
                "expect holder ha2 within 1s",
                Action::Expect(Expectation::Holder(given("ha2")), second),
            ),
            (
                "move ha2",
                Action::Command("move".into(), vec!["ha2".into()]),
            ),
            (
                "sudo chinthe drain '*/web1'",
                Action::Command("drain".into(), vec!["*/web1".into()]),
            ),
            ("connect 50", Action::Connect(50)),
            (
                "expect progress within 1s",
                Action::Expect(Expectation::Progress, second),
            ),
            (
                "expect takeover within 1s",
                Action::Expect(Expectation::Takeover, second),
            ),
            (
                "expect answer within 1s",
                Action::Expect(Expectation::Answer(None), second),
            ),
            (
                "expect answer from web1 within 1s",
                Action::Expect(Expectation::Answer(Some(given("web1"))), second),
            ),
        ];
        for (text, action) in table {
            assert_eq!(parse_line(text), Ok(Some(action)), "{text}");
        }
        for &act in <Act as strum::VariantArray>::VARIANTS {
            assert_eq!(
                parse_line(&format!("{act} ha1")),
                Ok(Some(Action::Do(act, given("ha1"))))
            );
        }
        assert_eq!(parse_line("  # nothing"), Ok(None));
    }

    #[test]
    fn every_invalid_line_is_reported_with_its_number() {
        let text = "kil ha1\n\nwait\nwait 5\nkill\nkill ha1 ha2\ncut ha1\nexpect holder ha1\nexpect rain within 1s\nwait 2h\nconnect 0\n";
        let errors = parse(text).unwrap_err();
        let numbers: Vec<usize> = errors.iter().map(|error| error.number).collect();
        assert_eq!(numbers, [1, 3, 4, 5, 6, 7, 8, 9, 10, 11]);
        assert!(errors[0].to_string().contains("`kil`"), "{}", errors[0]);
    }

    #[test]
    fn cut_and_heal_with_one_machine_ask_for_two() {
        for verb in ["cut", "heal"] {
            assert_eq!(
                parse_line(&format!("{verb} ha1")),
                Err(format!("`{verb}` needs the names of two machines"))
            );
        }
    }

    #[test]
    fn the_scripts_are_valid_and_wait_only_for_conditions() {
        for script in [FAILOVERS, SURVIVE, SCALE] {
            assert!(
                !parse(script)
                    .unwrap()
                    .iter()
                    .any(|line| matches!(line.action, Action::Wait(_)))
            );
        }
    }
}

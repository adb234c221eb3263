//! The task of a `[[check]]`: it runs a command, asks a server, or looks at a process, an interface
//! or a file, again and again.

use std::fs::File;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use super::{HealthReport, Reporter};
use crate::commands;
use crate::probes::agent::{self, Agent};
use crate::probes::probe::Probe;
use chinthe_config::{Check, CheckKind, HealthCheck, Text};
use chinthe_model::{CheckFailure, CommandFailure};

/// A tracked file is empty, or has other text than a number.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoNumber {
    pub(crate) is_empty: bool,
}

type Outcome = Result<(), CommandFailure>;

pub(crate) async fn run_repeatedly(check: Check, request: Arc<Notify>, report: Reporter) {
    let mut agent = Agent::default();
    let mut has_failed = false;
    let mut due_at = Instant::now();
    loop {
        let began_at = Instant::now();
        let is_extra = began_at < due_at;
        let outcome = match run_once(&check, &mut agent).await {
            Ok(outcome) => outcome,
            Err(NoNumber { is_empty }) => {
                report(HealthReport::NoNumber {
                    check: check.id,
                    is_empty,
                });
                sleep(check.interval).await;
                continue;
            }
        };
        if let Err(failure) = &outcome {
            tracing::debug!(check = check.name, %failure, "check failed");
        }
        // A file can be missing for a moment while a program replaces it.
        let is_uncertain =
            has_failed && outcome.is_ok() && matches!(check.kind, CheckKind::File(_));
        has_failed = outcome.is_err();
        if !is_uncertain {
            report(HealthReport::Command {
                check: check.id,
                outcome,
                began_at: began_at.into_std(),
                is_extra,
            });
        }
        if !is_extra {
            due_at = Instant::now() + check.interval;
        }
        if matches!(check.kind, CheckKind::File(_)) {
            // A file is read often enough, and a second look at once would confirm nothing.
            sleep(check.interval).await;
        } else {
            let _ = timeout_at(due_at, request.notified()).await;
        }
    }
}

pub(crate) async fn run_once(check: &Check, agent: &mut Agent) -> Result<Outcome, NoNumber> {
    match check.kind.clone() {
        CheckKind::Command(command) => Ok(check_command(command, check.timeout).await),
        CheckKind::Interface(name) => Ok(check_interface(name)),
        CheckKind::Server(server) => Ok(match check_server(&server, check.timeout, agent).await {
            Err(CheckFailure::Resources) => Err(CommandFailure::Resources),
            outcome => outcome.map_err(|failure| CommandFailure::Server(failure.into())),
        }),
        CheckKind::Process(name) => Ok(spawn_blocking(|| check_process(name))
            .await
            .unwrap_or(Err(CommandFailure::Resources))),
        // The file system may not answer. Then the latest result stays.
        CheckKind::File(path) => spawn_blocking(move || check_file(&path))
            .await
            .unwrap_or(Ok(Err(CommandFailure::Resources))),
    }
}

/// A command that searches the processes fails in the same way if it may not see them.
async fn check_command(command: Vec<String>, timeout: Duration) -> Outcome {
    let outcome = commands::run(&command, &[], timeout).await;
    if matches!(outcome, Err(CommandFailure::Status(..)))
        && are_processes_hidden()
        && let Ok(Some(program)) = spawn_blocking(move || find_process_search(&command)).await
    {
        return Err(CommandFailure::Hidden(program.to_owned()));
    }
    outcome
}

/// The first process belongs to root, and always exists.
fn are_processes_hidden() -> bool {
    std::fs::read("/proc/1/comm").is_err()
}

/// A program that searches the processes, if the command or one of its scripts names one.
fn find_process_search(command: &[String]) -> Option<&'static str> {
    const PROGRAMS: [&str; 5] = ["pgrep", "pidof", "pkill", "killall", "ps"];
    const LARGEST_SCRIPT: usize = 64 * 1024;
    let files = command.iter().map(Path::new);
    let scripts = files
        .filter(|file| file.is_absolute() && file.is_file() && commands::is_script(file))
        .filter_map(|file| Text::read(File::open(file).ok()?, LARGEST_SCRIPT).ok())
        .map(|script| script.text);
    command.iter().cloned().chain(scripts).find_map(|text| {
        let lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let words = lines.flat_map(|line| line.split(|c| " \t;|&()`\"'".contains(c)));
        words
            .filter_map(|word| word.rsplit('/').next())
            .find_map(|name| PROGRAMS.into_iter().find(|program| *program == name))
    })
}

/// Fails, too, if the check has an agent that can't be reached or asks for no connections.
async fn check_server(
    check: &HealthCheck,
    timeout: Duration,
    agent: &mut Agent,
) -> Result<(), CheckFailure> {
    let ip = check.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
    Probe {
        check,
        address: SocketAddr::new(ip, 0),
        host: &ip.to_string(),
        timeout,
        drain_status: None,
    }
    .run()
    .await?;
    let Some(options) = &check.agent else {
        return Ok(());
    };
    agent.apply(&agent::read_line(options, ip).await?);
    let reason = agent
        .down
        .clone()
        .or_else(|| (agent.advice().percent == 0).then(|| "drain".to_owned()));
    reason.map_or(Ok(()), |reason| Err(CheckFailure::Agent(reason)))
}

/// The bytes of a process's name that the kernel stores.
const STORED_BYTES: usize = 15;

/// Compares the names that the kernel stores, as killall(1) and keepalived do. A script has the
/// name of its file.
fn check_process(name: String) -> Result<(), CommandFailure> {
    let wanted = &name.as_bytes()[..name.len().min(STORED_BYTES)];
    for entry in std::fs::read_dir("/proc")
        .map_err(|_| CommandFailure::Resources)?
        .flatten()
    {
        if !entry
            .file_name()
            .as_encoded_bytes()
            .iter()
            .all(u8::is_ascii_digit)
        {
            continue;
        }
        match std::fs::read(entry.path().join("comm")) {
            Ok(found) if found.strip_suffix(b"\n") == Some(wanted) => {
                let command_line =
                    || std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
                if name.len() <= STORED_BYTES || has_long_name(&command_line(), name.as_bytes()) {
                    return Ok(());
                }
            }
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)
                ) =>
            {
                return Err(CommandFailure::Resources);
            }
            // A process can end at any time.
            Ok(_) | Err(_) => {}
        }
    }
    Err(if are_processes_hidden() {
        CommandFailure::Hidden(format!("process = \"{name}\""))
    } else {
        CommandFailure::NoProcess(name)
    })
}

/// The running programs that look at the host's addresses only when the kernel has announced no change
/// for some seconds. A holder's renewals of its addresses never pause for that long.
pub fn find_programs_awaiting_quiet_addresses() -> Vec<String> {
    let names = ["ntpd", "lldpd"].map(str::to_owned).into_iter();
    names
        .filter(|name| check_process(name.clone()).is_ok())
        .collect()
}

/// Whether a process whose stored name is the beginning of `name` has all of it. Its command line
/// has the rest, unless the process has overwritten it; then the beginning is enough, as for
/// killall(1).
fn has_long_name(command_line: &[u8], name: &[u8]) -> bool {
    let stored = &name[..name.len().min(STORED_BYTES)];
    // The interpreter and its options come before a script. A title such as `name: worker` can
    // replace the arguments.
    let words = command_line.split(|byte| matches!(byte, 0 | b' '));
    let mut files = words.filter_map(|word| word.rsplit(|byte| *byte == b'/').next());
    files
        .find(|file| file.starts_with(stored))
        .is_none_or(|file| file == name || file.strip_suffix(b":") == Some(name))
}

/// Does not use `/sys`, which can belong to another network namespace.
#[allow(unsafe_code)]
fn check_interface(name: String) -> Result<(), CommandFailure> {
    let socket = UnixDatagram::unbound().map_err(|_| CommandFailure::Resources)?;
    // SAFETY: all zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (character, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *character = byte as libc::c_char;
    }
    // SAFETY: the kernel reads the name in `request` and writes the flags into it.
    let found = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCGIFFLAGS as _,
            &raw mut request,
        )
    } == 0;
    // SAFETY: the field is a number, and it is initialized.
    let flags = i32::from(unsafe { request.ifr_ifru.ifru_flags });
    if found && flags & libc::IFF_RUNNING != 0 {
        Ok(())
    } else {
        Err(CommandFailure::LinkDown(name))
    }
}

fn check_file(path: &Path) -> Result<Outcome, NoNumber> {
    let mut start = [0; 128];
    // Without `O_NONBLOCK`, a named pipe at this path would block the thread.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path);
    Ok(
        match file
            .and_then(|mut file| file.read(&mut start))
            .map(|length| Text::decode(&start[..length]).text)
        {
            Ok(text) => match parse_number(text.trim().as_bytes()) {
                0 if begins_with_zero(&text) => Ok(()),
                0 => {
                    return Err(NoNumber {
                        is_empty: text.trim().is_empty(),
                    });
                }
                number => Err(CommandFailure::Number(number)),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(match error.raw_os_error() {
                Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM) => CommandFailure::Resources,
                _ => CommandFailure::Unreadable(error.kind().to_string()),
            }),
        },
    )
}

/// Whether the first word is the number 0. Words such as `down`, `08` and `0.5` only count as that.
fn begins_with_zero(text: &str) -> bool {
    let word = text.split_whitespace().next().unwrap_or_default();
    word.contains('0') && word.chars().all(|c| "+-0xX.".contains(c))
}

/// The number at the start of a text, or 0. As in keepalived, it is hexadecimal after `0x` and
/// octal after `0`.
fn parse_number(text: &[u8]) -> i16 {
    let (sign, rest) = match text.trim_ascii_start() {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] | rest => (1, rest),
    };
    let (base, rest) = match rest {
        [b'0', b'x' | b'X', rest @ ..] => (16, rest),
        [b'0', rest @ ..] => (8, rest),
        rest => (10, rest),
    };
    let digits = rest
        .iter()
        .map_while(|byte| char::from(*byte).to_digit(base));
    let number = digits.fold(0_u32, |number, digit| {
        number.saturating_mul(base).saturating_add(digit)
    });
    sign * i16::try_from(number).unwrap_or(i16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_of_the_processes_is_found_in_a_command_and_in_its_script() {
        let path = std::env::temp_dir().join(format!("chinthe-search-{}", std::process::id()));
        std::fs::write(&path, "#!/bin/sh\n# not with ps\n[ -n \"$(pidof a)\" ]\n").unwrap();
        for (command, expected) in [
            (vec!["/usr/bin/pgrep", "-x", "a"], Some("pgrep")),
            (vec!["sh", "-c", "true&&killall -0 a"], Some("killall")),
            (vec![path.to_str().unwrap()], Some("pidof")),
            (vec!["curl", "https://a/apps"], None),
        ] {
            let command: Vec<_> = command.into_iter().map(str::to_owned).collect();
            assert_eq!(find_process_search(&command), expected, "{command:?}");
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn a_text_that_does_not_begin_with_a_number_counts_as_0() {
        for (text, number) in [
            (" -20\n", -20),
            ("+5 x", 5),
            ("", 0),
            ("x1", 0),
            ("99999999999", i16::MAX),
        ] {
            assert_eq!(parse_number(text.as_bytes()), number, "{text}");
        }
    }

    #[test]
    fn a_number_can_be_hexadecimal_or_octal() {
        for (text, number) in [
            ("0x1", 1),
            ("-0XfF", -255),
            ("010", 8),
            ("08", 0),
            ("0x", 0),
            ("0", 0),
        ] {
            assert_eq!(parse_number(text.as_bytes()), number, "{text}");
        }
    }

    #[test]
    fn a_long_name_does_not_match_another_process_with_the_same_beginning() {
        for (command_line, is_found) in [
            ("/usr/bin/my-long-service-daemon\0-f\0", true),
            ("/bin/sh\0./my-long-service-daemon\0", true),
            ("my-long-service-daemon: worker", true),
            ("", true),
            (
                "/usr/bin/my-long-service-helper\0my-long-service-daemon\0",
                false,
            ),
            ("my-long-service-daemon2\0", false),
        ] {
            let found = has_long_name(command_line.as_bytes(), b"my-long-service-daemon");
            assert_eq!(found, is_found, "{command_line:?}");
        }
    }

    #[test]
    fn a_number_counts_in_a_file_from_windows() {
        let path = std::env::temp_dir().join(format!("chinthe-tracked-{}", std::process::id()));
        for content in [
            &b"\xef\xbb\xbf12\r\n"[..],
            b"\xff\xfe1\x002\0",
            b"\xc2\xa012",
        ] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(check_file(&path), Ok(Err(CommandFailure::Number(12))));
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn only_a_written_zero_is_one() {
        for text in ["0", " -0\r\n", "0x00", "0.0", "0 all is well"] {
            assert!(begins_with_zero(text), "{text}");
        }
        for text in ["down", "x", "08", "0.5", "\"0\"", "\u{2212}1"] {
            assert!(!begins_with_zero(text), "{text}");
        }
    }

    #[test]
    fn a_missing_file_counts_as_0_an_endless_or_empty_one_has_no_number_and_a_directory_fails() {
        assert_eq!(check_file(Path::new("/nonexistent")), Ok(Ok(())));
        for (path, is_empty) in [("/dev/zero", false), ("/dev/null", true)] {
            assert_eq!(check_file(Path::new(path)), Err(NoNumber { is_empty }));
        }
        assert_eq!(
            check_file(Path::new("/")),
            Ok(Err(CommandFailure::Unreadable(
                io::ErrorKind::IsADirectory.to_string()
            )))
        );
    }
}

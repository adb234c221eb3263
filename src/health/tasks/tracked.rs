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
use chinthe_config::{Check, CheckKind, HealthCheck};
use chinthe_core::{CheckFailure, CommandFailure};

pub(crate) async fn run_repeatedly(check: Check, request: Arc<Notify>, report: Reporter) {
    let mut agent = Agent::default();
    let mut has_failed = false;
    let mut due_at = Instant::now();
    loop {
        let began_at = Instant::now();
        let is_extra = began_at < due_at;
        let outcome = run_once(&check, &mut agent).await;
        let Some(outcome) = outcome else {
            report(HealthReport::EmptyFile { check: check.id });
            sleep(check.interval).await;
            continue;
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

/// `None` if the check reads a file, and that is empty.
pub(crate) async fn run_once(
    check: &Check,
    agent: &mut Agent,
) -> Option<Result<(), CommandFailure>> {
    match check.kind.clone() {
        CheckKind::Command(command) => Some(commands::run(&command, &[], check.timeout).await),
        CheckKind::Interface(name) => Some(check_interface(name)),
        CheckKind::Server(server) => {
            Some(match check_server(&server, check.timeout, agent).await {
                Err(CheckFailure::Resources) => Err(CommandFailure::Resources),
                outcome => outcome.map_err(|failure| CommandFailure::Server(failure.into())),
            })
        }
        CheckKind::Process(name) => Some(
            spawn_blocking(|| check_process(name))
                .await
                .unwrap_or(Err(CommandFailure::Resources)),
        ),
        // The file system may not answer. Then the latest result stays.
        CheckKind::File(path) => spawn_blocking(move || check_file(&path))
            .await
            .unwrap_or(Some(Err(CommandFailure::Resources))),
    }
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
    Err(CommandFailure::NoProcess(name))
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

/// `None` if the file is empty.
fn check_file(path: &Path) -> Option<Result<(), CommandFailure>> {
    let mut start = [0; 128];
    // Without `O_NONBLOCK`, a named pipe at this path would block the thread.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path);
    Some(
        match file
            .and_then(|mut file| file.read(&mut start))
            .map(|length| start[..length].trim_ascii())
        {
            Ok([]) => return None,
            Ok(text) => match parse_number(text) {
                0 => Ok(()),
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
    fn a_missing_or_endless_file_counts_as_0_an_empty_one_has_no_result_and_a_directory_fails() {
        assert_eq!(check_file(Path::new("/nonexistent")), Some(Ok(())));
        assert_eq!(check_file(Path::new("/dev/zero")), Some(Ok(())));
        assert_eq!(check_file(Path::new("/dev/null")), None);
        assert_eq!(
            check_file(Path::new("/")),
            Some(Err(CommandFailure::Unreadable(
                io::ErrorKind::IsADirectory.to_string()
            )))
        );
    }
}

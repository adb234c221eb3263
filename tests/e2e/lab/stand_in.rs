//! A simple program in place of launcher, daemon and guard, for the tests of the lab. This test
//! program plays all parts.

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, ExitCode};

use rustix::process::{Signal, set_parent_process_death_signal};

/// The file that the guard writes after the death of the daemon.
pub(crate) const TESTAMENT: &str = "guard-saw-it";

const RUN: &str = "/run/chinthe";
/// Distinguishes the command lines from those of a test run.
const MARK: &str = "--stand-in";

/// The part of this process.
pub(crate) enum Part {
    Launcher { node: String },
    Daemon { node: String },
    Guard,
}

/// The part for a command line like that of a daemon: `run --config FILE --node NAME`.
pub(crate) fn part() -> Option<Part> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["run", "--config", _, "--node", node] => Some(Part::Launcher { node: node.into() }),
        ["daemon", MARK, node] => Some(Part::Daemon { node: node.into() }),
        ["guard", MARK] => Some(Part::Guard),
        _ => None,
    }
}

impl Part {
    /// Runs until the end.
    pub(crate) fn play(self) -> ExitCode {
        let outcome = match self {
            Self::Launcher { node } => launcher(&node),
            Self::Daemon { node } => daemon(&node),
            Self::Guard => guard(),
        };
        match outcome {
            Ok(()) => ExitCode::SUCCESS,
            Err(e) => {
                eprintln!("stand-in: {e}");
                ExitCode::FAILURE
            }
        }
    }
}

fn launcher(node: &str) -> io::Result<()> {
    let start = |arguments: &[&str]| {
        let mut command = Command::new(env::current_exe()?);
        command.args(arguments);
        Ok::<_, io::Error>(command)
    };
    let (guards_end, daemons_end) = io::pipe()?;
    let _guard = start(&["guard", MARK])?.stdin(guards_end).spawn()?;
    // The daemon only holds its end open.
    let mut daemon = start(&["daemon", MARK, node])?.stdin(daemons_end).spawn()?;
    daemon.wait().map(drop)
}

fn daemon(node: &str) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let socket = format!("{RUN}/admin.sock");
    if fs::exists(&socket)? {
        fs::remove_file(&socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    println!("{node} is ready");
    for stream in listener.incoming() {
        // The client may have given up while the daemon was stopped.
        let _ = answer(stream?, node);
    }
    Ok(())
}

fn answer(mut stream: UnixStream, node: &str) -> io::Result<()> {
    let mut request = [0; 1024];
    let length = stream.read(&mut request)?;
    let body = match request[..length].split(|&byte| byte == b' ').nth(1) {
        Some(b"/api/v1/status") => format!("{{\"node\":\"{node}\"}}"),
        Some(b"/metrics") => "chinthe_ready 1\nchinthe_vip_active{vip=\"vi_1\"} 0\n".into(),
        Some(_) | None => "?".into(),
    };
    write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}")
}

/// The guard's standard input closes when the daemon dies.
fn guard() -> io::Result<()> {
    io::stdin().read_to_end(&mut Vec::new())?;
    fs::write(format!("{RUN}/{TESTAMENT}"), "")
}

//! The connection to the agent on one node, through `ssh` and `sudo`.

use std::env;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::geteuid;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::interruption::is_interrupted;
use super::messages::{Description, Opening, REPLY_MARK};
use chinthe_config::{ErrorReport, Failure};

const SSH_VARIABLE: &str = "CHINTHE_SSH";
const SSH: &str = "ssh -T -o ConnectTimeout=10 -o ServerAliveInterval=5";
/// The longest wait for a reply. It is enough for a reload of the cluster, and to type a password.
const REPLY_TIMEOUT: Duration = Duration::from_secs(50);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most bytes that are read from each output of a node.
const MAX_OUTPUT: u64 = 64 << 20;

/// Dropping the connection closes the agent's standard input.
pub(super) struct Connection {
    child: Child,
    /// `None` after the connection is lost.
    requests: Option<Sender<String>>,
    replies: Receiver<String>,
    errors: Receiver<String>,
    has_replied: bool,
}

impl Connection {
    /// Starts the agent on `host`, or on this machine.
    pub(super) fn open(
        host: Option<&str>,
        opening: &Opening,
    ) -> Result<(Self, Description), ErrorReport> {
        let mut connection = Self::start(host).map_err(|error| {
            Failure::without_hint(format!("can't start `ssh` or `sudo`: {error}"))
        })?;
        connection.send(opening);
        match connection.receive() {
            Ok(description) => Ok((connection, description)),
            Err(error) if connection.has_replied => Err(error),
            Err(error) => {
                // `ssh` may still wait for the host or for a password.
                let _ = connection.child.kill();
                Err(error.with_hint(&match host {
                    Some(host) => format!("`ssh {host} sudo -n chinthe --version` has to work for your user; {SSH_VARIABLE} replaces `ssh`"),
                    None => "`sudo chinthe --version` has to work for your user".to_owned(),
                }))
            }
        }
    }

    fn start(host: Option<&str>) -> io::Result<Self> {
        let (stdin, mut input) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let (errors, stderr) = io::pipe()?;
        let child = agent_command(host)?
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr)
            .spawn()?;
        // A write can block for as long as the network hangs.
        let (requests, queued) = mpsc::channel::<String>();
        thread::Builder::new().spawn(move || {
            queued
                .iter()
                .try_for_each(|line| input.write_all(line.as_bytes()))
        })?;
        Ok(Self {
            child,
            requests: Some(requests),
            replies: read_lines(output)?,
            errors: read_lines(errors)?,
            has_replied: false,
        })
    }

    /// Sends a request without waiting. A failure shows in [`receive`](Self::receive).
    pub(super) fn send(&self, request: &impl Serialize) {
        if let Some(requests) = &self.requests {
            let _ = requests.send(serde_json::to_string(request).unwrap_or_default() + "\n");
        }
    }

    /// Waits for the reply to the last request. A signal ends only the wait for the first reply.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ErrorReport> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while self.requests.is_some()
            && Instant::now() < deadline
            && (self.has_replied || !is_interrupted())
        {
            let line = match self.replies.recv_timeout(POLL_INTERVAL) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if let Some(json) = line.strip_prefix(REPLY_MARK) {
                self.has_replied = true;
                return serde_json::from_str(json).map_err(|error| {
                    Failure::new(
                        format!("invalid reply: {error}"),
                        "install the same version of chinthe on all nodes",
                    )
                })?;
            }
        }
        self.requests = None;
        let state = if self.has_replied {
            "the connection is lost"
        } else {
            "no connection"
        };
        let errors = std::iter::from_fn(|| self.errors.recv_timeout(POLL_INTERVAL).ok());
        let mut parts = vec![state.to_owned()];
        parts.extend(errors.take(20).filter(|line| !line.is_empty()));
        Err(Failure::without_hint(parts.join(": ")).into())
    }
}

fn read_lines(stream: impl Read + Send + 'static) -> io::Result<Receiver<String>> {
    let (sender, received) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let mut lines = BufReader::new(stream.take(MAX_OUTPUT))
            .split(b'\n')
            .map_while(Result::ok);
        lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).trim().to_owned()))
    })?;
    Ok(received)
}

fn agent_command(host: Option<&str>) -> io::Result<Command> {
    let program = env::current_exe()?;
    let Some(host) = host else {
        let mut command = Command::new(if geteuid().is_root() { "env" } else { "sudo" });
        command.arg(program).arg("apply-agent");
        return Ok(command);
    };
    // The daemon has reported the host, and `ssh` must not take it for an option.
    if host.starts_with('-')
        || !host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".:-_".contains(c))
    {
        return Err(io::Error::other(format!("{host:?} is no host name")));
    }
    // The `PATH` of `sudo` lacks /usr/local/bin on some distributions.
    let script = r#"program=$(command -v chinthe || echo "$0"); [ "$(id -u)" = 0 ] || exec sudo -n "$program" apply-agent; exec "$program" apply-agent"#;
    let own_path = program.to_string_lossy().replace('\'', r"'\''");
    let replacement = env::var(SSH_VARIABLE).ok().filter(|ssh| !ssh.is_empty());
    let ssh = replacement.as_deref().unwrap_or(SSH);
    let mut command = Command::new("sh");
    // Ctrl-C reaches `ssh`, too, and the connection is needed to restore the files.
    command.args([
        "-c",
        &format!(r#"trap "" INT; exec {ssh} "$@""#),
        "ssh",
        host,
    ]);
    command.arg(format!("sh -c '{script}' '{own_path}'"));
    // Under `sudo`, the keys are those of the user who has called it.
    let id = |name| env::var(name).ok()?.parse::<u32>().ok();
    if let Some((user, group)) = id("SUDO_UID").zip(id("SUDO_GID"))
        && geteuid().is_root()
        && replacement.is_none()
    {
        command.uid(user).gid(group);
    }
    Ok(command)
}

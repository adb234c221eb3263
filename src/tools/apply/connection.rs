//! The connection to the applier on one node, through `ssh` and `sudo`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::Child;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::interruption::check_interruption;
use super::login::Login;
use super::messages::{Opening, REPLY_MARK};
use super::target::{PASSWORD_PROMPT, SSH_VARIABLE, Target};
use chinthe_config::{ErrorReport, Failure};

/// The longest wait for a reply. It is enough for a reload of the cluster, and to type a password
/// for `ssh`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(50);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most bytes that are read from each output of a node.
const MAX_OUTPUT: u64 = 64 << 20;
/// The most lines of standard error in a message. The last ones have the cause.
const MAX_ERROR_LINES: usize = 5;

/// Why no applier works on a node.
pub(super) enum OpenError {
    /// `ssh` or `sudo` has failed.
    NoConnection(ErrorReport),
    /// The applier has replied with an error.
    Refused(ErrorReport),
    /// No further node may be tried: the password is missing or wrong, or a signal has arrived.
    Fatal(Failure),
}

impl From<OpenError> for ErrorReport {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::NoConnection(report) | OpenError::Refused(report) => report,
            OpenError::Fatal(failure) => failure.into(),
        }
    }
}

/// Dropping the connection closes the applier's standard input.
pub(super) struct Connection {
    child: Child,
    /// `None` after the connection is lost.
    input: Option<Sender<Vec<u8>>>,
    output: Receiver<Vec<u8>>,
    errors: Receiver<Vec<u8>>,
    /// The lines from `errors` that were read while `sudo` could ask for a password.
    error_lines: Vec<Vec<u8>>,
}

impl Connection {
    /// Starts an applier, and returns its reply to `opening`.
    pub(super) fn open<T: DeserializeOwned>(
        target: &Target,
        login: &mut Login,
        opening: &Opening,
    ) -> Result<(Self, T), OpenError> {
        check_interruption().map_err(OpenError::Fatal)?;
        let mut connection = Self::start(target).map_err(|error| {
            OpenError::Fatal(Failure::without_hint(format!(
                "can't start `ssh` or `sudo`: {error}"
            )))
        })?;
        if let Err(error) = connection.await_applier(target, login) {
            // `ssh` may still wait for the host or for a password.
            let _ = connection.child.kill();
            return Err(error);
        }
        connection.send(opening);
        let reply = connection.receive().map_err(OpenError::Refused)?;
        Ok((connection, reply))
    }

    fn start(target: &Target) -> io::Result<Self> {
        let (stdin, mut writer) = io::pipe()?;
        let (output, stdout) = io::pipe()?;
        let (errors, stderr) = io::pipe()?;
        let child = target
            .applier_command()?
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr)
            .spawn()?;
        // A write can block for as long as the network hangs.
        let (input, queued) = mpsc::channel::<Vec<u8>>();
        thread::Builder::new()
            .spawn(move || queued.iter().try_for_each(|line| writer.write_all(&line)))?;
        Ok(Self {
            child,
            input: Some(input),
            output: read_lines(output)?,
            errors: read_error_lines(errors)?,
            error_lines: Vec::new(),
        })
    }

    /// Waits for the applier's first reply. Only meanwhile the password is sent, if `sudo` asks for it.
    fn await_applier(&mut self, target: &Target, login: &mut Login) -> Result<(), OpenError> {
        let mut deadline = Instant::now() + REPLY_TIMEOUT;
        let mut has_sent_password = false;
        while Instant::now() < deadline {
            check_interruption().map_err(OpenError::Fatal)?;
            match self.output.recv_timeout(POLL_INTERVAL / 10) {
                Ok(line) if line.starts_with(REPLY_MARK.as_bytes()) => return Ok(()),
                Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            while let Ok(line) = self.errors.try_recv() {
                if !line.ends_with(PASSWORD_PROMPT.as_bytes()) {
                    self.error_lines.push(line);
                    continue;
                }
                if has_sent_password {
                    login.forget_password();
                    return Err(OpenError::Fatal(Failure::new(
                        format!("`sudo` on `{}` has refused the password", target.name),
                        "it was tried on no further node. All nodes that ask for a password need the same one",
                    )));
                }
                let password = login.password_for(target).map_err(OpenError::Fatal)?;
                self.send_line(password.as_bytes());
                has_sent_password = true;
                deadline = Instant::now() + REPLY_TIMEOUT;
                // The lines before the prompt are only the lecture of `sudo`.
                self.error_lines.clear();
            }
        }
        let hint = format!(
            "`{}` has to work for your user, and to show the same version as here; {SSH_VARIABLE} replaces `ssh`",
            target.test_command()
        );
        if has_sent_password {
            // With `passwd_tries=1`, `sudo` ends after a wrong password instead of asking again.
            let message = self.close(
                &format!("`sudo` on `{}` has not started chinthe", target.name),
                login,
            );
            login.forget_password();
            return Err(OpenError::Fatal(Failure::new(message, hint)));
        }
        let failure = Failure::new(self.close("no connection", login), hint);
        Err(OpenError::NoConnection(failure.into()))
    }

    /// Sends a request without waiting. A failure shows in [`receive`](Self::receive).
    pub(super) fn send(&self, request: &impl Serialize) {
        self.send_line(&serde_json::to_vec(request).unwrap_or_default());
    }

    fn send_line(&self, line: &[u8]) {
        if let Some(input) = &self.input {
            let _ = input.send([line, b"\n"].concat());
        }
    }

    /// Waits for the reply to the last request. A signal doesn't end the wait.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ErrorReport> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while self.input.is_some()
            && let Some(rest) = deadline.checked_duration_since(Instant::now())
            && let Ok(line) = self.output.recv_timeout(rest)
        {
            if let Some(json) = line.strip_prefix(REPLY_MARK.as_bytes()) {
                return serde_json::from_slice(json).map_err(|error| {
                    Failure::new(
                        format!("invalid reply: {error}"),
                        "install the same version of chinthe on all nodes",
                    )
                })?;
            }
        }
        let message = self.close("the connection is lost", &Login::default());
        Err(Failure::without_hint(message).into())
    }

    /// Closes the applier's input. Returns `state`, followed by what `ssh` and `sudo` have printed.
    fn close(&mut self, state: &str, login: &Login) -> String {
        self.input = None;
        let mut lines = std::mem::take(&mut self.error_lines);
        let later = std::iter::from_fn(|| self.errors.recv_timeout(POLL_INTERVAL).ok());
        lines.extend(later.take(20));
        // A terminal on the way would have echoed the password.
        lines.retain(|line| !line.trim_ascii().is_empty() && !login.is_password(line.trim_ascii()));
        let last = &lines[lines.len().saturating_sub(MAX_ERROR_LINES)..];
        let mut parts = vec![state.into()];
        parts.extend(
            last.iter()
                .map(|line| String::from_utf8_lossy(line.trim_ascii())),
        );
        parts.join(": ")
    }
}

fn read_lines(stream: impl Read + Send + 'static) -> io::Result<Receiver<Vec<u8>>> {
    let (sender, received) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let lines = BufReader::new(stream.take(MAX_OUTPUT)).split(b'\n');
        lines
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    })?;
    Ok(received)
}

/// Like [`read_lines`], but the prompt of `sudo` also ends a line.
fn read_error_lines(stream: impl Read + Send + 'static) -> io::Result<Receiver<Vec<u8>>> {
    /// Standard error has only messages.
    const MAX_ERRORS: u64 = 1 << 20;
    let (sender, received) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let mut line = Vec::new();
        for byte in BufReader::new(stream.take(MAX_ERRORS))
            .bytes()
            .map_while(Result::ok)
        {
            line.push(byte);
            if byte == b'\n' || line.ends_with(PASSWORD_PROMPT.as_bytes()) {
                sender.send(std::mem::take(&mut line))?;
            }
        }
        sender.send(line)
    })?;
    Ok(received)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Waits for the applier while this shell script runs in the place of `ssh`.
    fn await_script(script: &str) -> Result<(), ErrorReport> {
        let mut child = Command::new("sh")
            .args(["-c", script])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut connection = Connection {
            input: None,
            output: read_lines(child.stdout.take().unwrap()).unwrap(),
            errors: read_error_lines(child.stderr.take().unwrap()).unwrap(),
            error_lines: Vec::new(),
            child,
        };
        let result = connection.await_applier(&Target::this_machine(), &mut Login::default());
        connection.child.wait().unwrap();
        Ok(result?)
    }

    #[test]
    fn the_applier_is_found_behind_the_greeting_of_a_login_shell() {
        let script = format!("echo Welcome; echo '{REPLY_MARK}'");
        assert_eq!(await_script(&script), Ok(()));
    }

    #[test]
    fn a_login_that_ends_without_an_applier_is_no_connection() {
        let error = await_script("echo Welcome").unwrap_err();
        assert_eq!(error.first_message(), "no connection");
    }
}

//! Output to the user, and errors with a hint and an exit status.

use std::fmt::Display;
use std::io::{self, Write as _};
use std::process::ExitCode;

use super::terminal::Screen;
use chinthe_privileged::launcher::log::with_priorities;
use chinthe_report::admin::{ClientError, TokenError};

/// The exit status of most commands that fail.
pub(super) const FAILED: u8 = 1;

/// A command that failed: the reason, the next step, and the exit status.
#[derive(Debug)]
pub(super) struct Failure {
    status: u8,
    message: String,
    hint: Option<String>,
}

impl Failure {
    pub(super) fn new(status: u8, message: impl Display) -> Self {
        Self { status, message: message.to_string(), hint: None }
    }

    pub(super) fn with_hint(self, hint: impl Display) -> Self {
        Self { hint: Some(hint.to_string()), ..self }
    }

    /// Prints the error, and returns the exit status.
    pub(super) fn report(&self) -> ExitCode {
        let hint = self.hint.as_ref().map(|hint| format!("hint: {hint}\n")).unwrap_or_default();
        print_error(&format!("error: {}\n{hint}", self.message));
        ExitCode::from(self.status)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::new(FAILED, &error).with_hint(error.hint())
    }
}

impl From<TokenError> for Failure {
    fn from(error: TokenError) -> Self {
        Self::new(FAILED, &error).with_hint(error.hint())
    }
}

/// Prints to standard output. Returns false if the reader has closed the pipe, as in `chinthe events | head`.
pub(super) fn print(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::new(FAILED, format!("cannot write to standard output: {error}")))
        }
        written => Ok(written.is_ok()),
    }
}

/// Prints a text for people to standard output: on a terminal with colour, and within its width.
pub(super) fn print_report(text: &str) -> Result<bool, Failure> {
    print(&Screen::of(&io::stdout()).format(text))
}

/// Prints to standard error, and ignores errors.
pub(super) fn print_error(text: &str) {
    let text = with_priorities(&Screen::of(&io::stderr()).format(text));
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

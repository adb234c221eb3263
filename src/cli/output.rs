//! Output to the user, and errors with a hint and an exit status.

use std::io::{self, Write as _};
use std::process::ExitCode;

use super::terminal::Screen;
use chinthe_config::{ErrorReport, Failure};
use chinthe_privileged::launcher::log::with_priorities_if_journal;

/// The exit status of most commands that fail.
pub(super) const FAILED: u8 = 1;

/// Prints why a command has failed, and returns its exit status.
pub(super) fn fail(status: u8, report: impl Into<ErrorReport>) -> ExitCode {
    print_error(&format!("{}\n", report.into()));
    ExitCode::from(status)
}

/// Prints to standard output. A closed pipe is no error.
pub(super) fn print(text: &str) -> Result<(), ErrorReport> {
    Ok(print_if_open(text).map(drop)?)
}

/// Prints to standard output. Returns false if the reader has closed the pipe, as in
/// `chinthe events | head`.
pub(super) fn print_if_open(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::without_hint(
            format!("cannot write to standard output: {error}"),
        )),
        written => Ok(written.is_ok()),
    }
}

/// Prints a text for people to standard output: on a terminal with colour, and within its width.
pub(super) fn print_report(text: &str) -> Result<(), ErrorReport> {
    print(&Screen::of(&io::stdout()).format(text))
}

/// Prints to standard error, and ignores errors.
pub(super) fn print_error(text: &str) {
    let text = with_priorities_if_journal(&Screen::of(&io::stderr()).format(text));
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

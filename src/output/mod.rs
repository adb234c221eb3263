//! Output to the user, and errors with a hint and an exit status.
//!
//! Texts can come from a file, a backend or another node. So their control characters are escaped.

mod screen;

use std::io::{self, Write as _};
use std::process::ExitCode;

pub(crate) use self::screen::Screen;
use chinthe_config::{ErrorReport, Failure, printable_lines};
use chinthe_privileged::launcher::log::with_priorities_if_journal;

/// The exit status of most commands that fail.
pub(crate) const FAILED: u8 = 1;

/// Prints why a command has failed, and returns its exit status.
pub(crate) fn fail(status: u8, report: impl Into<ErrorReport>) -> ExitCode {
    print_error(&format!("{}\n", report.into()));
    ExitCode::from(status)
}

/// Prints to standard output. A closed pipe is no error.
pub(crate) fn print(text: &str) -> Result<(), ErrorReport> {
    Ok(print_if_open(text).map(drop)?)
}

/// Prints to standard output. Returns false if the reader has closed the pipe, as in
/// `chinthe events | head`.
pub(crate) fn print_if_open(text: &str) -> Result<bool, Failure> {
    print_styled(&printable_lines(text))
}

/// Like [`print_if_open`], for a text with our own escape sequences, such as that of
/// [`Screen::format`]. All its other parts have to be printable already.
pub(crate) fn print_styled(text: &str) -> Result<bool, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::without_hint(
            format!("cannot write to standard output: {error}"),
        )),
        written => Ok(written.is_ok()),
    }
}

/// Prints a text for people to standard output: on a terminal with colour, and within its width.
pub(crate) fn print_report(text: &str) -> Result<(), ErrorReport> {
    Ok(print_styled(&Screen::of(&io::stdout()).format(text)).map(drop)?)
}

/// Prints to standard error, and ignores errors.
pub(crate) fn print_error(text: &str) {
    let text = with_priorities_if_journal(&Screen::of(&io::stderr()).format(text));
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

pub(crate) fn warning_text(warning: &Failure) -> String {
    let hint = warning.hint.as_deref().unwrap_or_default();
    format!("warning: {warning}\nhint: {hint}\n")
}

//! The terminal of an interactive lab: the prompt, and output that arrives while the user types.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::process::Child;

use chinthe_config::LARGEST_FILE;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use rustyline::{Config, DefaultEditor};

/// How often [`stop_at_key`] checks whether the command has ended.
const POLL_TIME: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// Whether input and output are a terminal that can move its cursor.
pub(super) fn has_prompt() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    io::stdin().is_terminal() && io::stdout().is_terminal() && !is_dumb
}

/// The lines of standard input, up to the size of a script. At the prompt, Ctrl-C and Ctrl-D give the line `quit`.
pub(super) fn lines() -> Box<dyn Iterator<Item = String>> {
    // With bracketed paste, several pasted commands would be one line.
    let config = Config::builder()
        .auto_add_history(true)
        .bracketed_paste(false)
        .build();
    if has_prompt()
        && let Ok(mut editor) = DefaultEditor::with_config(config)
    {
        let read = move || editor.readline("lab> ").unwrap_or_else(|_| "quit".into());
        return Box::new(std::iter::repeat_with(read));
    }
    let input = io::BufReader::new(io::stdin()).take(LARGEST_FILE as u64);
    Box::new(input.lines().map_while(Result::ok))
}

/// Prints a short line above the one in which the user types.
///
/// rustyline has an `ExternalPrinter` for this. But with it, version 18 handles only the first of
/// several keys that arrive together.
pub(super) fn print_above_prompt(line: &str) {
    // VT102: scroll if this is the last row, save the cursor, and insert a row.
    const OPEN_ROW: &str = "\x1bD\x1b[A\x1b7\x1b[L\r";
    // Restore the cursor, and follow the prompt one row down.
    const BACK_TO_PROMPT: &str = "\x1b8\x1b[B";
    if has_prompt() {
        print!("{OPEN_ROW}{line}{BACK_TO_PROMPT}");
        let _ = io::stdout().flush();
    } else {
        println!("{line}");
    }
}

/// Waits until the command ends, and stops it at any key. Meanwhile Ctrl-C is an ordinary key,
/// because its signal would end the whole lab.
pub(super) fn stop_at_key(mut command: Child) -> io::Result<()> {
    let input = io::stdin();
    if let Some(saved) = SavedSettings::read() {
        let mut raw = saved.0.clone();
        raw.local_modes -= LocalModes::ISIG | LocalModes::ICANON | LocalModes::ECHO;
        tcsetattr(&input, OptionalActions::Now, &raw)?;
        while command.try_wait()?.is_none() {
            if poll(&mut [PollFd::new(&input, PollFlags::IN)], Some(&POLL_TIME)) == Ok(1) {
                command.kill()?;
                // The key must not reach the prompt.
                tcsetattr(&input, OptionalActions::Flush, &raw)?;
            }
        }
    }
    command.wait().map(drop)
}

/// The terminal's settings, which are restored when this value is dropped.
pub(super) struct SavedSettings(Termios);

impl SavedSettings {
    /// `None` without a prompt.
    pub(super) fn read() -> Option<Self> {
        if !has_prompt() {
            return None;
        }
        tcgetattr(io::stdin()).ok().map(Self)
    }
}

impl Drop for SavedSettings {
    fn drop(&mut self) {
        // An error means that the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

//! The daemons' logs, in files of limited size.

use std::fs::{self, File, OpenOptions};
use std::io::{self, PipeReader, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;

use crate::error::LabError;

/// The directory of all logs, inside the directory of the sandbox.
pub(crate) const LOGS: &str = "/run/lab/logs";

/// A log file with this many bytes is renamed and a new one started. The last two are kept.
const LONGEST: u64 = 4 * 1024 * 1024;

/// The number of lines per log that are printed after a failure.
const TAIL: usize = 150;

/// The log of a daemon, also after restarts.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    pub(crate) path: PathBuf,
}

impl Log {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            path: Path::new(LOGS).join(format!("{name}.log")),
        }
    }

    /// Starts writing everything from `pipe` to the log, until the pipe is closed.
    pub(crate) fn copy_from(&self, mut pipe: PipeReader) -> Result<(), LabError> {
        let failed = |source| LabError::System {
            doing: format!("keep {}", self.path.display()),
            source,
        };
        let mut file = self.open().map_err(failed)?;
        let log = self.clone();
        let write = move || {
            let mut buffer = vec![0; 16 * 1024];
            // Continues after write errors, because a full pipe would block the daemon.
            while let Ok(length @ 1..) = pipe.read(&mut buffer) {
                if file.metadata().is_ok_and(|data| data.len() > LONGEST) {
                    let _ = fs::rename(&log.path, log.path.with_extension("log.old"));
                    if let Ok(fresh) = log.open() {
                        file = fresh;
                    }
                }
                let _ = file.write_all(&buffer[..length]);
            }
            log.note("ended");
        };
        thread::Builder::new()
            .name("lab-log".into())
            .spawn(write)
            .map_err(failed)?;
        Ok(())
    }

    /// Adds a line by the lab itself.
    pub(crate) fn note(&self, text: &str) {
        // Only informative, so errors are ignored.
        let _ = self
            .open()
            .and_then(|mut file| writeln!(file, "--- {text}"));
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.path)
    }
}

/// Prints the end of every daemon's log.
pub fn show_logs(to: &mut impl Write) -> io::Result<()> {
    let mut files: Vec<PathBuf> = fs::read_dir(LOGS)?
        .flatten()
        .map(|entry| entry.path())
        .collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
    files.sort();
    for file in files {
        let text = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        writeln!(
            to,
            "==> {} <==",
            file.file_name().unwrap_or_default().to_string_lossy()
        )?;
        for line in &lines[lines.len().saturating_sub(TAIL)..] {
            writeln!(to, "{line}")?;
        }
    }
    Ok(())
}

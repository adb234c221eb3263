//! The machine on which the import runs. Its variables and scripts show what the imported files
//! mean.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The part of a script that is read, in bytes.
const LONGEST_SCRIPT: u64 = 64 * 1024;

/// The line to decide for each script that stays a command. No analysis shows what a script needs or does.
pub(crate) const UNCONVERTED_SCRIPT: &str = "now runs without root, as the daemon's user, and only its exit status counts; rewrite it if it needs root, or if it acts itself, for example by stopping keepalived";

const WRITABLE: &str = "chinthe doesn't run a file that others than its owner can change; use `chmod go-w` on it and its directories";
const NO_INTERPRETER: &str = "chinthe starts no shell for it; add `#!/bin/sh` as its first line";

/// What the importer can ask the machine.
#[derive(Debug, Clone, Copy)]
pub struct Host<'n> {
    /// The hostname. It names the node of a single keepalived.conf that doesn't name it.
    pub name: &'n str,
    /// Returns the value of an environment variable.
    pub variable: fn(&str) -> Option<String>,
    /// Returns the regular file at an absolute path.
    pub file: fn(&str) -> Option<HostFile>,
}

/// A file that a configuration names.
#[derive(Debug, Clone, Default)]
pub struct HostFile {
    /// Whether some users may not read it.
    pub is_secret: bool,
    /// Why chinthe doesn't run it, whichever user the daemon has.
    pub flaw: Option<&'static str>,
    /// The beginning of its text if it is a readable script, otherwise empty.
    pub script: String,
}

impl<'n> Host<'n> {
    /// This machine, with the environment of this process.
    pub fn this(name: &'n str) -> Self {
        Self {
            name,
            variable: |name| std::env::var(name).ok(),
            file: read_file,
        }
    }
}

/// A machine with this name, without variables and files.
impl<'n> From<&'n str> for Host<'n> {
    fn from(name: &'n str) -> Self {
        Self {
            name,
            variable: |_| None,
            file: |_| None,
        }
    }
}

fn read_file(path: &str) -> Option<HostFile> {
    let metadata = std::fs::metadata(path)
        .ok()
        .filter(|file| file.is_file() && path.starts_with('/'))?;
    let mut start = Vec::new();
    // The permissions are known even if the file is unreadable.
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(LONGEST_SCRIPT).read_to_end(&mut start));
    let is_script = start.starts_with(b"#!");
    let mode = metadata.permissions().mode();
    let flaw = if mode & 0o022 != 0 || is_in_writable_directory(Path::new(path)) {
        Some(WRITABLE)
    } else {
        (read.is_ok() && !is_script && !start.starts_with(b"\x7fELF")).then_some(NO_INTERPRETER)
    };
    Some(HostFile {
        is_secret: mode & 0o004 == 0,
        flaw,
        script: if is_script {
            String::from_utf8_lossy(&start).into_owned()
        } else {
            String::new()
        },
    })
}

/// Whether every user can replace the file, or a directory above it. The sticky bit prevents that.
fn is_in_writable_directory(file: &Path) -> bool {
    let is_writable = |directory: &Path| {
        directory
            .metadata()
            .is_ok_and(|directory| directory.permissions().mode() & 0o1002 == 0o002)
    };
    file.canonicalize()
        .is_ok_and(|file| file.ancestors().skip(1).any(is_writable))
}

/// Why chinthe would refuse to run a command, as far as this machine shows it.
pub(crate) fn flaw(command: &[String], host: Host<'_>) -> Option<&'static str> {
    command.iter().enumerate().find_map(|(index, word)| {
        // Of the arguments, only scripts count.
        (host.file)(word)
            .filter(|file| index == 0 || !file.script.is_empty())?
            .flaw
    })
}

/// The words of a command and the lines of the scripts that it names, without comments.
pub(crate) fn code_of(command: &[String], host: Host<'_>) -> String {
    let words = command.iter().flat_map(|word| word.split_whitespace());
    let scripts: Vec<String> = words
        .filter_map(host.file)
        .map(|file| file.script)
        .collect();
    let lines = scripts
        .iter()
        .flat_map(|script| script.lines())
        .filter(|line| !line.trim_start().starts_with('#'));
    lines.fold(command.join(" "), |code, line| code + "\n" + line)
}

//! Starts real servers on the lab's machines.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use chinthe_lab::Machine;
use socket2::SockFilter;

/// The socket filter `ret #0`, which drops each packet. A listener with it is a silent server.
pub(crate) const DROP_ALL: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

/// Starts a server whose output goes into a file.
pub(crate) fn run(command: &mut Command, log: &Path) -> Result<Child, Box<dyn std::error::Error>> {
    let file = fs::File::options().create(true).append(true).open(log)?;
    Ok(command.stdout(file.try_clone()?).stderr(file).spawn()?)
}

/// The directory of `PostgreSQL`'s programs, which Debian does not add to the search path.
pub(crate) fn postgres_programs() -> Option<std::path::PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?;
    versions
        .filter_map(|version| Some(version.ok()?.path().join("bin")))
        .max()
}

/// A command that runs on a machine as the user `postgres`, because the server refuses root.
pub(crate) fn as_postgres(machine: &Machine, program: &Path) -> Command {
    let mut command = machine.command("setpriv");
    command
        .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
        .arg(program);
    command
}

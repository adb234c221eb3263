//! Checks for the programs that a run needs: keepalived, haproxy, nft(8), and a chinthe that
//! accepts the configuration.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cluster::program;
use crate::contender::{Contender, Kind};
use crate::fault::Fault;
use crate::overload::Quota;
use crate::record::Host;
use crate::settings;
use crate::sweep::PROBE;

/// Directories of system programs, which are often not in the PATH of ordinary users.
const FOR_ROOT: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// PATH with these directories.
pub(crate) fn path() -> OsString {
    let usual = env::var_os("PATH").unwrap_or_default();
    let all: Vec<PathBuf> = env::split_paths(&usual)
        .chain(FOR_ROOT.map(PathBuf::from))
        .collect();
    // The directories come from PATH, so they contain no colon.
    env::join_paths(all).unwrap_or(usual)
}

/// Why this machine doesn't allow sandboxes; `None` if it does.
pub(crate) fn missing_for_all() -> Option<String> {
    let tried = || {
        Command::new(env::current_exe()?)
            .arg(PROBE)
            .stdin(Stdio::null())
            .output()
    };
    match tried() {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(e) => Some(e.to_string()),
    }
}

/// Why a contender can't run here; `None` if it can.
pub(crate) fn missing_for(contender: &Contender) -> Option<String> {
    let programs: &[(&str, &str)] = match contender.kind {
        Kind::Chinthe { .. } => return refused(contender),
        Kind::Tutorial => &[KEEPALIVED, HAPROXY, UNSHARE, ("killall", "psmisc")],
        Kind::Expert => &[KEEPALIVED, HAPROXY, UNSHARE],
    };
    if !rustix::process::geteuid().is_root() {
        return Some(
            "keepalived and haproxy need root, even in namespaces: haproxy changes its user".into(),
        );
    }
    programs
        .iter()
        .find_map(|(program, package)| missing(program, package))
}

/// Why a fault can't be caused here; `None` if it can.
pub(crate) fn missing_for_fault(fault: Fault) -> Option<String> {
    if fault == Fault::Quota && Quota::root().is_none() {
        return Some(
            "a CPU quota needs root, and control groups with the CPU controller in /sys/fs/cgroup"
                .into(),
        );
    }
    fault.needs_nft().then(|| missing("nft", "nftables"))?
}

/// The machine and the versions for the report.
pub(crate) fn host() -> Host {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    Host {
        kernel: fs::read_to_string("/proc/sys/kernel/osrelease")
            .unwrap_or_default()
            .trim()
            .into(),
        cores,
        debug_build: cfg!(debug_assertions),
        keepalived: version("keepalived", "--version"),
        haproxy: version("haproxy", "-v"),
    }
}

const KEEPALIVED: (&str, &str) = ("keepalived", "keepalived");
const HAPROXY: (&str, &str) = ("haproxy", "haproxy");
const UNSHARE: (&str, &str) = ("unshare", "util-linux");

fn missing(program: &str, package: &str) -> Option<String> {
    let found = env::split_paths(&path()).any(|directory| directory.join(program).is_file());
    (!found).then(|| format!("there is no {program} here: apt-get install {package}"))
}

/// The error of `chinthe check` for the contender's configuration, such as an unknown option.
fn refused(contender: &Contender) -> Option<String> {
    let file =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("failover-{}.toml", contender.name));
    let checked = || -> io::Result<_> {
        fs::write(&file, settings::chinthe(contender, Fault::PowerOff))?;
        Command::new(program())
            .arg("check")
            .arg(&file)
            .stdin(Stdio::null())
            .output()
    };
    let outcome = match checked() {
        Ok(output) if output.status.success() => None,
        Ok(output) => {
            let said = String::from_utf8_lossy(&output.stderr);
            Some(
                said.lines()
                    .next()
                    .unwrap_or("its configuration is refused")
                    .to_owned(),
            )
        }
        Err(e) => Some(format!("{} check: {e}", program())),
    };
    // The next call overwrites the file.
    let _ = fs::remove_file(&file);
    outcome
}

/// The first line of a program's version; empty if the program is missing.
fn version(program: &str, argument: &str) -> String {
    let output = Command::new(program)
        .env("PATH", path())
        .arg(argument)
        .stdin(Stdio::null())
        .output();
    let Ok(output) = output else {
        return String::new();
    };
    assert!(output.status.success(), "{program} {argument}: {output:?}");
    let said = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&said)
        .lines()
        .next()
        .unwrap_or_default()
        .into()
}

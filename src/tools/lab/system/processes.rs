//! The processes of the sandbox, from `/proc`.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, RawPid};

use super::namespace::Namespace;

/// The child processes of `parent`. Ids are those in the sandbox's pid namespace.
pub(crate) fn children(parent: Pid) -> Vec<Pid> {
    let all = all();
    let Some(parent) = all
        .iter()
        .find(|process| process.id == parent.as_raw_pid())
        .map(|p| p.listed_as)
    else {
        return Vec::new();
    };
    all.iter()
        .filter(|process| process.parent == parent)
        .filter_map(|process| Pid::from_raw(process.id))
        .collect()
}

pub(crate) fn in_network(space: &Namespace) -> Vec<Pid> {
    // All links to a namespace have the same target.
    let name = |link: PathBuf| fs::read_link(link).ok();
    let network = name(format!("/proc/self/fd/{}", space.network.as_raw_fd()).into());
    let mut all = all();
    all.retain(|process| name(format!("/proc/{}/ns/net", process.listed_as).into()) == network);
    all.iter()
        .filter_map(|process| Pid::from_raw(process.id))
        .collect()
}

/// Whether the process was started with this argument.
pub(crate) fn has_argument(process: Pid, argument: &str) -> bool {
    let Some(process) = find(process) else {
        return false;
    };
    let line = fs::read(format!("/proc/{}/cmdline", process.listed_as)).unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| word == argument.as_bytes())
}

/// Whether a thread of the process still runs. The main thread can end before the others, which
/// keep the sockets open.
pub(crate) fn is_running(process: Pid) -> bool {
    let Some(process) = find(process) else {
        return false;
    };
    let Ok(threads) = fs::read_dir(format!("/proc/{}/task", process.listed_as)) else {
        return false;
    };
    threads.flatten().any(|thread| {
        let state = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // The state follows the name, which is in brackets.
        state
            .rsplit(") ")
            .next()
            .is_some_and(|fields| !fields.is_empty() && !fields.starts_with(['Z', 'X']))
    })
}

fn find(id: Pid) -> Option<Process> {
    all()
        .into_iter()
        .find(|process| process.id == id.as_raw_pid())
}

struct Process {
    /// The id in the mounted `/proc`, which may belong to another pid namespace.
    listed_as: RawPid,
    /// The parent's id in that `/proc`.
    parent: RawPid,
    /// The id in the sandbox's pid namespace.
    id: RawPid,
}

fn all() -> Vec<Process> {
    let own = fs::read_link("/proc/self/ns/pid").ok();
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| {
            let directory = entry.path();
            let listed_as = entry.file_name().to_str()?.parse().ok()?;
            if fs::read_link(directory.join("ns/pid")).ok() != own {
                return None;
            }
            read(listed_as, &directory)
        })
        .collect()
}

fn read(listed_as: RawPid, directory: &Path) -> Option<Process> {
    let status = fs::read_to_string(directory.join("status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
    let parent = field("PPid:")?.trim().parse().ok()?;
    // The ids from the outermost to the innermost namespace.
    let id = field("NSpid:")?.split_whitespace().last()?.parse().ok()?;
    Some(Process {
        listed_as,
        parent,
        id,
    })
}

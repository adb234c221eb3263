//! Faults in the system calls of one thread of a daemon.

use std::error::Error;
use std::fs;
use std::process::{Child, Command, Stdio};

use chinthe_lab::{Lab, Node};

use super::cluster::WAIT_TIMEOUT;

/// Lets strace `inject` a fault into the thread called `name`. `select` can add a filter.
pub(crate) fn disturb_thread(
    (lab, node): (&Lab, &Node),
    name: &str,
    inject: &str,
    select: impl FnOnce(&mut Command),
) -> Result<Child, Box<dyn Error>> {
    let mut threads = fs::read_dir(format!("/proc/{}/task", node.daemon()?))?.flatten();
    let read = |thread: &fs::DirEntry, file| {
        fs::read_to_string(thread.path().join(file)).unwrap_or_default()
    };
    let thread = threads.find(|thread| read(thread, "comm").trim_end() == name);
    let thread = thread.ok_or_else(|| format!("no thread is called `{name}`"))?;
    let mut strace = node.machine().command("strace");
    strace
        .arg("-p")
        .arg(thread.file_name())
        .arg(format!("--inject={inject}"));
    select(&mut strace);
    let strace = strace.stderr(Stdio::null()).spawn()?;
    lab.wait_for("strace to attach", WAIT_TIMEOUT, || {
        !read(&thread, "status").contains("TracerPid:\t0\n")
    })?;
    Ok(strace)
}

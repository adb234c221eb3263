//! Finds the programs that the benchmarks compare with.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

/// Whether a command exists.
pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Puts Debian 13's `HAProxy` 3.0 first in `PATH`, and unpacks it into the build directory if it is
/// missing there. If that fails, the installed haproxy stays. Call it before the first thread starts.
/// `target_tmpdir` is `CARGO_TARGET_TMPDIR`, which cargo sets only for benchmarks and tests.
#[allow(unsafe_code)]
pub fn prefer_current_haproxy(target_tmpdir: &str) -> Result<()> {
    let directory = Path::new(target_tmpdir).with_file_name("haproxy");
    let may_install = std::env::var_os("CHINTHE_NO_INSTALL").is_none_or(|value| value != "1");
    if !directory.exists() && may_install && is_installed("apt-get") {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../bench/proxy/fetch-haproxy");
        Command::new(script).arg(&directory).status()?;
    }
    let before = std::env::var_os("PATH").unwrap_or_default();
    let paths = std::iter::once(directory.join("path")).chain(std::env::split_paths(&before));
    let path = std::env::join_paths(paths)?;
    // SAFETY: the process has no other thread yet.
    unsafe { std::env::set_var("PATH", path) };
    if let Ok(version) = Command::new("haproxy").arg("-v").output() {
        let text = String::from_utf8_lossy(&version.stdout);
        eprintln!("{}", text.lines().next().unwrap_or_default());
    }
    Ok(())
}

//! The daemon's panic hook, which aborts the process.

use std::{panic, process, thread};

/// Installs a panic hook that aborts the process. The guard process then removes the VIPs, and the
/// launcher starts another daemon. Otherwise tokio would end only the task, and the node would keep
/// its VIPs with health check results that no longer change.
///
/// The gossip thread is the exception, because a peer can make the gossip library chitchat panic.
/// That thread restarts chitchat.
pub(super) fn abort_on_panic() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        print(panic);
        if thread::current().name() != Some(chinthe_peers::gossip::THREAD) {
            process::abort();
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_panic_in_a_task_ends_the_process_except_on_the_gossip_thread() {
        if let Ok(name) = std::env::var("PANICKING_THREAD") {
            abort_on_panic();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap();
            let task = runtime.spawn(async { panic!("a mistake") });
            let thread = thread::Builder::new()
                .name(name)
                .spawn(move || runtime.block_on(task));
            return assert!(thread.unwrap().join().unwrap().is_err());
        }
        let aborted = Some(rustix::process::Signal::ABORT.as_raw());
        for (name, signal) in [
            ("health", aborted),
            ("background", aborted),
            ("gossip", None),
        ] {
            let mut test = process::Command::new("sh");
            test.args(["-c", "ulimit -c 0; exec \"$0\" a_panic_in_a_task"])
                .arg(std::env::current_exe().unwrap());
            let status = test.env("PANICKING_THREAD", name).output().unwrap().status;
            assert_eq!(
                (status.signal(), status.success()),
                (signal, signal.is_none()),
                "{name}"
            );
        }
    }
}

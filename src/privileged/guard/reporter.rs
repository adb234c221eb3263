//! The guard's reports to the daemon.

use std::io;
use std::rc::Rc;

use crate::guard::kernel::ErrorsByAddress;
use crate::launcher::channel::Channel;
use chinthe_election::guard::{OptionalKernelFeature, Report};
use chinthe_model::timing::GUARD_HEARTBEAT;

/// A request that the kernel has refused.
pub(crate) struct KernelError {
    pub(crate) action: &'static str,
    pub(crate) error: io::Error,
}

impl KernelError {
    pub(crate) fn for_action(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self { action, error }
    }
}

/// Sends the guard's reports to the daemon. All clones share one queue, so the reports stay in
/// order.
#[derive(Clone)]
pub(crate) struct Reporter(pub(crate) Rc<Channel>);

impl Reporter {
    /// Queues a report for the daemon. [`flush_reports`](Self::flush_reports) sends it.
    pub(crate) fn queue_report(&self, report: &Report) {
        // This fails if the daemon is dead, or hangs and has left too many reports unread. In both
        // cases its holds expire, so the error needs no handling.
        let _ = self.0.queue_message(report);
    }

    pub(crate) fn flush_reports(&self) {
        let _ = self.0.flush();
    }

    pub(crate) fn report_trouble(&self, text: String) {
        self.queue_report(&Report::Trouble { text });
    }

    /// Reports the first address that the kernel has refused, if there is one.
    pub(crate) fn report_refused_addresses(&self, action: &str, refused: &ErrorsByAddress) {
        if let Some((address, error)) = refused.first_key_value() {
            self.report_trouble(format!(
                "can't {action} {address}{}: {error}",
                and_n_more_suffix(refused.len())
            ));
        }
    }

    /// Reports to the daemon that the kernel has refused the nftables rules of the feature `part`,
    /// or without an `error` that it accepts them. `purpose` names the rules in the message.
    pub(crate) fn report_nftables_write_result(
        &self,
        part: OptionalKernelFeature,
        purpose: &str,
        error: Option<io::Error>,
    ) {
        let reason = error.map(|error| match error.kind() {
            // `EPERM` can't mean a missing `CAP_NET_ADMIN`, because the guard would not have
            // started without it.
            io::ErrorKind::PermissionDenied => format!("the rules for {purpose}: it lets no rule change a packet in a user namespace, such as an unprivileged container"),
            _ => format!("the rules for {purpose}: {error}"),
        });
        self.queue_report(&Report::Rejected(part, reason));
    }

    /// Reports that the guard can't work on this machine.
    pub(crate) fn report_start_failure(&self, KernelError { action, error }: &KernelError) {
        let hint = if error.kind() == io::ErrorKind::PermissionDenied {
            "run it as root, or with the capabilities CAP_NET_ADMIN and CAP_NET_RAW (systemd: AmbientCapabilities=)"
        } else {
            "`ip addr` and `dmesg` may show the cause"
        };
        self.queue_report(&Report::Refused {
            error: format!("the guard can't {action}: {error}"),
            hint: hint.into(),
        });
        self.flush_reports();
    }

    /// Awaits a request to the kernel. Meanwhile it sends heartbeats, so that the daemon doesn't
    /// take the guard for hung.
    pub(crate) async fn await_with_heartbeats<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            self.flush_reports();
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = tokio::time::sleep(GUARD_HEARTBEAT) => self.queue_report(&Report::Waiting),
            }
        }
    }
}

/// The text " and N more" for a message that names only the first of `count` addresses. Empty for a
/// single one.
pub(crate) fn and_n_more_suffix(count: usize) -> String {
    if count > 1 {
        format!(" and {} more", count - 1)
    } else {
        String::new()
    }
}

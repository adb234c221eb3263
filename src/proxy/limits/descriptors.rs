//! The limit of open files, and how many connections it allows.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::socket::side::MAX_PIPES;

/// How many connections may be open at once: as `configured`, or as many as the limit of open files
/// allows.
///
/// Raises the soft limit of open files to the hard limit. Logs a warning if it is too low for
/// `configured`.
pub(crate) fn max_connections(
    configured: Option<usize>,
    workers: usize,
    listeners: usize,
) -> usize {
    let descriptors = raise_open_files_limit();
    let pipes = 2 * MAX_PIPES * workers;
    let reserved =
        RESERVED_DESCRIPTORS + (pipes + listeners.saturating_sub(USUAL_LISTENERS)) as u64;
    let possible = connections_for(descriptors, reserved);
    if let Some(max_connections) = configured.filter(|configured| *configured > possible) {
        tracing::warn!(
            max_connections,
            descriptors,
            needed = reserved + 2 * max_connections as u64,
            "the limit of open files is too low for max_connections; raise it with LimitNOFILE= in the systemd unit or with `ulimit -Hn`"
        );
    }
    let connections = configured.unwrap_or(possible);
    tracing::info!(
        workers,
        connections,
        descriptors,
        "The proxy has {workers} workers, and room for {connections} connections."
    );
    connections
}

/// Returns the new soft limit. If the kernel refuses to raise it, it stays as it is.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let is_raised = limit.current == limit.maximum || setrlimit(Resource::Nofile, raised).is_ok();
    if is_raised {
        limit.maximum
    } else {
        limit.current
    }
    .unwrap_or(u64::MAX)
}

/// Lets the kernel allocate its table for the first 65,536 descriptors now. That takes 512 KiB of
/// its memory.
///
/// The kernel doubles the table when it is full. Each time, all threads that open a descriptor wait
/// for an RCU grace period, which lasts hundreds of milliseconds on a busy machine. A burst of
/// clients would stall workers and driver several times in a row.
pub fn grow_descriptor_table() {
    const ENOUGH: u64 = 65_536;
    let count = getrlimit(Resource::Nofile)
        .current
        .map_or(ENOUGH, |limit| limit.min(ENOUGH));
    // The table never shrinks. After an error it grows on demand.
    drop(rustix::io::fcntl_dupfd_cloexec(
        std::io::stderr(),
        count.saturating_sub(1) as i32,
    ));
}

/// Each connection needs two descriptors.
fn connections_for(descriptors: u64, reserved: u64) -> usize {
    let connections = descriptors.saturating_sub(reserved) / 2;
    usize::try_from(connections)
        .unwrap_or(usize::MAX)
        .clamp(1, MAX_CONNECTIONS)
}

/// File descriptors for listeners, health checks, peers, the admin server and logs.
const RESERVED_DESCRIPTORS: u64 = 256;

/// The part of the reserved descriptors that is for listeners.
const USUAL_LISTENERS: usize = 64;

/// Limit where the number of open files is unlimited. A connection takes about 16 kB of kernel
/// memory.
const MAX_CONNECTIONS: usize = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_connections_leaves_descriptors_for_the_rest_and_is_never_zero() {
        assert_eq!(connections_for(20_000, 256), 9_872);
        assert_eq!(connections_for(10, 256), 1);
        assert_eq!(connections_for(u64::MAX, 256), MAX_CONNECTIONS);
    }
}

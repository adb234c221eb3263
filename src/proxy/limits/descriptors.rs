//! The limit of open files, and how many connections it allows.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::socket::side::MAX_PIPES;
use chinthe_config as config;

/// How the proxy divides its limit of open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorBudget {
    /// How many client connections the limit allows, from 1 to 1,000,000 or `max_connections`.
    pub clients: usize,
    pub(crate) pipes_per_worker: usize,
}

impl DescriptorBudget {
    /// Divides `descriptors` for a proxy that listens at this number of addresses and ports.
    ///
    /// A client and a pipe each take two descriptors. Pipes only save CPU time, so they get what
    /// `max_connections` leaves, or without that option a small share.
    pub fn new(descriptors: u64, settings: &config::Proxy, listeners: usize) -> Self {
        let workers = count_workers(settings);
        let of_workers = count_descriptors_of_workers(settings, listeners);
        let descriptors = usize::try_from(descriptors).unwrap_or(usize::MAX);
        let pairs = descriptors.saturating_sub(RESERVED_DESCRIPTORS + of_workers) / 2;
        let spare_pairs = match settings.max_connections {
            Some(configured) => pairs.saturating_sub(configured),
            None => pairs / PAIRS_PER_PIPE,
        };
        let pipes_per_worker = MAX_PIPES.min(spare_pairs / workers);
        let most = MAX_CONNECTIONS.max(settings.max_connections.unwrap_or(0));
        Self {
            clients: (pairs - pipes_per_worker * workers).clamp(1, most),
            pipes_per_worker,
        }
    }

    /// The lowest limit of open files with which a new daemon can take over this number of `sockets`.
    /// It may use half of the reserve, so that a full node can get further workers or listeners.
    pub fn needed_for_handover(sockets: usize, settings: &config::Proxy, listeners: usize) -> u64 {
        let of_workers = count_descriptors_of_workers(settings, listeners);
        sockets.saturating_add(of_workers + RESERVED_DESCRIPTORS / 2) as u64
    }

    /// Raises the soft limit of open files to the hard limit, and divides that. Logs a warning if
    /// it is too low for `max_connections`.
    pub(crate) fn of_this_process(settings: &config::Proxy, listeners: usize) -> Self {
        let descriptors = raise_open_files_limit();
        let budget = Self::new(descriptors, settings, listeners);
        let connections = settings.max_connections.unwrap_or(budget.clients);
        if connections > budget.clients {
            tracing::warn!(
                max_connections = connections,
                descriptors,
                possible = budget.clients,
                "the limit of open files is too low for max_connections; raise it with LimitNOFILE= in the systemd unit or with `ulimit -Hn`"
            );
        }
        let workers = count_workers(settings);
        tracing::info!(
            workers,
            connections,
            descriptors,
            "The proxy has {workers} workers, and room for {connections} connections."
        );
        budget
    }
}

fn count_descriptors_of_workers(settings: &config::Proxy, listeners: usize) -> usize {
    count_workers(settings) * (DESCRIPTORS_PER_WORKER + listeners)
}

/// The number of the proxy's threads: as configured, or one for each core.
pub fn count_workers(settings: &config::Proxy) -> usize {
    settings
        .workers
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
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

/// File descriptors for health checks, peers, the admin server and logs, and for the listeners
/// that a reload adds.
const RESERVED_DESCRIPTORS: usize = 256;

/// A worker has two descriptors for its epoll instance, and one to wake it.
const DESCRIPTORS_PER_WORKER: usize = 3;

/// Without `max_connections`, at most one of this many pairs of descriptors is a pipe.
const PAIRS_PER_PIPE: usize = 32;

/// Limit where the number of open files is unlimited. A connection takes about 16 kB of kernel
/// memory.
const MAX_CONNECTIONS: usize = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// The clients, and the pipes of each worker, with one listener.
    fn divide(descriptors: u64, workers: usize, max_connections: Option<usize>) -> (usize, usize) {
        let settings = config::Proxy {
            workers: Some(workers),
            max_connections,
            backlog: 1,
            congestion_control: None,
        };
        let budget = DescriptorBudget::new(descriptors, &settings, 1);
        (budget.clients, budget.pipes_per_worker)
    }

    #[test]
    fn the_number_of_connections_leaves_descriptors_for_the_rest_and_is_never_zero() {
        assert_eq!(divide(20_000, 2, None), (9_740, MAX_PIPES));
        assert_eq!(divide(10, 2, None), (1, 0));
        assert_eq!(divide(u64::MAX, 2, None), (MAX_CONNECTIONS, MAX_PIPES));
    }

    #[test]
    fn clients_get_descriptors_before_pipes_do() {
        assert_eq!(divide(4096, 32, None), (1824, 1));
        assert_eq!(divide(4096, 32, Some(1850)), (1856, 0));
        assert_eq!(divide(4096, 32, Some(5000)), (1856, 0));
        assert_eq!(divide(4096, 32, Some(1000)), (1024, 26));
    }
}

//! The proxy: accepts clients and relays bytes between each client and one backend.
//!
//! ```text
//!                  Plan, Pools, shares      Counters, loop counts
//!   driver thread ───────┐                           ▲
//!                        ▼                           │
//!   clients ──▶ workers: one thread with one epoll instance per core ──▶ backends
//!                        │
//!                        └──▶ ProxyReport: a connect failed or is overdue, or no backend is left
//! ```
//!
//! The life of a connection, which stays on one worker until an upgrade:
//!
//! 1. The worker accepts the client and chooses a backend by weight (`balance`). If services share
//!    the listener, the client's TLS hello chooses one of them first.
//! 2. It connects to the backend. If that fails or takes much longer than usual, it tries the next
//!    backend; a sticky client waits for a slow one. If none is left, it repeats the attempts until
//!    the health checks have decided. Without a free place the client waits in a queue (`tcp`).
//! 3. It relays each direction on its own, through a buffer or, for large transfers, within the
//!    kernel (`socket`). It reads nothing more until the last piece is written, so a slow reader
//!    slows its sender down.
//! 4. An end of stream ends one direction; the other one goes on. A reset ends both and is passed
//!    on as a reset. A stream that the proxy cuts ends with a reset, too.
//! 5. Timeouts count the time without a byte in either direction, as in `HAProxy`'s TCP mode. After
//!    the client timeout the backend receives an end of stream and may still answer. After the
//!    server timeout both sides are closed. A timeout is a reset if the client waits for
//!    data, or if data is undelivered.
//!
//! A UDP service has a session for each client instead of a connection.
//!
//! Workers get immutable plans and pools, and write counters that others read. They share the
//! limits and their queues, so the number of workers changes only the speed. A connection takes a
//! lock only if clients wait at one of its limits, if its service has limits per source, if it is
//! refused, or if its backend is so busy that source ports are reused.
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `model` | the data that all parts share: the plan, reports, log records, the clock |
//! | `socket` | listeners, connects, datagrams, and the transfer of bytes |
//! | `ports` | the source ports of connections to backends |
//! | `limits` | the limits of the node, of a service, of a backend and of a source |
//! | `clients` | who has connected lately, who was refused, who is blocked, and the sample for a reload |
//! | `counters` | the counters of each worker, and their sums |
//! | `balance` | the choice of a backend |
//! | `context` | what the connections and sessions of one worker share |
//! | `tcp` | a connection, from the accepted client to the last byte |
//! | `udp` | sessions |
//! | `worker` | the event loop |
//! | `control` | [`Proxy`], the daemon's handle for the workers |
//! | `handover` | the move of all connections to a new daemon |

mod model;

mod socket;

mod ports;

mod limits;

mod clients;

mod counters;

mod balance;

mod context;

mod tcp;

mod udp;

mod worker;

mod control;

mod handover;

#[cfg(test)]
mod tests;

pub use balance::pools::turns;
pub use chinthe_model::{Pool, PoolTarget, Pools};
pub use clients::arrivals::ArrivalCount;
pub use clients::refusals::Refusal;
pub use context::AcceptedClient;
pub use control::{ConnectWatch, ConnectionCount, Listeners, Proxy};
pub use counters::by_variant::Counts;
pub use counters::totals::{
    BackendCounters, CONNECT_DURATION_BOUNDS, CONNECTION_DURATION_BOUNDS, ConnectionLimit,
    Counters, FIRST_BYTE_BOUNDS, Forwarded, Histogram, QUEUE_DURATION_BOUNDS, ServiceCounters,
    ServiceLoad, Traffic,
};
pub use handover::{HANDOVER_FORMAT, receive_connections, send_connections};
pub use limits::descriptors::{
    DescriptorBudget, count_workers, grow_descriptor_table, raise_open_files_limit,
};
pub use model::ending::Ending;
pub use model::hello::{Hello, example_hello, read_hello};
pub use model::plan::{Plan, ServicePlan};
pub use model::record::{
    Bytes, CloseReason, ConnectionRecord, LoggedService, OpenConnection, Served,
};
pub use model::reply_times::ReplyTimes;
pub use model::report::{ConnectFailure, ProxyReport, Rejection};
pub use model::source::{Source, SourceLimits};
pub use socket::listener::{
    check_congestion_control, check_port_is_free, listen, listen_udp, prepare_listener,
};

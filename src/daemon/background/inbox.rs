//! The inbox of the driver (the thread of the control loop): a bounded queue of notifications from
//! other threads, and a file descriptor that wakes the driver.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::oneshot;

use crate::cluster_link::LinkReport;
use crate::reload::LoopRequest;
use chinthe_config::ErrorReport;
use chinthe_core::{BackendId, VipId};
use chinthe_health::HealthReport;
use chinthe_peers::gossip;
use chinthe_proxy::ProxyReport;
use chinthe_report::admin::{AdoptRequest, AdoptResult, Operator, OverrideRequest, OverrideResult};
use chinthe_wire::text_hash;

/// How many notifications fit into the inbox of the control loop, which handles this many within a
/// few milliseconds. Further ones are dropped, unless they have a [`NotificationSubject`]: the
/// latest one for each subject is kept outside the queue.
const CAPACITY: usize = 4096;
/// Reports from health checks, proxy and gossip leave this many places in the inbox free, so that a
/// flood of them can't displace a signal or an operator's request.
const RESERVED: usize = 256;
/// The control loop is woken when this many reports from health checks, proxy and gossip are in its
/// inbox, even if none of them is urgent.
const MAX_WAITING: usize = CAPACITY / 4;

/// A message from another thread to the driver, the thread that runs the control loop.
#[derive(Debug)]
pub(crate) enum DriverNotification {
    /// The result of a health check or of a `[[check]]` command.
    Health(HealthReport),
    Proxy(ProxyReport),
    Gossip(gossip::Report),
    Link(LinkReport),
    /// The result of the DNS lookup of a seed's host name.
    Seed {
        name: String,
        addresses: Vec<SocketAddr>,
    },
    /// An operator sets an override: a manual setting such as the drain of a backend or node, or
    /// the move of a VIP.
    SetOverride {
        request: Box<OverrideRequest>,
        operator: Operator,
        /// The channel for the reply. If the inbox is full, the channel is dropped, from which the
        /// client learns that nothing has changed.
        answer: oneshot::Sender<OverrideResult>,
        /// The tracing span of the admin request.
        span: tracing::Span,
    },
    Reload(LoopRequest),
    /// Key-value pairs that this node publishes to the other nodes by gossip, for example its
    /// problems or its connections.
    Publish(Vec<(String, String)>),
    /// An operator removes a dead node from the list of the nodes that the cluster expects
    /// (`chinthe forget`).
    Forget {
        node: String,
        operator: String,
        answer: oneshot::Sender<Result<(), ErrorReport>>,
    },
    /// An operator makes this cluster take over a VIP from a running keepalived, or give it back.
    Adopt(AdoptRequest, oneshot::Sender<AdoptResult>),
    /// An admin request needs an up-to-date snapshot of the node's state. The control loop replies
    /// when it has published one.
    Refresh(oneshot::Sender<()>),
    /// A write of the overrides to the disk has ended.
    Stored,
    /// The daemon has received SIGTERM or SIGINT, and has to stop.
    Terminate,
}

/// What a notification is about, for the kinds that must not be lost because their sender doesn't
/// repeat them. If the inbox is full, the latest notification for each subject is kept outside the
/// queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NotificationSubject {
    Backend(BackendId, Option<SocketAddr>),
    Path(u64),
    Notified(VipId),
    Agent(BackendId, SocketAddr),
    Directory,
    /// The hash of the key.
    Published(u64),
    LinkNews,
    Namesake {
        is_younger: bool,
    },
}

/// The notifications that did not fit into the inbox's queue and must not be lost: the latest one
/// for each subject.
type InboxOverflow = Arc<Mutex<BTreeMap<NotificationSubject, DriverNotification>>>;

impl DriverNotification {
    fn overflow_subject(&self) -> Option<NotificationSubject> {
        Some(match self {
            // The next check can be an hour away, and a node isn't ready without the first one.
            Self::Health(HealthReport::Backend(result)) if !result.is_repeated => {
                NotificationSubject::Backend(result.backend, result.address)
            }
            Self::Health(HealthReport::Path { number, .. }) => NotificationSubject::Path(*number),
            Self::Health(HealthReport::Notified { change, .. }) => {
                NotificationSubject::Notified(change.vip.id)
            }
            Self::Health(HealthReport::Agent(agent)) => {
                NotificationSubject::Agent(agent.backend, agent.address)
            }
            Self::Gossip(gossip::Report::Directory(_)) => NotificationSubject::Directory,
            Self::Link(LinkReport::Publish((key, _))) => {
                NotificationSubject::Published(text_hash(key))
            }
            // The next fetch repeats the rows of a dropped one.
            Self::Link(LinkReport::News(_)) => NotificationSubject::LinkNews,
            Self::Gossip(gossip::Report::NameTaken { younger, .. }) => {
                NotificationSubject::Namesake {
                    is_younger: *younger,
                }
            }
            _ => return None,
        })
    }

    /// Whether this notification wakes the control loop at once. Other notifications wait for the
    /// loop's next round, 100 ms at most.
    fn is_urgent(&self) -> bool {
        match self {
            Self::Health(HealthReport::Backend(result)) => !result.is_repeated,
            Self::Health(HealthReport::Lookup(result)) => result.has_changed,
            Self::Gossip(gossip::Report::Traffic { .. }) => false,
            _ => true,
        }
    }
}

/// The sending end of the control loop's inbox. Any thread can have a clone.
#[derive(Clone)]
pub(crate) struct InboxSender {
    queue: SyncSender<DriverNotification>,
    /// How many reports of health checks, proxy and gossip were sent since the control loop last
    /// emptied the queue.
    reports: Arc<AtomicUsize>,
    overflow: InboxOverflow,
    wakeup: Arc<OwnedFd>,
}

/// The receiving end of the control loop's inbox. Its file descriptor becomes readable when the
/// loop should wake up.
pub(crate) struct DriverInbox {
    queue: Receiver<DriverNotification>,
    reports: Arc<AtomicUsize>,
    overflow: InboxOverflow,
    wakeup: Arc<OwnedFd>,
}

pub(crate) fn driver_inbox_channel() -> io::Result<(InboxSender, DriverInbox)> {
    let wakeup = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    let (sender, queue) = sync_channel(CAPACITY);
    let reports = Arc::default();
    let overflow = InboxOverflow::default();
    let sender = InboxSender {
        queue: sender,
        reports: Arc::clone(&reports),
        overflow: Arc::clone(&overflow),
        wakeup: Arc::clone(&wakeup),
    };
    Ok((
        sender,
        DriverInbox {
            queue,
            reports,
            overflow,
            wakeup,
        },
    ))
}

impl InboxSender {
    /// Queues a notification for the control loop. Never waits for a free place: [`CAPACITY`]
    /// describes what happens if the queue is full.
    pub(crate) fn send(&self, notification: DriverNotification) {
        let Some(subject) = notification.overflow_subject() else {
            self.try_send(notification);
            return;
        };
        let mut overflow = self.overflow.lock().unwrap_or_else(PoisonError::into_inner);
        match self.try_send(notification) {
            Some(refused) => overflow.insert(subject, refused),
            None => overflow.remove(&subject),
        };
    }

    /// Queues a notification, and wakes the control loop if necessary. Returns the notification if
    /// the queue has no room for it, and `None` if it was queued.
    fn try_send(&self, notification: DriverNotification) -> Option<DriverNotification> {
        let is_report = matches!(
            notification,
            DriverNotification::Health(_)
                | DriverNotification::Proxy(_)
                | DriverNotification::Gossip(_)
        );
        let waiting = if is_report {
            self.reports.fetch_add(1, Ordering::Relaxed)
        } else {
            0
        };
        let wakes = notification.is_urgent() || waiting >= MAX_WAITING;
        if waiting >= CAPACITY - RESERVED {
            return Some(notification);
        }
        if let Err(TrySendError::Full(notification)) = self.queue.try_send(notification) {
            return Some(notification);
        }
        if wakes {
            let _ = rustix::io::write(&*self.wakeup, &1u64.to_ne_bytes());
        }
        None
    }

    /// Sends the control loop the notification that `question` builds around a reply channel, and
    /// returns the receiver of the reply. The receiver gets an error if the notification is
    /// dropped.
    pub(crate) fn send_request<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>) -> DriverNotification,
    ) -> oneshot::Receiver<T> {
        let (answer, result) = oneshot::channel();
        self.send(question(answer));
        result
    }
}

impl DriverInbox {
    /// Makes the descriptor unreadable again. Call this before [`take_all`](Self::take_all).
    pub(crate) fn clear_wakeup(&self) {
        let _ = rustix::io::read(&*self.wakeup, &mut [0; 8]);
    }

    /// Removes and returns all queued notifications.
    pub(crate) fn take_all(&self) -> Vec<DriverNotification> {
        let mut notifications: Vec<_> = self.queue.try_iter().take(CAPACITY).collect();
        // If a sender has the lock, these reports wait for the next round.
        if let Ok(mut overflow) = self.overflow.try_lock() {
            notifications.extend(std::mem::take(&mut *overflow).into_values());
        }
        self.reports.store(0, Ordering::Relaxed);
        notifications
    }
}

impl AsFd for DriverInbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wakeup.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_health::PathOutcome;

    #[test]
    fn notifications_that_do_not_fit_are_dropped() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        for _ in 0..CAPACITY + 10 {
            sender.send(DriverNotification::Seed {
                name: String::new(),
                addresses: Vec::new(),
            });
        }
        assert_eq!(inbox.take_all().len(), CAPACITY);
        assert_eq!(inbox.take_all().len(), 0);
        sender.send(DriverNotification::Terminate);
        assert!(matches!(
            inbox.take_all()[..],
            [DriverNotification::Terminate]
        ));
    }

    #[test]
    fn a_repeated_health_result_does_not_wake_the_driver() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        for (is_repeated, wakes) in [(true, false), (false, true)] {
            let backend = chinthe_core::BackendId(1);
            let outcome = Ok(std::time::Duration::ZERO);
            let result = chinthe_health::HealthCheckResult {
                backend,
                address: None,
                outcome,
                began_at: std::time::Instant::now(),
                is_repeated,
                is_extra: false,
            };
            sender.send(DriverNotification::Health(HealthReport::Backend(result)));
            assert_eq!(rustix::io::read(&inbox, &mut [0; 8]).is_ok(), wakes);
            assert_eq!(inbox.take_all().len(), 1);
        }
    }

    #[test]
    fn a_signal_arrives_after_a_flood_of_reports() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        let service = chinthe_core::ServiceId(1);
        let report = || {
            sender.send(DriverNotification::Proxy(ProxyReport::NoBackend {
                service,
            }));
        };
        (0..CAPACITY).for_each(|_| report());
        sender.send(DriverNotification::Terminate);
        assert!(matches!(
            inbox.take_all().last(),
            Some(DriverNotification::Terminate)
        ));
        report();
        assert_eq!(inbox.take_all().len(), 1);
    }

    #[test]
    fn an_operator_learns_that_a_request_did_not_fit() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        let send_request = || {
            let target = chinthe_core::OverrideTarget::Node { node: "ha1".into() };
            let request = OverrideRequest {
                further_weights: Vec::new(),
                wait: false,
                dry_run: false,
                owner: None,
                close_after: None,
                reason: None,
                force: false,
                target,
                settings: Vec::new(),
                duration: None,
            };
            let (answer, answered) = oneshot::channel();
            let span = tracing::Span::none();
            let operator = Operator {
                description: String::new(),
                owner: chinthe_core::Owner {
                    caller: chinthe_core::Caller::Socket,
                    label: String::new(),
                },
            };
            sender.send(DriverNotification::SetOverride {
                request: Box::new(request),
                operator,
                answer,
                span,
            });
            answered
        };
        let mut first = send_request();
        for _ in 0..CAPACITY {
            sender.send(DriverNotification::Seed {
                name: String::new(),
                addresses: Vec::new(),
            });
        }
        let mut last = send_request();
        assert_eq!(first.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(last.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        drop(inbox);
    }

    #[test]
    fn a_full_inbox_keeps_the_first_result_of_each_backend() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        for number in 0..10_000 {
            let result = chinthe_health::HealthCheckResult {
                backend: BackendId(number),
                address: None,
                outcome: Ok(std::time::Duration::ZERO),
                began_at: std::time::Instant::now(),
                is_repeated: false,
                is_extra: false,
            };
            sender.send(DriverNotification::Health(HealthReport::Backend(result)));
        }
        assert_eq!(inbox.take_all().len(), 10_000);
    }

    #[test]
    fn a_full_inbox_keeps_the_latest_outcome_of_each_path_check() {
        let (sender, inbox) = driver_inbox_channel().unwrap();
        let checks = 2 * CAPACITY as u64;
        for outcome in [PathOutcome::Impossible, PathOutcome::Works] {
            for number in 0..checks {
                sender.send(DriverNotification::Health(HealthReport::Path {
                    number,
                    outcome: outcome.clone(),
                }));
            }
        }
        let mut latest = BTreeMap::new();
        for notification in inbox.take_all() {
            if let DriverNotification::Health(HealthReport::Path { number, outcome }) = notification
            {
                latest.insert(number, outcome);
            }
        }
        let working = latest
            .values()
            .filter(|outcome| **outcome == PathOutcome::Works);
        assert_eq!(working.count() as u64, checks);
    }
}

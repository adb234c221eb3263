//! The bookkeeping of the proxy's listening sockets: which are configured, which are open, and the
//! retries for those that could not be opened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::setup::listeners::{self, Listener, ListenerFailures, OpenedListeners};
use chinthe_config::Config;
use chinthe_core::Time;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy as proxy;
use chinthe_reload::Ports;

/// The time between two attempts to open missing listeners.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct ProxyListeners {
    configured: BTreeSet<Listener>,
    open: BTreeSet<Listener>,
    /// The configured listeners that could not be opened, each with the error. Another program can
    /// take a port between a crash and the next daemon.
    pub(super) failures: ListenerFailures,
    /// The thread that tries to open the missing listeners. Opening one can block on the launcher,
    /// the privileged parent process, and the control loop must not block.
    thread: Option<JoinHandle<(OpenedListeners, ListenerFailures)>>,
    retry_at: Time,
}

impl ProxyListeners {
    pub(crate) fn new(config: &Config, failures: ListenerFailures) -> Self {
        Self {
            configured: listeners::configured_listeners(config).collect(),
            failures,
            ..Self::default()
        }
    }

    pub(super) fn set_config(&mut self, config: &Config) {
        self.configured = listeners::configured_listeners(config).collect();
        self.failures
            .retain(|listener, _| self.configured.contains(listener));
    }

    /// All listeners that are configured or still open. A reload doesn't have to open these.
    pub(crate) fn configured_or_open(&self) -> BTreeSet<Listener> {
        &self.configured | &self.open
    }

    /// The configured ports that could not be opened.
    pub(crate) fn ports_that_failed_to_open(&self) -> Ports {
        self.configured
            .difference(&self.open)
            .map(Listener::transport_and_address)
            .collect()
    }

    pub(super) fn has_open_unconfigured_listener(&self) -> bool {
        !self.open.is_subset(&self.configured)
    }

    /// Updates the set of open listeners to match the configuration. Returns which of the newly
    /// `opened` sockets each of the proxy's `workers` has to add, and which listeners to close. A
    /// listener that is no longer configured stays open if `keep` returns true for it.
    pub(crate) fn reconcile(
        &mut self,
        opened: OpenedListeners,
        workers: usize,
        keep: impl Fn(&Listener) -> bool,
    ) -> proxy::Listeners {
        let closed: Vec<Listener> = self
            .open
            .difference(&self.configured)
            .copied()
            .filter(|listener| !keep(listener))
            .collect();
        self.open.retain(|listener| !closed.contains(listener));
        let mut by_worker: Vec<Vec<_>> = (0..workers).map(|_| Vec::new()).collect();
        for (listener, sockets) in opened {
            if self.configured.contains(&listener) && self.open.insert(listener) {
                self.failures.remove(&listener);
                // The old daemon may have had more workers, and so more sockets. Then some workers
                // get several, because closing a socket would reset the clients in its accept
                // queue.
                for (number, socket) in sockets.into_iter().enumerate() {
                    by_worker[number % workers].push((listener.service, socket));
                }
            }
        }
        proxy::Listeners {
            opened: by_worker,
            closed: closed
                .iter()
                .map(|closed| (closed.service, closed.address))
                .collect(),
        }
    }

    /// Tries to open the configured listeners that are not open, on another thread and at most once
    /// per `RETRY_INTERVAL`. Returns the new sockets when such an attempt has ended, otherwise
    /// `None`.
    pub(super) fn retry_missing_listeners(
        &mut self,
        config: &Config,
        launcher: &Arc<Launcher>,
        now: Time,
    ) -> Option<OpenedListeners> {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            let (opened, mut failures) = thread.join().ok()?;
            // A reload may have removed or opened some of these listeners while the thread ran.
            failures.retain(|listener, _| {
                self.configured.contains(listener) && !self.open.contains(listener)
            });
            self.failures = failures;
            return Some(opened);
        }
        if self.thread.is_none() && now >= self.retry_at && !self.configured.is_subset(&self.open) {
            self.retry_at = now + RETRY_INTERVAL;
            let (missing, own): (_, Ports) = (
                &self.configured - &self.open,
                self.open
                    .iter()
                    .map(Listener::transport_and_address)
                    .collect(),
            );
            let settings = config.proxy.clone();
            let launcher = Arc::clone(launcher);
            let open =
                move || listeners::open_where_port_is_free(missing, &own, &settings, &launcher);
            self.thread = thread::Builder::new()
                .name("listeners".into())
                .spawn(open)
                .ok();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;

    #[test]
    fn a_reload_closes_the_listeners_that_are_not_configured_any_more() {
        let two_listeners = chinthe_config::example()
            .replace("[\"0.0.0.0:80\"]", "[\"0.0.0.0:80\", \"0.0.0.0:81\"]");
        let (before, .., core) = example::started(&two_listeners);
        let open = listeners::configured_listeners(&before).collect();
        let mut listeners = ProxyListeners {
            open,
            ..ProxyListeners::default()
        };
        listeners.set_config(&example::node().0);
        assert_eq!(
            listeners
                .reconcile(OpenedListeners::new(), 1, |_| true)
                .closed,
            []
        );
        assert_eq!(
            listeners.configured_or_open().len(),
            2,
            "a listener that is kept is still in use"
        );
        let closed = listeners
            .reconcile(OpenedListeners::new(), 1, |_| false)
            .closed;
        assert_eq!(
            closed,
            [(
                core.services()[0].id(),
                "0.0.0.0:81".parse().expect("an address")
            )]
        );
    }
}

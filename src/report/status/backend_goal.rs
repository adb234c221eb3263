//! What a command waits for after a change of a backend: the end of its connections, or that it is up.
//!
//! A `name` is `SERVICE/BACKEND`, `*/BACKEND` or `SERVICE/BACKEND/ADDRESS`.

use std::net::SocketAddr;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::model::{Backend, Endpoint, Status};
use chinthe_config::Failure;
use chinthe_core::{AdminState, MemberState, Verdict};

/// The pause between two looks at the status.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits for a backend to come up.
const RISE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long it waits for one that the status lacks.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections of all nodes to a backend, or to one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// The open connections. A count above 0 can be two seconds old. The node confirms a count of 0.
    pub open: u64,
    /// Whether new connections can follow, because the server is neither drained, in maintenance nor removed.
    pub in_service: bool,
    /// The nodes that are dead or cut off. Their connections are not counted.
    pub unreachable: Vec<String>,
}

impl Usage {
    /// The counts in the `status`.
    pub(crate) fn in_status(status: &Status, name: &str) -> Self {
        let backends = named_backends(status, name).map(Backend::cluster_connections);
        let addresses = named_addresses(status, name).map(|(_, one)| one.cluster_connections());
        let dead = status
            .members
            .iter()
            .filter(|one| one.state == MemberState::Dead);
        Self {
            open: backends.chain(addresses).fold(0, u64::saturating_add),
            in_service: in_service(status, name).any(|is_ready| is_ready),
            unreachable: dead.map(|one| one.name.clone()).collect(),
        }
    }

    /// Fails if a wait for the last connection would prove nothing. It began with the status `before`.
    pub fn check(&self, name: &str, before: &Status) -> Result<(), Failure> {
        if self.in_service {
            return Err(Failure::new(
                format!("`{name}` is no longer drained"),
                "the time of `--for` has passed, or an operator has run `chinthe ready` or `chinthe add`",
            ));
        }
        let mut running = before
            .members
            .iter()
            .filter(|one| one.state != MemberState::Dead);
        if running.clone().count() < self.unreachable.len() {
            return Err(Failure::new(
                format!("most nodes are unreachable, and may still send clients to `{name}`"),
                "give the command on another node; if those nodes are off, leave out `--wait`",
            ));
        }
        match running.find(|member| self.unreachable.contains(&member.name)) {
            Some(member) => Err(Failure::new(
                format!(
                    "`{}` has become unreachable, so its connections to `{name}` can't be counted",
                    member.name
                ),
                "the backend stays drained; if that node is dead, repeat the command",
            )),
            None => Ok(()),
        }
    }
}

/// The wait for a backend or an address that is ready again, or was added.
#[derive(Debug)]
pub struct Rise<'a> {
    name: &'a str,
    was_out: bool,
    /// When this node first had the address up, as the time since the start of the wait.
    address_up_since: Option<Duration>,
}

impl<'a> Rise<'a> {
    /// `before` is the status from before the change.
    pub fn new(name: &'a str, before: &Status) -> Self {
        Self {
            name,
            was_out: named_backends(before, name).all(|one| one.admin != AdminState::Ready),
            address_up_since: None,
        }
    }

    /// Whether the server is up for the nodes that get clients. Fails if that can't be expected any more.
    pub fn is_over(&mut self, status: &Status, waited: Duration) -> Result<bool, Failure> {
        let name = self.name;
        if in_service(status, name).next().is_none() {
            // An added address appears when the health checks have got it.
            return (waited < APPEARANCE_TIMEOUT)
                .then_some(false)
                .ok_or_else(|| {
                    Failure::new(
                        format!("there is no `{name}` any more"),
                        "`chinthe events` shows when it was removed or forgotten",
                    )
                });
        }
        if in_service(status, name).any(|is_ready| !is_ready) {
            return Err(stays_out(name));
        }
        let is_up = if name.matches('/').count() > 1 {
            has_address_stayed_up(status, name, &mut self.address_up_since, waited)
        } else {
            is_up(status, name, self.was_out, waited)
        };
        if !is_up && waited >= RISE_TIMEOUT {
            return Err(Failure::new(
                format!("`{name}` is ready, but not up"),
                "`chinthe status` has the result of its health check",
            ));
        }
        Ok(is_up)
    }
}

/// The error for a backend or node that another owner keeps out.
pub fn stays_out(name: &str) -> Failure {
    let hint = "`chinthe status` lists each override with its owner; `--force` ends all";
    Failure::new(format!("`{name}` stays out of service"), hint)
}

/// For each backend or address called `name`: whether operators let it get clients.
fn in_service<'a>(status: &'a Status, name: &'a str) -> impl Iterator<Item = bool> {
    let backends = named_backends(status, name).map(|one| one.admin == AdminState::Ready);
    let addresses = named_addresses(status, name);
    backends.chain(addresses.map(|(_, one)| one.admin == AdminState::Ready && !one.is_removed))
}

/// The backends that `SERVICE/BACKEND` or `*/BACKEND` names.
pub fn named_backends<'a>(status: &'a Status, name: &'a str) -> impl Iterator<Item = &'a Backend> {
    let (service_name, backend_name) = name.split_once('/').unwrap_or_default();
    status
        .services
        .iter()
        .filter(move |service| [&*service.name, "*"].contains(&service_name))
        .flat_map(|service| &service.backends)
        .filter(move |backend| backend.name == backend_name)
}

/// The address that `name` stands for, with its backend. An address without a port stands for all
/// its ports. Nothing for the name of a backend.
fn named_addresses<'a>(
    status: &'a Status,
    name: &'a str,
) -> impl Iterator<Item = (&'a Backend, &'a Endpoint)> {
    let [service, backend, address] =
        <[&str; 3]>::try_from(name.split('/').collect::<Vec<_>>()).unwrap_or_default();
    let is_named = move |endpoint: &Endpoint| {
        endpoint.address.parse().is_ok_and(|own: SocketAddr| {
            address.parse() == Ok(own) || address.parse() == Ok(own.ip())
        })
    };
    let services = status
        .services
        .iter()
        .filter(move |known| known.name == service);
    let backends = services
        .flat_map(|service| &service.backends)
        .filter(move |known| known.name == backend);
    backends.flat_map(move |backend| {
        backend
            .endpoints
            .iter()
            .filter(move |one| is_named(one))
            .map(move |one| (backend, one))
    })
}

/// Whether the backends `SERVICE/BACKEND` are up for all nodes that get clients. A replica counts as
/// up when it replies with its role.
///
/// If a backend `was_out`, each node has dropped its verdict before it confirmed the command.
/// Otherwise the server may just have been restarted, and the verdicts may be from before that.
fn is_up(status: &Status, name: &str, was_out: bool, waited: Duration) -> bool {
    let gets_clients = |node: &str| status.vips.iter().any(|vip| vip.share_of(node) > 0.0);
    let passes = |backend: &Backend| {
        let mut views = backend
            .views
            .iter()
            .filter(|(node, _)| gets_clients(node))
            .peekable();
        let has_result = views.peek().is_some() || backend.health == Verdict::Up;
        let is_checked = waited >= Duration::from_millis(backend.check_period_ms);
        let is_confirmed = was_out && backend.health == Verdict::Up || is_checked;
        // A failure here may be one that the serving nodes still count towards `fall`, by default 3.
        let may_be_counting = waited < Duration::from_millis(backend.check_period_ms) * 3;
        let is_falling =
            backend.last_check_failed && (backend.health == Verdict::Up || may_be_counting);
        let is_up = has_result && !is_falling && views.all(|(_, view)| *view == Verdict::Up);
        is_confirmed && is_up || (was_out || is_checked) && backend.has_other_role
    };
    named_backends(status, name).all(passes)
}

/// Whether an address is up for the nodes that get clients. `since` is when this node first had it up.
///
/// The nodes exchange no verdicts about single addresses. So another node gets the time for a lookup
/// and a check of its own.
fn has_address_stayed_up(
    status: &Status,
    name: &str,
    since: &mut Option<Duration>,
    waited: Duration,
) -> bool {
    let mut found = named_addresses(status, name);
    let Some((backend, _)) = found.find(|(_, endpoint)| endpoint.health == Verdict::Up) else {
        *since = None;
        return false;
    };
    let serves_alone = status
        .vips
        .iter()
        .all(|vip| vip.share_of(&status.node) >= 1.0);
    serves_alone
        || waited.saturating_sub(*since.get_or_insert(waited))
            >= Duration::from_millis(backend.check_period_ms)
}

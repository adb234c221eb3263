//! The migration from keepalived and back: `chinthe adopt`, and the advertisements of `vip.vrrp`.
//!
//! The holder of such a VIP advertises the highest priority, so keepalived stays BACKUP. Received
//! advertisements count only during an operator's request:
//!
//! ```text
//!   adopt ──> Testing ── keepalived answers ──> Acquiring: add the address, then advertise
//!                └────── no answer ───────────> Displacing: advertise; the usual probes follow
//!
//!   adopt --undo ──> Offering: resign, and release the address when keepalived announces it
//! ```

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::setup::Node;
use chinthe_config::{Config, ErrorReport, Failure};
use chinthe_core::VipInput;
use chinthe_core::{Holders, Input, MemberWithVipEntry, ProbeMethod, Time, VipId, VipInstance};
use chinthe_peers::vrrp::{HIGHEST, RESIGNED, VrrpSocket};
use chinthe_privileged::launcher::Launcher;
use chinthe_report::admin::{AdoptRequest, AdoptResult};
use chinthe_wire::vip_id;

/// How often `chinthe adopt` tests that keepalived answers a VRRP resignation. A single answer
/// could be a regular advertisement that has arrived by chance.
const TESTS: u32 = 3;
/// How long `chinthe adopt` waits for keepalived to answer one VRRP resignation.
const ANSWER_TIME: Duration = Duration::from_millis(200);
/// The timeout of each step of `chinthe adopt` except `Testing`. It is longer than keepalived's
/// usual advertisement intervals, so that an advertisement arrives and the error can name the
/// setting that differs.
const STEP_TIME: Duration = Duration::from_millis(2500);
const RETRY_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct KeepalivedAdoption {
    routers: BTreeMap<VipId, VrrpRouter>,
    request: Option<Migration>,
}

/// The VRRP virtual router of one VIP.
#[derive(Default)]
struct VrrpRouter {
    socket: Option<VrrpSocket>,
    /// The thread that waits until the [`Launcher`] has opened a new VRRP socket.
    opening: Option<JoinHandle<io::Result<OwnedFd>>>,
    /// When the VRRP socket last failed to open or to send, and the error.
    failure: Option<(Time, String)>,
    /// When the next VRRP advertisement is due. `None` while this node does not advertise.
    advertise_at: Option<Time>,
    /// `Ok` if a matching VRRP advertisement has arrived since this node last resigned. `Err` names
    /// the setting in which the last advertisement differed from this node's.
    received: Option<Result<(), &'static str>>,
}

struct Migration {
    name: String,
    /// The VIP that the operator has named, and the other VIPs of its group.
    vips: Vec<VipId>,
    step: MigrationStep,
    ends_at: Time,
    answer: oneshot::Sender<AdoptResult>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MigrationStep {
    Testing { number: u32 },
    Acquiring,
    Displacing,
    Offering,
}

impl VrrpRouter {
    /// Requests a raw VRRP socket from the [`Launcher`], without blocking. Call it repeatedly: it
    /// returns `None` until the launcher's reply has arrived.
    fn poll_open_socket(
        &mut self,
        vip: &str,
        launcher: &Arc<Launcher>,
    ) -> Option<io::Result<OwnedFd>> {
        if let Some(thread) = self.opening.take_if(|thread| thread.is_finished()) {
            return thread.join().ok();
        }
        if self.opening.is_none() {
            let vip = vip.to_owned();
            let launcher = Arc::clone(launcher);
            match thread::Builder::new()
                .name("vrrp".into())
                .spawn(move || launcher.open_vrrp_socket(&vip))
            {
                Ok(thread) => self.opening = Some(thread),
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }

    fn send_advertisement(&mut self, priority: u8, now: Time) {
        if let Some(Err(error)) = self.socket.as_ref().map(|socket| socket.send(priority)) {
            self.close_socket_after_error(error.to_string(), now);
        }
    }

    /// Logs a socket error and closes the socket. A new one is opened after `RETRY_TIME`, because
    /// the interface may have been replaced.
    fn close_socket_after_error(&mut self, error: String, now: Time) {
        if self
            .failure
            .as_ref()
            .is_none_or(|(_, before)| *before != error)
        {
            tracing::warn!(error, "can't send VRRP advertisements");
        }
        self.socket = None;
        self.failure = Some((now, error));
    }

    fn send_resignation(&mut self, now: Time) {
        self.receive_advertisements();
        // Forget a matching advertisement, but keep a mismatch for the error message. keepalived
        // may send nothing more while it receives advertisements that it refuses.
        self.received = self.received.filter(Result::is_err);
        self.advertise_at = None;
        self.send_advertisement(RESIGNED, now);
    }

    fn receive_advertisements(&mut self) {
        self.received = self
            .socket
            .as_ref()
            .and_then(VrrpSocket::receive)
            .or(self.received);
    }
}

impl KeepalivedAdoption {
    /// Starts to move a VIP from keepalived to this node (`chinthe adopt`), or back (`--undo`). The
    /// result or a refusal goes to `answer`. Returns the inputs for the core.
    pub(crate) fn start_migration(
        &mut self,
        request: AdoptRequest,
        answer: oneshot::Sender<AdoptResult>,
        election: Holders<'_>,
        config: &Config,
        now: Time,
    ) -> Vec<Input> {
        let vips = match self.validate_request(&request, election, config, now) {
            Ok(vips) if request.undo || vips.iter().any(|vip| election.of(*vip, now).is_none()) => {
                vips
            }
            outcome => {
                // The send fails only if the admin client has disconnected.
                let _ = answer
                    .send(outcome.map(|_| format!("chinthe holds `{}` already", request.vip)));
                return Vec::new();
            }
        };
        let (step, time) = if request.undo {
            (MigrationStep::Offering, STEP_TIME)
        } else {
            (MigrationStep::Testing { number: 1 }, ANSWER_TIME)
        };
        let inputs = vips
            .iter()
            .map(|&vip| {
                Input::Vip(
                    vip,
                    VipInput::Offered {
                        is_offered: request.undo,
                    },
                )
            })
            .collect();
        self.vrrp_routers_of(&vips)
            .for_each(|router| router.send_resignation(now));
        self.request = Some(Migration {
            name: request.vip,
            vips,
            step,
            ends_at: now + time,
            answer,
        });
        inputs
    }

    /// Checks that this node can carry out `chinthe adopt` now. Returns the VIPs that would move.
    fn validate_request(
        &self,
        request: &AdoptRequest,
        election: Holders<'_>,
        config: &Config,
        now: Time,
    ) -> Result<Vec<VipId>, ErrorReport> {
        let name = &request.vip;
        let Some(vip) = config.vips.iter().find(|vip| vip.name == *name) else {
            return refuse_adopt_request(
                &format!("there is no VIP `{name}`"),
                "`chinthe status` lists the VIPs",
            );
        };
        let id = vip_id(name);
        if vip.vrrp.is_none() {
            let hint = "`chinthe import` writes this line as a comment: remove its `#`, then `chinthe reload`";
            return refuse_adopt_request(&format!("`{name}` has no `vrrp`"), hint);
        }
        if vip.probe == ProbeMethod::Timeout {
            let hint = "this node can't see whether keepalived has the address: stop one program, then start the other";
            return refuse_adopt_request(&format!("`{name}` has `probe = \"none\"`"), hint);
        }
        if self.request.is_some() {
            return refuse_adopt_request(
                "another `chinthe adopt` is running",
                "try again in a few seconds",
            );
        }
        if let Some(VrrpRouter {
            socket: None,
            failure: Some((_, error)),
            ..
        }) = self.routers.get(&id)
        {
            return refuse_adopt_request(
                &format!("can't send VRRP advertisements: {error}"),
                "see `chinthe doctor`",
            );
        }
        if self
            .routers
            .values()
            .any(|router| router.opening.is_some() && router.failure.is_none())
        {
            return refuse_adopt_request(
                "the socket for VRRP is not open yet",
                "try again in a few seconds",
            );
        }
        if election
            .vips
            .get(id)
            .is_some_and(|vip| vip.ineligibility().is_some())
        {
            return refuse_adopt_request(
                &format!("this node can't hold `{name}`"),
                &format!("`chinthe explain {name}` shows why"),
            );
        }
        if request.undo && !election.vips.is_held_here(id) {
            return refuse_adopt_request(
                &format!("this node does not hold `{name}`"),
                "run the command on the holder",
            );
        }
        if request.undo
            && let Some(MemberWithVipEntry { member: other, .. }) =
                election.members.responsive_backups(id, now).next()
        {
            return refuse_adopt_request(
                &format!("`{}` would take `{name}` again", other.name()),
                "first stop or drain all other chinthe nodes",
            );
        }
        let group = config
            .vips
            .iter()
            .filter(|other| other.elected_as() == vip.elected_as());
        Ok(group.map(|vip| vip.id).collect())
    }

    /// Opens and closes VRRP sockets as the configuration requires.
    pub(crate) fn reconcile_sockets(&mut self, node: &Node, launcher: &Arc<Launcher>, now: Time) {
        let mut before = std::mem::take(&mut self.routers);
        for vip in &node.config.vips {
            let Some(vrrp) = &vip.vrrp else { continue };
            let interface = vrrp
                .interface
                .as_ref()
                .or(vip.interface.on(&node.identity.name));
            let Some(interface) = interface else { continue };
            let id = vip.id;
            let mut router = before.remove(&id).unwrap_or_default();
            router
                .socket
                .take_if(|socket| !socket.is_for(vrrp, interface));
            let is_due = router
                .failure
                .as_ref()
                .is_none_or(|(at, _)| now.since(*at) >= RETRY_TIME);
            if router.socket.is_none()
                && is_due
                && let Some(opened) = router.poll_open_socket(&vip.name, launcher)
            {
                match opened.and_then(|raw| VrrpSocket::new(raw, vrrp, interface)) {
                    Ok(socket) => {
                        router.socket = Some(socket);
                        router.advertise_at = None;
                    }
                    Err(error) => router.close_socket_after_error(error.to_string(), now),
                }
            }
            self.routers.insert(id, router);
        }
    }

    /// Sends the VRRP advertisements that are due, and continues a running `chinthe adopt`. No
    /// timer is needed, because the control loop calls this often enough.
    pub(crate) fn poll(&mut self, election: Holders<'_>, now: Time) -> Vec<Input> {
        for (vip, router) in &mut self.routers {
            let request = self
                .request
                .as_ref()
                .filter(|request| request.vips.contains(vip));
            let is_master = match request.map(|request| request.step) {
                Some(MigrationStep::Displacing) => true,
                Some(MigrationStep::Offering) => false,
                Some(MigrationStep::Testing { .. } | MigrationStep::Acquiring) | None => {
                    election.vips.is_held_here(*vip)
                }
            };
            if !is_master {
                // If no other chinthe node can take the VIP, send a VRRP resignation, so that
                // keepalived takes over without waiting for three intervals.
                if router.advertise_at.take().is_some()
                    && election
                        .members
                        .alive_and_eligible(*vip, now)
                        .next()
                        .is_none()
                {
                    router.send_resignation(now);
                }
            } else if router.advertise_at.is_none_or(|at| now >= at) {
                router.send_advertisement(HIGHEST, now);
                router.advertise_at = router.socket.as_ref().map(|socket| now + socket.interval());
            }
        }
        let Some(mut request) = self.request.take() else {
            return Vec::new();
        };
        let step = request.step;
        if let Some(result) = self.advance_migration(&mut request, election, now) {
            // The send fails only if the admin client has disconnected.
            let _ = request.answer.send(result);
            return request
                .vips
                .into_iter()
                .map(|vip| Input::Vip(vip, VipInput::Offered { is_offered: false }))
                .collect();
        }
        let request = self.request.insert(request);
        let has_passed_tests =
            request.step == MigrationStep::Acquiring && step != MigrationStep::Acquiring;
        if !has_passed_tests {
            return Vec::new();
        }
        request
            .vips
            .iter()
            .map(|vip| Input::Vip(*vip, VipInput::Adopt))
            .collect()
    }

    /// Moves a running `chinthe adopt` to its next step. Returns the result when it has ended.
    fn advance_migration(
        &mut self,
        request: &mut Migration,
        election: Holders<'_>,
        now: Time,
    ) -> Option<AdoptResult> {
        let Migration {
            name,
            vips,
            step,
            ends_at,
            ..
        } = request;
        self.vrrp_routers_of(vips)
            .for_each(VrrpRouter::receive_advertisements);
        let is_answered = self
            .vrrp_routers_of(vips)
            .all(|router| router.received == Some(Ok(())));
        let held = vips
            .iter()
            .filter(|vip| election.of(**vip, now).is_some())
            .count();
        let next = "stop keepalived on all nodes before you remove `vrrp`";
        match *step {
            MigrationStep::Testing { number: TESTS } if is_answered => {
                *step = MigrationStep::Acquiring;
                *ends_at = now + STEP_TIME;
            }
            MigrationStep::Testing { number } if is_answered => {
                self.vrrp_routers_of(vips)
                    .for_each(|router| router.send_resignation(now));
                *step = MigrationStep::Testing { number: number + 1 };
                *ends_at = now + ANSWER_TIME;
            }
            MigrationStep::Acquiring if held == vips.len() => {
                return Some(Ok(format!("chinthe holds `{name}`; {next}")));
            }
            MigrationStep::Displacing if held == vips.len() => {
                return Some(Ok(format!(
                    "chinthe holds `{name}`, after a short gap without a holder; {next}"
                )));
            }
            MigrationStep::Offering
                if held == 0
                    && vips.iter().all(|vip| {
                        election
                            .vips
                            .get(*vip)
                            .is_some_and(VipInstance::is_address_answered_by_other_host)
                    }) =>
            {
                return Some(Ok(format!(
                    "keepalived holds `{name}`; you can stop chinthe now"
                )));
            }
            _ if now < *ends_at => {}
            MigrationStep::Testing { .. } => {
                *step = MigrationStep::Displacing;
                *ends_at = now + STEP_TIME;
            }
            MigrationStep::Acquiring => {
                return Some(refuse_adopt_request(
                    &format!("this node could not acquire `{name}`"),
                    "see its log",
                ));
            }
            MigrationStep::Displacing => {
                let reason = self
                    .vrrp_routers_of(vips)
                    .find_map(|router| router.received?.err());
                let reason = reason.unwrap_or("it does not react to this node's advertisements");
                let hint = "compare `vrrp` with keepalived.conf, and allow IP protocol 112 between the nodes";
                return Some(refuse_adopt_request(
                    &format!("keepalived keeps `{name}`: {reason}"),
                    hint,
                ));
            }
            MigrationStep::Offering => {
                let hint = "start keepalived on another node, and wait until its state is BACKUP";
                return Some(refuse_adopt_request(
                    &format!("keepalived has not taken `{name}`"),
                    hint,
                ));
            }
        }
        None
    }

    fn vrrp_routers_of(&mut self, vips: &[VipId]) -> impl Iterator<Item = &mut VrrpRouter> {
        self.routers
            .iter_mut()
            .filter(|(vip, _)| vips.contains(vip))
            .map(|(_, router)| router)
    }
}

fn refuse_adopt_request<T>(message: &str, hint: &str) -> Result<T, ErrorReport> {
    Err(Failure::new(message, hint).into())
}

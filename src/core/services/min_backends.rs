//! `min_backends`: whether a command leaves a service enough usable servers. A *server* is one address of
//! a backend.

use super::{Backend, Endpoint, Service};
use crate::model::{AdminState, CommandRefusal, MemberId, OverrideTarget, Verdict};

impl Service {
    /// Refuses to take `target` out if it has a usable server, and fewer than `configured` would be left.
    /// `holders` are the nodes that hold a VIP.
    pub(crate) fn check_min_backends(
        &self,
        configured: Option<usize>,
        target: &OverrideTarget,
        holders: &[MemberId],
    ) -> Result<(), CommandRefusal> {
        let (mut servers, mut left, mut unchecked, mut takes_usable) = (0, 0, 0, false);
        for backend in self.backends() {
            let is_named = target.names_backend(self.name(), backend.name());
            for endpoint in backend.endpoints() {
                let is_other_address = matches!(target, OverrideTarget::Address { address, .. } if endpoint.address() != Some(*address));
                servers += 1;
                match usability(backend, endpoint, holders) {
                    Verdict::Down => {}
                    _ if is_named && !is_other_address => takes_usable = true,
                    Verdict::Up => left += 1,
                    Verdict::Unknown => unchecked += 1,
                }
            }
        }
        let needed = configured.unwrap_or(usize::from(servers > 1));
        if !takes_usable || left >= needed {
            return Ok(());
        }
        Err(CommandRefusal::TooFewServers {
            service: self.name().into(),
            left,
            needed,
            may_pass: left + unchecked >= needed,
        })
    }
}

/// Whether a server can get clients. `Unknown` until its next health check has shown that.
fn usability(backend: &Backend, endpoint: &Endpoint, holders: &[MemberId]) -> Verdict {
    if backend.admin_state() != AdminState::Ready
        || backend.weight() == 0
        || !endpoint.may_get_clients()
    {
        return Verdict::Down;
    }
    // The holders have the clients, so their verdicts count before this node's. The nodes exchange none
    // about single addresses.
    let holder_has = |verdict| {
        let views = backend.member_verdicts();
        backend.endpoints().len() == 1 && holders.iter().any(|one| views.get(*one) == verdict)
    };
    match endpoint.verdict() {
        Verdict::Unknown => Verdict::Unknown,
        Verdict::Up if !endpoint.is_up_and_not_ejected() => Verdict::Unknown,
        _ if holder_has(Verdict::Up) => Verdict::Up,
        _ if holder_has(Verdict::Down) => Verdict::Down,
        own => own,
    }
}

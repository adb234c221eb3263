//! When a node has to use another address of its host towards the other nodes.

use std::net::IpAddr;
use std::time::Duration;

use crate::setup::Node;
use chinthe_config::Failure;
use chinthe_config::identity::{self, ThisHost};
use chinthe_core::{MemberState, Members, Roster, Time};
use chinthe_privileged::clock;

/// How long this node's own IP address has to be missing from the host before the node uses another
/// one. A restart of the network or a new DHCP lease removes an address for a moment.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct OwnAddress {
    /// Whether an operator has set this node's name with `--node`.
    is_name_chosen: bool,
    /// When this node looks for another address of its own. Set while its current address is
    /// missing from the host.
    check_address_at: Option<Time>,
    /// Whether a host name in `cluster.seeds` resolves to other addresses than when this node last
    /// chose its own address.
    has_other_seeds: bool,
}

impl OwnAddress {
    pub(super) fn new(is_name_chosen: bool) -> Self {
        Self {
            is_name_chosen,
            check_address_at: None,
            has_other_seeds: false,
        }
    }

    pub(super) fn handle_other_seeds(&mut self) {
        self.has_other_seeds = true;
    }

    /// Notes whether the address is missing. Fails if a new address shows that the node has started
    /// under the wrong name.
    pub(super) fn handle_interface_change(&mut self, node: &Node) -> Result<(), Failure> {
        let Node {
            config, identity, ..
        } = node;
        let is_missing =
            identity::current_address(config, identity, &ThisHost) != Some(identity.address);
        self.check_address_at = is_missing.then(|| {
            self.check_address_at
                .unwrap_or(clock::now() + ADDRESS_TIMEOUT)
        });
        if self.is_name_chosen {
            return Ok(());
        }
        let Some(name) = identity::late_name(config, identity, &ThisHost) else {
            return Ok(());
        };
        let message = format!("this node is `{name}`: its address has arrived after the start");
        Err(Failure::new(
            message,
            "start chinthe again, as systemd does",
        ))
    }

    /// Returns another address if the current one has been missing for a while, or if the configured
    /// one is back. A node without live peers also chooses again when the names in `cluster.seeds`
    /// resolve to other addresses.
    pub(super) fn find_other(
        &mut self,
        members: &Members,
        roster: &Roster,
        node: &Node,
        now: Time,
    ) -> Option<IpAddr> {
        let is_alone = || {
            members
                .iter()
                .all(|(_, member)| member.state(now) != MemberState::Alive)
        };
        let address = if std::mem::take(&mut self.has_other_seeds) && is_alone() {
            let resolve = |name: &str| addresses_of_seed(roster, name);
            identity::address_for_seeds(&node.config, &node.identity, resolve, &ThisHost)?
        } else {
            *self.check_address_at.as_mut().filter(|at| now >= **at)? = now + ADDRESS_TIMEOUT;
            identity::current_address(&node.config, &node.identity, &ThisHost)?
        };
        if address == node.identity.address {
            self.check_address_at = None;
            return None;
        }
        Some(address)
    }

    /// The node uses the address that [`Self::find_other`] has returned.
    pub(super) fn confirm_change(&mut self) {
        self.check_address_at = None;
    }
}

/// The addresses from the latest DNS lookup of `host`, a name in `cluster.seeds`. Empty if there
/// are none.
pub(super) fn addresses_of_seed(roster: &Roster, host: &str) -> Vec<IpAddr> {
    let mut entries = roster.configured_nodes().iter();
    let seed = entries.find(|named| named.node.is_seed_name(host));
    seed.map(|named| named.addresses.clone())
        .unwrap_or_default()
}

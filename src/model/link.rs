//! The state of the interface of a VIP.

use serde::{Deserialize, Serialize};

use super::Cause;

/// Whether the interface of a VIP can have its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum LinkState {
    /// The interface can have all addresses.
    Up,
    /// The interface can have only the IPv4 or only the IPv6 addresses.
    Partial,
    /// The interface is missing, is down, or has no carrier.
    #[default]
    Down,
    /// The interface has lost the host's own addresses, and with them the route to the clients.
    WithoutAddress,
    /// The kernel refuses the addresses, for example because IPv6 is switched off.
    AddressRefused,
}

impl LinkState {
    /// Why this state of the interface makes the node ineligible for the VIP; `None` if it doesn't.
    pub const fn ineligibility_cause(self) -> Option<Cause> {
        match self {
            Self::Up | Self::Partial => None,
            Self::Down => Some(Cause::LinkDown),
            Self::WithoutAddress => Some(Cause::WithoutAddress),
            Self::AddressRefused => Some(Cause::AddressRefused),
        }
    }
}

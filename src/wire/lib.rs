//! Wire formats: messages, packets and names as bytes, and back.
//!
//! There are no sockets and no clocks here, and no input makes a function panic.
//!
//! A module imports only from those that are declared before it.

pub mod beacon;
mod ids;
mod ip;
pub mod path_check;
mod random;
pub mod tunnel;

pub mod seal;

pub mod arp;
mod loads;
pub mod message;
pub mod ndp;
pub mod proxy_header;
pub mod renewal;
pub mod spread_check;
pub mod tcp;
pub mod vrrp;

pub use ids::{backend_id, check_id, member_id, secret_id, service_id, text_hash, vip_id};
pub use ip::{AddressUse, any_address, octets, to_ipv6};
pub use random::random;

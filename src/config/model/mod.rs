//! The typed configuration, which needs no further checks. Nothing here depends on the table of
//! options or on the reading of a file.

mod admin;
mod backends;
mod checks;
mod cluster;
mod config;
mod endpoint;
mod health_check;
mod limits;
mod node;
mod pattern;
mod per_node;
mod ports;
mod routes;
mod server_names;
mod services;
mod shared_ports;
mod spreading;
mod steps;
mod values;
mod vips;
mod vrrp;
mod words;

pub use self::admin::*;
pub use self::backends::*;
pub use self::checks::*;
pub use self::cluster::*;
pub use self::config::*;
pub use self::endpoint::*;
pub use self::health_check::*;
pub use self::limits::*;
pub use self::node::Node;
pub use self::pattern::*;
pub use self::per_node::*;
pub use self::ports::*;
pub use self::routes::*;
pub use self::server_names::*;
pub use self::services::*;
pub use self::shared_ports::*;
pub use self::spreading::*;
pub use self::steps::*;
pub(crate) use self::values::*;
pub use self::vips::*;
pub use self::vrrp::*;
pub use self::words::*;

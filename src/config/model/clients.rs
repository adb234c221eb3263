//! The facts about a client that decide which service gets it. The proxy records them, and the trial of
//! a new file passes them through that file.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::words::Transport;

/// A client that a service has admitted, or has refused because of a block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampledClient {
    /// TCP or UDP.
    pub transport: Transport,
    /// The address and port to which it has connected.
    pub frontend: SocketAddr,
    /// `None` if it has sent none, or if its listener doesn't read names.
    pub server_name: Option<RequestedName>,
    /// Its own address, from the PROXY header if there was one.
    pub address: IpAddr,
    /// The sender of that header.
    pub proxy: Option<IpAddr>,
    /// Whether a block has refused it.
    pub was_blocked: bool,
}

/// The TLS server name that a client has asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedName {
    /// The name in lower case. A client can send any bytes, so each character that is not visible ASCII
    /// has become `?`.
    pub text: Arc<str>,
    key_length: u8,
}

impl RequestedName {
    /// `key` is the end of `name` that has chosen the service, and empty for the default service.
    pub fn new(name: &str, key: &str) -> Self {
        let is_odd = |character: char| !character.is_ascii_graphic();
        Self {
            text: if name.contains(is_odd) {
                name.replace(is_odd, "?").into()
            } else {
                name.into()
            },
            key_length: key.len().try_into().unwrap_or_default(),
        }
    }

    /// The [`name_key`](crate::name_key) that has chosen the service. Clients can invent names, but the
    /// file bounds the number of keys.
    pub fn key(&self) -> &str {
        let start = self.text.len().saturating_sub(self.key_length.into());
        self.text.get(start..).unwrap_or_default()
    }
}

//! The raw socket for VRRP. The daemon gets one only while the configuration file has `vrrp`.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use socket2::{Domain, Socket, Type};

use super::{Launcher, Request};
use crate::config;

/// The number of VRRP in the IP header.
const PROTOCOL: i32 = 112;

impl Launcher {
    /// Opens a socket for the `vrrp` of a VIP.
    pub(crate) fn open_vrrp(&self, vip: &str) -> io::Result<OwnedFd> {
        let socket = self.request(&Request::OpenVrrp(vip.to_owned()), None)?;
        socket.ok_or_else(|| io::Error::other("the launcher sent no socket"))
    }
}

/// The launcher's part.
pub(super) fn open(file: &Path, vip: &str) -> io::Result<OwnedFd> {
    let vips = config::load(file).map(|(config, _)| config.vips).unwrap_or_default();
    let vrrp = vips.into_iter().find(|known| known.name == vip).and_then(|vip| vip.vrrp);
    let vrrp = vrrp.ok_or(io::Error::from_raw_os_error(libc::EACCES))?;
    let domain = if vrrp.is_ipv6() { Domain::IPV6 } else { Domain::IPV4 };
    Ok(Socket::new(domain, Type::RAW.nonblocking(), Some(PROTOCOL.into()))?.into())
}

//! The raw socket for VRRP. The daemon gets one only while the configuration file has `vrrp`.

use std::io;
use std::os::fd::OwnedFd;

use socket2::{Domain, Socket, Type};

use super::files::FileStore;
use super::{Launcher, Request};

/// The number of VRRP in the IP header.
const PROTOCOL: i32 = 112;

impl Launcher {
    /// Opens a socket for the `vrrp` of a VIP.
    pub fn open_vrrp(&self, vip: &str) -> io::Result<OwnedFd> {
        let socket = self.request(&Request::OpenVrrp(vip.to_owned()), None)?;
        socket.ok_or_else(|| io::Error::other("the launcher sent no socket"))
    }
}

/// The launcher's part.
pub(super) fn open(files: &FileStore, vip: &str) -> io::Result<OwnedFd> {
    let vips = files.configs().flat_map(|config| &config.vips);
    let vrrp = vips.filter(|known| known.name == vip).find_map(|vip| vip.vrrp.as_ref());
    let vrrp = vrrp.ok_or(io::Error::from_raw_os_error(libc::EACCES))?;
    let domain = if vrrp.is_ipv6() { Domain::IPV6 } else { Domain::IPV4 };
    Ok(Socket::new(domain, Type::RAW.nonblocking(), Some(PROTOCOL.into()))?.into())
}

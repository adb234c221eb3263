//! Addresses to listen on, with a port or a range of ports.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::Failure;
use super::report::shown;
use super::values::{bare, no_address, port, split_port};

/// An address with one port, or with several consecutive ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    first: SocketAddr,
    last: u16,
}

impl Ports {
    pub(super) fn is_range(self) -> bool {
        self.last > self.first.port()
    }

    pub(super) fn addresses(self) -> impl ExactSizeIterator<Item = SocketAddr> {
        (self.first.port()..=self.last).map(move |port| SocketAddr::new(self.first.ip(), port))
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_range() {
            write!(f, "{}-{}", self.first, self.last)
        } else {
            self.first.fmt(f)
        }
    }
}

pub(super) fn ports(text: &str) -> Result<Ports, Failure> {
    let range = text
        .rsplit_once('-')
        .and_then(|(first, last)| Some((listen(first).ok()?, last)));
    let Some((first, last)) = range else {
        return listen(text).map(|first| Ports {
            first,
            last: first.port(),
        });
    };
    let last = port(text, last)?;
    if last < first.port() {
        return Err(Failure::new(
            format!("the range {} is empty", shown(text)),
            "write the lower port first",
        ));
    }
    Ok(Ports { first, last })
}

pub(super) fn listen(text: &str) -> Result<SocketAddr, Failure> {
    let hint = "write it like 0.0.0.0:80 or [::]:80";
    let Some((host, port)) = split_port(text) else {
        return Err(Failure::new(format!("{} has no port", shown(text)), hint));
    };
    let ip = match host {
        "*" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        "[*]" | "" => return Err(no_address(text, hint)),
        host => match bare(host).parse::<IpAddr>() {
            Ok(ip) if ip.is_ipv4() || host.starts_with('[') => ip,
            _ => return Err(no_address(text, hint)),
        },
    };
    Ok(SocketAddr::new(ip, self::port(text, port)?))
}

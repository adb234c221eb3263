//! A link with a delay between two machines. Not every kernel has `netem`, so threads pass the packets
//! between two TUN devices.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use chinthe_lab::Machine;

use super::run;
use super::traffic::pause;

pub(super) const DEVICE_FILE: &str = "/dev/net/tun";
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Large packets keep the threads' CPU time small.
const MTU: usize = 9000;

/// Connects the machines, and returns the address of `far` on the new link. Each link needs another
/// `number`.
pub(super) fn connect(near: &Machine, far: &Machine, number: u8) -> Result<Ipv4Addr> {
    let open = |machine: &Machine, host: u8| -> Result<File> {
        let name = format!("far{number}");
        let device = machine.namespace().within(|| create_device(&name))?;
        run(
            machine,
            &format!("ip address add 10.80.{number}.{host}/24 dev {name}"),
        )?;
        run(
            machine,
            &format!("ip link set {name} mtu {MTU} txqueuelen 10000 up"),
        )?;
        Ok(device)
    };
    let (near, far) = (open(near, 1)?, open(far, 2)?);
    delay(near.try_clone()?, far.try_clone()?);
    delay(far, near);
    Ok(Ipv4Addr::new(10, 80, number, 2))
}

fn delay(mut from: File, mut to: File) {
    let (sender, packets) = mpsc::channel();
    thread::spawn(move || {
        let mut packet = [0; MTU];
        while let Ok(length) = from.read(&mut packet) {
            let _ = sender.send((Instant::now() + ROUND_TRIP / 2, packet[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, packet) in packets {
            pause(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&packet);
        }
    });
}

#[allow(unsafe_code)]
fn create_device(name: &str) -> io::Result<File> {
    let device = File::options().read(true).write(true).open(DEVICE_FILE)?;
    // `struct ifreq`: a name of 16 bytes, and the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[16..18].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `struct ifreq`, and `request` has that size.
    if unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(device)
}

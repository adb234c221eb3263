//! The start of the guard process: it opens its sockets, and removes the addresses that an earlier process left behind.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::process::ExitCode;

use rustix::thread::CapabilitySet;
use tokio::io::unix::AsyncFd;

use super::GuardProcess;
use super::interfaces::{ADDRESS_PATIENCE, Interface, InterfaceError, State};
use super::reachability::ReachabilityWatch;
use super::vip::Vip;
use crate::guard::address::{Batch, Kernel, LOOPBACK};
use crate::guard::clock::{self, now};
use crate::guard::draining::MoveRules;
use crate::guard::fence::Fence;
use crate::guard::protocol::{GuardConfig, Order, Report};
use crate::launcher::channel::{Channel, Received, async_socket};
use crate::launcher::privileges::limit_capabilities;
use crate::launcher::{ignore_signals, log};
use crate::netlink::nf_tables::{Changes, TableName};
use chinthe_core::Time;
use chinthe_core::timing::LEASE_RENEWAL;

/// Why the guard can't work on this machine.
struct Refusal {
    error: String,
    hint: &'static str,
}

/// Runs the guard process until the daemon closes `socket`.
pub(in crate::guard) fn main(socket: OwnedFd) -> ExitCode {
    ignore_signals();
    // The guard also works without a real-time priority and locked memory.
    let _ = clock::set_realtime_priority(clock::GUARD_PRIORITY);
    let _ = clock::lock_memory();
    if let Err(error) = limit_capabilities(CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW) {
        log::warn(format!("the guard keeps more privileges than it needs: {error}"));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(run(Channel::new(socket)))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::error(format!("the guard process failed: {error}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(channel: Channel) -> io::Result<()> {
    let mut channel = async_socket(channel)?;
    let Some((config, spare_owner)) = receive_config(&mut channel).await? else { return Ok(()) };
    let (kernel, changes) = Kernel::open()?;
    let (interfaces, vips) = match prepare(&kernel, &config).await {
        Ok(prepared) => prepared,
        Err(Refusal { error, hint }) => {
            return channel.get_ref().send(&Report::Refused { error, hint: hint.to_owned() }, None);
        }
    };
    let socket = open_socket(config.address)?;
    let table = TableName::of_instance(config.instance);
    let (fence, missing) = match Fence::open(config.fence_timeout, table.clone(), now()) {
        Ok(fence) => (Some(fence), None),
        Err(error) => (None, Some(format!("no connection to nf_tables: {error}"))),
    };
    let links = kernel.links().await.unwrap_or_default();
    let mut guard = GuardProcess {
        channel,
        kernel,
        interfaces,
        own_macs: links.into_iter().map(|link| (link.index, link.mac)).collect(),
        recheck_at: None,
        foreign_check_at: Some(now()),
        vips,
        reachability: ReachabilityWatch::default(),
        new_holds: Vec::new(),
        released: BTreeMap::new(),
        renewal_due: now() + LEASE_RENEWAL,
        renewal: None,
        fence,
        last_fence_report: None,
        move_rules: MoveRules::open(table.clone(), spare_owner).ok(),
        table,
        rule_changes: Changes::open().and_then(async_socket).ok(),
        has_forwarder: None,
        address: config.address,
        sealer: config.sealer,
        socket,
        peers: Vec::new(),
    };
    let inherited = config.vips.iter().enumerate();
    guard.inherit(inherited.filter_map(|(vip, known)| Some((vip, known.inherited?))).collect()).await;
    guard.update_move_rules().await;
    guard.report(&Report::Started);
    // Nothing has reported the changes since the last guard.
    guard.report(&Report::NetworkChanged);
    guard.report_links();
    guard.report_unknown_subnets();
    guard.send_reports();
    match missing {
        Some(_) => guard.report(&Report::Fence { missing }),
        None => guard.install_fence(&[]).await,
    }
    if config.vips.iter().all(|vip| vip.inherited.is_none()) {
        guard.try_move_rules().await;
    }
    guard.run(changes).await
}

/// Opens the socket for resignations, from the node's own address if possible.
pub(super) fn open_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0)).or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Waits for the first order, which comes with the socket for the spare tables. `None` if the daemon ends before it.
async fn receive_config(
    channel: &mut AsyncFd<Channel>,
) -> io::Result<Option<(GuardConfig, Option<OwnedFd>)>> {
    loop {
        match channel.get_mut().receive()? {
            // This order has a packet of its own.
            Received::Messages(mut orders, attached) => match orders.pop() {
                Some(Order::Start(config)) => return Ok(Some((config, attached))),
                _ => return Err(io::Error::other("the first order is not `Start`")),
            },
            Received::Nothing => channel.readable().await?.clear_ready(),
            Received::Closed => return Ok(None),
        }
    }
}

/// Opens the interfaces of all VIPs, and removes the addresses of those VIPs that the guard does not inherit.
async fn prepare(kernel: &Kernel, config: &GuardConfig) -> Result<(Vec<Interface>, Vec<Vip>), Refusal> {
    let mut interfaces: Vec<Interface> = Vec::new();
    let mut vips = Vec::new();
    for vip in &config.vips {
        let known = interfaces.iter().position(|interface| interface.name == vip.interface);
        let interface = match known {
            Some(known) => known,
            None => {
                interfaces.push(open_interface(kernel, &vip.interface, config).await?);
                interfaces.len() - 1
            }
        };
        let mut known = Vip::new(vip.id, vip.addresses.clone(), interface);
        (known.subnets, known.is_owner) = (vip.subnets.clone(), vip.is_owner);
        vips.push(known);
    }
    remove_old_leases(kernel, config, &interfaces, &mut vips).await?;
    Ok((interfaces, vips))
}

/// Removes the addresses that an earlier guard has added and this one does not inherit.
async fn remove_old_leases(
    kernel: &Kernel,
    config: &GuardConfig,
    interfaces: &[Interface],
    vips: &mut [Vip],
) -> Result<(), Refusal> {
    let all = kernel.all_addresses().await.map_err(|error| refuse("read the addresses", &error))?;
    let is_foreign = |address: &IpAddr| {
        all.iter().any(|found| found.ip == *address && found.is_single() && !found.is_lease)
    };
    let mut batch = Batch::default();
    for (vip, known) in config.vips.iter().zip(&mut *vips) {
        if all
            .iter()
            .any(|found| found.is_lease && found.interface == LOOPBACK && vip.addresses.contains(&found.ip))
        {
            // The VIP was draining, and the holder still passes packets on.
            known.left_at = Some(now());
        }
        if vip.inherited.is_none_or(|inherited| now() >= inherited.until) {
            let interface = interfaces[known.interface].index();
            let ours = vip.addresses.iter().filter(|address| !is_foreign(address));
            for address in ours {
                batch.remove(interface, *address);
                batch.remove(LOOPBACK, *address);
            }
        }
    }
    for found in all.iter().filter(|found| found.is_lease && config.former_addresses.contains(&found.ip)) {
        let is_in_place = |vip: &Vip| {
            vip.addresses.contains(&found.ip) && interfaces[vip.interface].index() == found.interface
        };
        if !vips.iter().any(is_in_place) {
            batch.remove(found.interface, found.ip);
        }
    }
    match kernel.apply(batch).await.into_iter().next() {
        Some((_, error)) => Err(refuse("change addresses", &error)),
        None => Ok(()),
    }
}

/// Opens an interface if it exists. Otherwise the guard waits for it.
async fn open_interface(kernel: &Kernel, name: &str, config: &GuardConfig) -> Result<Interface, Refusal> {
    let here = || config.vips.iter().filter(|vip| vip.interface == name);
    let addresses = here().flat_map(|vip| vip.addresses.iter().copied()).collect();
    let is_held = here().any(|vip| vip.inherited.is_some());
    let waits_until = if is_held { Time::ZERO } else { now() + ADDRESS_PATIENCE };
    let mut interface = Interface::new(name, addresses, waits_until);
    let is_vip = |address: &IpAddr| config.vips.iter().any(|vip| vip.addresses.contains(address));
    let state = State::read(kernel, name).await;
    let adapted = state.and_then(|state| interface.adapt(state, config.address, is_vip));
    adapted.map_err(|InterfaceError { action, error }| refuse(action, &error))?;
    Ok(interface)
}

fn refuse(action: &str, error: &io::Error) -> Refusal {
    let hint = if error.kind() == io::ErrorKind::PermissionDenied {
        "run it as root, or with the capabilities CAP_NET_ADMIN and CAP_NET_RAW (systemd: AmbientCapabilities=)"
    } else {
        "`ip addr` and `dmesg` may show the cause"
    };
    Refusal { error: format!("the guard can't {action}: {error}"), hint }
}

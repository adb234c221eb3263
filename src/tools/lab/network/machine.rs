//! A machine of the lab: namespaces, an address, and a cable (veth pair) to the switch.

use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;

use tokio::runtime::Runtime;

use super::net::{Links, Mac};
use crate::error::LabError;
use crate::system::namespace::Namespace;

/// The name of every machine's network interface.
pub const INTERFACE: &str = "eth1";

/// The prefix length of the machines' network, 192.168.56.0/24.
pub(crate) const PREFIX: u8 = 24;

/// A MAC address that no machine uses. Packets to it are lost.
const UNUSED: Mac = [0x02, 0xde, 0xad, 0, 0, 0];

/// The address with this last byte.
pub(crate) const fn address(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 56, host)
}

/// The prefix length of the machines' IPv6 network, `fd56::/64`.
pub(crate) const PREFIX_IPV6: u8 = 64;

/// The IPv6 address of the machine with this IPv4 address. It looks alike: `fd56::21` for
/// 192.168.56.21.
pub(crate) fn ipv6(address: Ipv4Addr) -> Ipv6Addr {
    let [.., host] = address.octets();
    let hundreds = host / 100;
    let tens = host / 10 % 10;
    let ones = host % 10;
    let host = u16::from(hundreds) << 8 | u16::from(tens) << 4 | u16::from(ones);
    Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, host)
}

/// A machine.
#[derive(Debug)]
pub struct Machine {
    name: String,
    address: Ipv4Addr,
    switch: Rc<Switch>,
    run: PathBuf,
    /// The machine gets its default routes again with its interface and its own addresses.
    has_gateway: Cell<bool>,
    /// Replaced at every boot.
    inside: RefCell<Inside>,
}

#[derive(Debug)]
struct Inside {
    space: Arc<Namespace>,
    links: Links,
}

/// The virtual switch between all machines, and others for machines that are cut off.
#[derive(Debug)]
pub(crate) struct Switch {
    links: Links,
    runtime: Arc<Runtime>,
    /// The address of the switch's own namespace, which is the nodes' gateway.
    hub: Ipv4Addr,
    /// The machines for which all others have permanent neighbour entries.
    permanent: Vec<Ipv4Addr>,
}

impl Switch {
    const NAME: &'static str = "switch";
    /// The switch for machines that are cut off together.
    const ISLAND: &'static str = "island";
    /// The switch for blocked ports, which reach nothing.
    const NOWHERE: &'static str = "nowhere";

    /// Creates the switches in the caller's network namespace, which gets the address `hub`.
    pub(crate) fn create(hub: Ipv4Addr, permanent: Vec<Ipv4Addr>) -> Result<Self, LabError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(LabError::system("start a runtime"))?;
        let runtime = Arc::new(runtime);
        let here = Namespace::current().map_err(LabError::system("open the hub's namespaces"))?;
        let links = Links::open(&runtime, &here)?;
        links.up("lo")?;
        for name in [Self::NAME, Self::ISLAND, Self::NOWHERE] {
            links.add_bridge(name, mac(hub))?;
        }
        // Linux answers ARP for its addresses on all interfaces, so a machine that is cut off would
        // still reach its gateway.
        links.disable_arp(Self::ISLAND)?;
        links.disable_arp(Self::NOWHERE)?;
        links.add_address(Self::NAME, hub.into(), PREFIX)?;
        links.add_address(Self::NAME, ipv6(hub).into(), PREFIX_IPV6)?;
        Ok(Self {
            links,
            runtime,
            hub,
            permanent,
        })
    }

    fn gateways(&self) -> [IpAddr; 2] {
        [self.hub.into(), ipv6(self.hub).into()]
    }
}

impl Machine {
    /// Creates a machine and connects it. It gets a directory in `directory`, which it sees as
    /// `/run/chinthe`.
    pub(crate) fn create(
        name: &str,
        address: Ipv4Addr,
        directory: &Path,
        switch: &Rc<Switch>,
    ) -> Result<Self, LabError> {
        let run = directory.join(name);
        let inside = Inside::boot(name, address, &run, switch)?;
        Ok(Self {
            name: name.into(),
            address,
            switch: Rc::clone(switch),
            run,
            has_gateway: Cell::new(false),
            inside: RefCell::new(inside),
        })
    }

    /// The machine's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The machine's IPv4 address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// The machine's IPv6 address.
    pub fn ipv6(&self) -> Ipv6Addr {
        ipv6(self.address)
    }

    /// The MAC address of the interface, which a reboot doesn't change.
    pub fn mac(&self) -> Mac {
        mac(self.address)
    }

    /// The path outside of the machine of the directory that it sees as `/run/chinthe`.
    pub fn run_directory(&self) -> &Path {
        &self.run
    }

    /// The machine's state directory, which outlasts a boot. The daemon creates it.
    pub fn state_directory(&self) -> PathBuf {
        self.run.with_file_name(format!("{}.state", self.name))
    }

    /// The machine's namespaces.
    pub fn namespace(&self) -> Arc<Namespace> {
        Arc::clone(&self.inside.borrow().space)
    }

    /// A command that runs on the machine, without input.
    #[allow(unsafe_code)]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.stdin(Stdio::null());
        command.env("STATE_DIRECTORY", self.state_directory());
        // The user who has started the lab is no user of its machines.
        command.env_remove("SUDO_USER");
        let space = self.namespace();
        // SAFETY: between fork and exec only two setns(2) calls are made; nothing is allocated or
        // locked.
        unsafe { command.pre_exec(move || space.enter()) };
        command
    }

    /// Pulls the cable: the interface loses its carrier.
    pub fn unplug(&self) -> Result<(), LabError> {
        self.switch.links.down(&self.name)
    }

    /// Plugs the cable in.
    pub fn plug(&self) -> Result<(), LabError> {
        self.switch.links.up(&self.name)
    }

    /// Whether the interface has a carrier.
    pub fn carrier(&self) -> Result<bool, LabError> {
        self.inside.borrow().links.carrier(INTERFACE)
    }

    /// Gives the machine default routes for IPv4 and IPv6, through 192.168.56.1 and `fd56::1`. That
    /// gateway answers ARP and ND, and leads nowhere. Each node has it from the start.
    pub fn add_gateway(&self) -> Result<(), LabError> {
        self.has_gateway.set(true);
        self.restore_gateway()
    }

    /// Undoes [`add_gateway`](Self::add_gateway), also for later boots.
    pub fn remove_gateway(&self) -> Result<(), LabError> {
        self.has_gateway.set(false);
        for gateway in self.switch.gateways() {
            self.inside.borrow().links.remove_default_route(gateway)?;
        }
        Ok(())
    }

    fn restore_gateway(&self) -> Result<(), LabError> {
        if self.has_gateway.get() {
            for gateway in self.switch.gateways() {
                self.inside.borrow().links.set_default_route(gateway)?;
            }
        }
        Ok(())
    }

    /// Adds an address to the interface. The machine's own IPv4 address comes with its default
    /// route, as from DHCP: the kernel has removed that route together with the address.
    pub fn add_address(&self, address: impl Into<IpAddr>, prefix: u8) -> Result<(), LabError> {
        let address = address.into();
        let links = &self.inside.borrow().links;
        links.add_address(INTERFACE, address, prefix)?;
        if address == self.address && self.has_gateway.get() {
            links.set_default_route(self.switch.hub.into())?;
        }
        Ok(())
    }

    /// Removes an address from the interface, if it is there.
    pub fn remove_address(&self, address: impl Into<IpAddr>) -> Result<(), LabError> {
        self.inside
            .borrow()
            .links
            .remove_address(INTERFACE, address.into())
    }

    /// Makes the kernel reject packets to `peer` with "host unreachable".
    pub fn reject_packets_to(&self, peer: &Machine) -> Result<(), LabError> {
        self.inside
            .borrow()
            .links
            .add_unreachable_route(peer.address)
    }

    /// Undoes [`reject_packets_to`](Self::reject_packets_to).
    pub fn accept_packets_to(&self, peer: &Machine) -> Result<(), LabError> {
        self.inside
            .borrow()
            .links
            .remove_unreachable_route(peer.address)
    }

    /// Silently drops unicast packets to `peer`. Broadcast and multicast still arrive.
    pub fn drop_packets_to(&self, peer: &Machine) -> Result<(), LabError> {
        self.inside
            .borrow()
            .links
            .add_neighbours(INTERFACE, [(peer.address, UNUSED)])
    }

    /// Undoes [`drop_packets_to`](Self::drop_packets_to).
    pub fn restore_packets_to(&self, peer: &Machine) -> Result<(), LabError> {
        self.inside
            .borrow()
            .links
            .remove_neighbour(INTERFACE, peer.address)
    }

    /// Isolates the machine or ends this. Isolated machines reach all others, but not each other.
    pub fn isolate(&self, isolated: bool) -> Result<(), LabError> {
        self.switch.links.isolate(&self.name, isolated)
    }

    /// Connects the machine to the second switch, which has no connection to the first one, or
    /// back.
    pub fn cut_off(&self, cut_off: bool) -> Result<(), LabError> {
        let switch = if cut_off {
            Switch::ISLAND
        } else {
            Switch::NAME
        };
        self.switch.links.attach(&self.name, switch)
    }

    /// Removes the interface with its addresses and routes, as a power loss does.
    /// [`boot`](Self::boot) and [`restore_interface`](Self::restore_interface) bring it back.
    pub fn remove_interface(&self) -> Result<(), LabError> {
        // First the port, so that no frame leaves while the kernel removes the interface.
        self.switch.links.down(&self.name)?;
        self.switch.links.remove(&self.name)
    }

    /// Adds the interface again after [`remove_interface`](Self::remove_interface), as a restart of
    /// the network does.
    pub fn restore_interface(&self) -> Result<(), LabError> {
        let inside = self.inside.borrow();
        connect(
            &self.name,
            self.address,
            &self.switch,
            &inside.space,
            &inside.links,
        )?;
        self.restore_gateway()
    }

    /// Renames an interface. It keeps its addresses.
    pub fn rename_interface(&self, name: &str, to: &str) -> Result<(), LabError> {
        self.inside.borrow().links.rename(name, to)
    }

    /// Changes the MAC address of the interface.
    pub fn set_mac(&self, mac: Mac) -> Result<(), LabError> {
        self.inside.borrow().links.set_mac(INTERFACE, mac)
    }

    /// Switches IPv6 on or off on the interface. Switched off, it loses its IPv6 addresses.
    pub fn set_ipv6(&self, on: bool) -> Result<(), LabError> {
        let setting = format!("/proc/sys/net/ipv6/conf/{INTERFACE}/disable_ipv6");
        let set = self
            .namespace()
            .within(|| fs::write(&setting, if on { "0" } else { "1" }));
        set.map_err(LabError::system(&format!("write {setting}")))
    }

    /// Adds another interface on the same switch, without an address.
    pub fn add_interface(&self, name: &str) -> Result<(), LabError> {
        let [a, b, c, d] = self.address.octets();
        let port = self.port_of(name);
        let mac = [0x06, 0, a, b, c, d];
        let inside = self.inside.borrow();
        self.switch
            .links
            .add_cable(Switch::NAME, &port, name, mac, &inside.space)?;
        inside.links.up(name)
    }

    /// Adds another interface with an address. It is on the second switch, to which
    /// [`cut_off`](Self::cut_off) connects other machines.
    pub fn add_second_network(&self, name: &str, address: Ipv4Addr) -> Result<(), LabError> {
        self.add_interface(name)?;
        self.switch
            .links
            .attach(&self.port_of(name), Switch::ISLAND)?;
        self.inside
            .borrow()
            .links
            .add_address(name, address.into(), PREFIX)
    }

    /// Blocks the port of an interface on the second switch, or ends this. The link stays up, but
    /// no packet passes.
    pub fn block_port(&self, name: &str, blocked: bool) -> Result<(), LabError> {
        let switch = if blocked {
            Switch::NOWHERE
        } else {
            Switch::ISLAND
        };
        self.switch.links.attach(&self.port_of(name), switch)
    }

    /// Pulls the cable of an interface that was added, or plugs it in.
    pub fn set_carrier(&self, name: &str, on: bool) -> Result<(), LabError> {
        let port = self.port_of(name);
        if on {
            self.switch.links.up(&port)
        } else {
            self.switch.links.down(&port)
        }
    }

    /// The port of an interface that was added.
    fn port_of(&self, interface: &str) -> String {
        format!("{}-{interface}", self.name)
    }

    /// Boots the machine again after [`remove_interface`](Self::remove_interface), with an empty
    /// `/run/chinthe`.
    pub fn boot(&self) -> Result<(), LabError> {
        *self.inside.borrow_mut() =
            Inside::boot(&self.name, self.address, &self.run, &self.switch)?;
        self.restore_gateway()
    }

    /// The command that enters the machine from the host, given the lab's process id there.
    pub(crate) fn how_to_enter(&self, host_pid: u32, user_namespace: bool) -> String {
        let inside = self.inside.borrow();
        let network = inside.space.network.as_raw_fd();
        let mounts = inside.space.mounts.as_raw_fd();
        let user = if user_namespace {
            "-U --preserve-credentials "
        } else {
            ""
        };
        let held = format!("/proc/{host_pid}/fd");
        format!(
            "nsenter -t {host_pid} {user}-p --net={held}/{network} --mount={held}/{mounts} -- bash"
        )
    }
}

impl Inside {
    fn boot(name: &str, address: Ipv4Addr, run: &Path, switch: &Switch) -> Result<Self, LabError> {
        let failed = |source: io::Error| LabError::System {
            doing: format!("boot {name}"),
            source,
        };
        // A boot empties /run.
        match fs::remove_dir_all(run) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed(e)),
            Ok(()) | Err(_) => fs::create_dir(run).map_err(failed)?,
        }
        let space = Namespace::create(run).map_err(failed)?;
        let links = Links::open(&switch.runtime, &space)?;
        links.up("lo")?;
        connect(name, address, switch, &space, &links)?;
        Ok(Self {
            space: Arc::new(space),
            links,
        })
    }
}

/// Connects a machine with the switch, and gives its interface the usual addresses.
fn connect(
    name: &str,
    address: Ipv4Addr,
    switch: &Switch,
    space: &Namespace,
    links: &Links,
) -> Result<(), LabError> {
    switch
        .links
        .add_cable(Switch::NAME, name, INTERFACE, mac(address), space)?;
    links.add_address(INTERFACE, address.into(), PREFIX)?;
    links.add_address(INTERFACE, ipv6(address).into(), PREFIX_IPV6)?;
    links.up(INTERFACE)?;
    let others = switch.permanent.iter().filter(|other| **other != address);
    links.add_neighbours(INTERFACE, others.map(|other| (*other, mac(*other))))
}

/// A locally administered address that contains the IPv4 address, which helps when reading
/// captures.
fn mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [0x02, 0, a, b, c, d]
}

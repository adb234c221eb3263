//! The start of the guard process: it checks its configuration and opens its sockets.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use tokio::io::unix::AsyncFd;

use super::GuardProcess;
use super::parts::{InterfaceWatch, Parts, StateMachineTimers};
use crate::clock::now;
use crate::guard::addresses::foreign::ForeignVipAddressRemover;
use crate::guard::addresses::leases::AddressLeases;
use crate::guard::addresses::own_clients::OwnClientRouting;
use crate::guard::addresses::routing::Routing;
use crate::guard::addresses::tunnel::VxlanTunnel;
use crate::guard::connections::ConnectionResetter;
use crate::guard::connections::waiting_clients::WaitingClients;
use crate::guard::firewall::spreading::ClientSpreading;
use crate::guard::firewall::{Firewall, own_packets, shared_ports};
use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::Kernel;
use crate::guard::network::ResignationSender;
use crate::guard::network::direct_requests::DirectArpNdRequests;
use crate::guard::network::packet_reader::PacketReader;
use crate::guard::nft_tables::GuardNftTables;
use crate::guard::part::Shared;
use crate::guard::protocol::{GuardConfig, Order};
use crate::guard::reporter::Reporter;
use crate::launcher::channel::{Channel, Received, register_with_tokio};
use crate::launcher::scope::{OUT_OF_SCOPE, Scope};
use chinthe_election::guard::{Guard, OptionalKernelFeature, Report};

/// Runs the guard process until the daemon closes `socket`.
pub(crate) fn main(socket: OwnedFd, scope: Scope, unconfined: Option<String>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(run(socket, scope, unconfined))
}

async fn run(socket: OwnedFd, scope: Scope, unconfined: Option<String>) -> io::Result<()> {
    let reporter = Reporter(Rc::new(Channel::new(socket.try_clone()?)));
    let mut orders = register_with_tokio(Channel::new(socket))?;
    let Some((config, spare_owner)) = receive_config(&mut orders).await? else {
        return Ok(());
    };
    if let Err(error) = config.check_against_scope(&scope) {
        let error = format!("the guard refuses its order: {error}");
        reporter.queue_report(&Report::Refused {
            error,
            hint: OUT_OF_SCOPE.into(),
        });
        reporter.flush_reports();
        return Ok(());
    }
    drop(scope);
    if let Some(error) = unconfined {
        reporter.queue_report(&Report::Unconfined(error));
    }
    let (kernel, changes) = Kernel::open()?;
    let mut tables = GuardNftTables::open(config.instance, spare_owner);
    let shared = &config.shared_ports;
    tables.install_or_remove(
        OptionalKernelFeature::SharedPorts,
        (!shared.is_empty()).then(|| {
            shared_ports::build_shared_ports_table(
                &tables.table_name(OptionalKernelFeature::SharedPorts),
                shared,
            )
        }),
    );
    tables.install_or_remove(
        OptionalKernelFeature::OwnPackets,
        Some(own_packets::build_snat_exemption_table(
            &tables.table_name(OptionalKernelFeature::OwnPackets),
        )),
    );
    let tunnel = VxlanTunnel::open(&config, &kernel, &mut tables, reporter.clone()).await;
    let interfaces = Interfaces::open(&config, kernel, reporter.clone()).await;
    let Ok(interfaces) = interfaces.inspect_err(|error| reporter.report_start_failure(error))
    else {
        return Ok(());
    };
    let inherits_holds = config.vips.iter().any(|vip| vip.inherited.hold.is_some());
    let parts = Parts {
        leases: AddressLeases::open(&config, &interfaces, reporter.clone()).await,
        packets: PacketReader::new(),
        timers: StateMachineTimers,
        interface_watch: InterfaceWatch::new(changes),
        routing: Routing::new(config.instance, reporter.clone()),
        own_clients: OwnClientRouting::new(&config, reporter.clone()),
        connections: ConnectionResetter::default(),
        waiting_clients: WaitingClients::default(),
        foreign: ForeignVipAddressRemover::new(reporter.clone(), config.vips.len()),
        tunnel,
        spreading: ClientSpreading::new(&config, &mut tables),
        firewall: Firewall::open(&config, &tables, reporter.clone()),
    };
    let mut process = GuardProcess {
        orders,
        parts,
        direct_requests: DirectArpNdRequests::default(),
        peers: ResignationSender::open(config.address, config.sealer)?,
        shared: Shared {
            guard: Guard::new(config.vips, config.timing, now()),
            interfaces,
            tables,
            reporter,
        },
        has_ended: false,
    };
    process.carry_out_actions().await;
    let keeper = &process.shared.tables.keeper;
    process.parts.firewall.ring_rules.start_dry_run(keeper);
    if !inherits_holds && !process.has_ended {
        let _ = process
            .shared
            .reporter
            .await_with_heartbeats(keeper.request_barrier().wait())
            .await;
    }
    process.run().await
}

/// Waits for the daemon's first order, and returns its configuration. The order can come with the
/// netlink socket that owns the spare nftables tables, which survive `nft flush ruleset`. `None` if
/// the daemon ends before it.
async fn receive_config(
    channel: &mut AsyncFd<Channel>,
) -> io::Result<Option<(GuardConfig, Option<OwnedFd>)>> {
    loop {
        match channel.get_mut().receive()? {
            // `Start` is always alone in its packet, so no other order is lost here.
            Received::Messages(mut orders, attached) => match orders.pop() {
                Some(Order::Start(config)) => return Ok(Some((config, attached))),
                _ => return Err(io::Error::other("the first order is not `Start`")),
            },
            Received::Nothing => channel.readable().await?.clear_ready(),
            Received::Closed => return Ok(None),
        }
    }
}

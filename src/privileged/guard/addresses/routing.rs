//! Follows the node's routes: finds the gateways and neighbours of the VIPs' interfaces, and
//! maintains the [`source_routing`].

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use tokio::task::JoinHandle;

use crate::clock::now;
use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::source_routing;
use crate::guard::kernel::{
    ErrorsByAddress, Kernel, KernelNetworkTables, Neighbour, RtnetlinkBatch,
};
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use crate::guard::reporter::Reporter;
use chinthe_config::TUNNEL;
use chinthe_model::{Mac, Time};

/// How often the kernel's routing and neighbour tables are read. The guard polls instead of
/// following route events, because a routing daemon causes too many.
const INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two reads of the kernel's routing tables.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// The gateways and neighbours from the last read of the kernel's tables, and the schedule of the
/// next read.
pub(crate) struct Routing {
    reporter: Reporter,
    table_numbers: Range<u32>,
    read_at: Time,
    /// The kernel's routes or neighbours may have changed since the last read, so the next read
    /// comes early.
    is_outdated: bool,
    running: Option<JoinHandle<io::Result<RoutingSurvey>>>,
    survey: RoutingSurvey,
    /// At least one read of the kernel's tables has finished.
    has_result: bool,
    /// The last read of the kernel's routing tables, or the last change of the source routing, has
    /// failed. The guard has reported that already.
    has_failed: bool,
}

#[derive(Default)]
struct RoutingSurvey {
    gateways: BTreeSet<(u32, IpAddr)>,
    neighbours: Vec<Neighbour>,
    has_rules: bool,
    refused: ErrorsByAddress,
}

impl Routing {
    pub(crate) fn new(instance: u8, reporter: Reporter) -> Self {
        Self {
            reporter,
            table_numbers: source_routing::routing_table_numbers(instance),
            read_at: Time::ZERO,
            is_outdated: true,
            running: None,
            survey: RoutingSurvey::default(),
            has_result: false,
            has_failed: false,
        }
    }

    /// Schedules an early read of the kernel's routing and neighbour tables.
    pub(crate) fn schedule_early_table_read(&mut self) {
        self.is_outdated = true;
    }

    fn next_read_at(&self) -> Time {
        self.read_at
            + if self.is_outdated {
                MIN_INTERVAL
            } else {
                INTERVAL
            }
    }

    /// Starts a task that reads the kernel's tables and corrects the source routing. The guard's
    /// loop continues meanwhile.
    fn start_table_read(&mut self, interfaces: &Interfaces) {
        self.read_at = now();
        self.is_outdated = false;
        // The tunnel needs no source routing: replies from a routed VIP follow the node's
        // normal routes, and never go through the tunnel.
        let networks = interfaces
            .all
            .iter()
            .filter(|interface| interface.name != TUNNEL);
        let vips = networks.map(|interface| (interface.index(), interface.vips.clone()));
        let survey = read_tables_and_fix_source_routing(
            interfaces.kernel.clone(),
            vips.collect(),
            self.table_numbers.clone(),
        );
        self.running = Some(tokio::spawn(survey));
    }

    /// Stores the result of the running read of the kernel's tables, when it has ended.
    fn poll_table_read(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let result = ready!(poll_task(&mut self.running, context));
        self.has_result = true;
        let failure = match result {
            Ok(survey) => {
                self.survey = survey;
                let refused = self.survey.refused.values().next();
                refused.map(|error| {
                    format!("can't route the VIPs of a subnet that is on two interfaces: {error}")
                })
            }
            Err(error) => Some(format!("can't read the routes: {error}")),
        };
        let has_failed_before = std::mem::replace(&mut self.has_failed, failure.is_some());
        if let Some(failure) = failure
            && !has_failed_before
        {
            self.reporter.report_trouble(failure);
        }
        Poll::Ready(())
    }

    /// Removes the source routing rules and their routing tables, when the guard ends.
    pub(crate) async fn remove_source_routing_at_exit(&mut self, kernel: Kernel) {
        if self.running.is_some() {
            poll_fn(|context| self.poll_table_read(context)).await;
        }
        if self.survey.has_rules {
            // If this fails, the next guard removes the rules.
            let _ =
                read_tables_and_fix_source_routing(kernel, Vec::new(), self.table_numbers.clone())
                    .await;
        }
    }

    /// Whether the kernel's routing tables have been read at least once.
    pub(crate) fn has_read_tables(&self) -> bool {
        self.has_result
    }

    /// The gateways that the kernel's routes reach through the interface with this index.
    pub(crate) fn gateways(&self, interface: u32) -> impl Iterator<Item = IpAddr> {
        self.survey
            .gateways
            .iter()
            .filter(move |(at, _)| *at == interface)
            .map(|(_, gateway)| *gateway)
    }

    /// The IP and MAC addresses in the kernel's neighbour table for the interface with this index.
    pub(crate) fn neighbours(&self, interface: u32) -> impl Iterator<Item = (IpAddr, Option<Mac>)> {
        self.survey
            .neighbours
            .iter()
            .filter(move |neighbour| neighbour.interface == interface)
            .map(|neighbour| (neighbour.address, neighbour.mac))
    }
}

#[async_trait(?Send)]
impl Part for Routing {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        if self.running.is_none() && now() >= self.next_read_at() {
            self.start_table_read(&shared.interfaces);
        }
        FollowUp::None
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        (self.running.is_none() && self.is_outdated).then(|| self.next_read_at())
    }

    fn poll_event(&mut self, context: &mut Context<'_>, _: &mut Shared) -> Poll<FollowUp> {
        self.poll_table_read(context).map(|()| FollowUp::None)
    }
}

/// Reads the kernel's tables, and adds and removes source routing entries as needed. `vips` has the
/// index of each interface with the addresses of its VIPs.
async fn read_tables_and_fix_source_routing(
    kernel: Kernel,
    vips: Vec<(u32, Vec<IpAddr>)>,
    numbers: Range<u32>,
) -> io::Result<RoutingSurvey> {
    let tables = KernelNetworkTables::read().await?;
    let mut needed = BTreeSet::new();
    for ((interface, vips), table) in vips
        .iter()
        .zip(numbers.clone())
        .filter(|((index, _), _)| *index != 0)
    {
        needed.append(&mut source_routing::needed_entries(
            &tables, *interface, vips, table,
        ));
    }
    let present = source_routing::installed_entries(&tables, &numbers);
    let mut batch = RtnetlinkBatch::default();
    needed
        .difference(&present)
        .for_each(|entry| batch.add_source_routing(*entry));
    present
        .difference(&needed)
        .for_each(|entry| batch.remove_source_routing(*entry));
    // Also count the gateways in the source routing tables: the main table lists those only on
    // another interface of the same subnet.
    let copied = needed.iter().filter_map(|entry| match entry {
        source_routing::SourceRouteOrRule::Route {
            path: source_routing::RouteTarget::Gateway(interface, gateway),
            ..
        } => Some((*interface, *gateway)),
        _ => None,
    });
    let paths = tables.routes.iter().flat_map(|route| &route.paths);
    let gateways = paths
        .filter_map(|(interface, gateway)| Some((*interface, (*gateway)?)))
        .chain(copied)
        .collect();
    let has_rules = !needed.is_empty();
    let refused = kernel.apply(batch).await;
    Ok(RoutingSurvey {
        gateways,
        neighbours: tables.neighbours,
        has_rules,
        refused,
    })
}

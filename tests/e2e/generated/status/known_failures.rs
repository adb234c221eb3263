//! The violations that the program is known to have. The repair of a cause deletes its row.

use super::plan::Fault::{
    ClusterPortClosed, DaemonHangs, DaemonStops, Drained, InvalidClusterReload, PortClosed,
    PoweredOff, ProgramHangs, ProgramIsFull, ProgramStops,
};
use super::plan::Place::{AllNodes, Holder, SomeBackends, Standby};
use super::plan::Setup::{Kernel, LocalPorts, Primary, Proxy};
use super::plan::{Families, Plan};
use super::violation::Violation::{
    self, AlertBlamesMachine, AlertNotInStatus, AlertWithoutFault, CriticalWithoutOutage,
    DoctorBlamesFirewall, DoctorBlamesMachine, FaultNotInStatus, NoRecovery, NoSpare,
    OutageNotCritical, OutageNotInFirstLine, ProblemWithoutAlert, StatusBlamesFirewall,
    UnsafeDrain, VipMoves,
};

/// A cause, the violations that follow from it, and the plans that have it.
type Row = (&'static str, &'static [Violation], fn(&Plan) -> bool);

const ROWS: &[Row] = &[
    // Local programs, and full ones
    (
        "a failed path check of `local_ports` fires no alert",
        &[ProblemWithoutAlert],
        |plan| {
            plan.setup == LocalPorts
                && plan.is_active_all
                && has_port_fault(plan)
                && !plan.fails_check()
        },
    ),
    (
        "a port of `local_ports` has no outage while the VIP has a holder",
        &[OutageNotInFirstLine, OutageNotCritical],
        |plan| {
            plan.setup == LocalPorts
                && has_port_fault(plan)
                && plan.is_at(&[AllNodes])
                && !makes_ineligible(plan)
        },
    ),
    (
        "`local_ports` has no path checks with one holder",
        &[
            OutageNotInFirstLine,
            OutageNotCritical,
            FaultNotInStatus,
            NoSpare,
        ],
        |plan| {
            plan.setup == LocalPorts
                && !plan.is_active_all
                && has_port_fault(plan)
                && !plan.fails_check()
        },
    ),
    (
        "a full proxy is critical although other nodes serve all clients",
        &[CriticalWithoutOutage],
        |plan| plan.setup == Proxy && plan.has(&[ProgramIsFull]) && plan.is_at(&[Holder, Standby]),
    ),
    (
        "a full holder with `active = \"all\"` hands its VIP over",
        &[VipMoves],
        |plan| plan.is_active_all && plan.has(&[ProgramIsFull]) && plan.is_at(&[Holder, AllNodes]),
    ),
    // Path checks
    (
        "each failed path check blames the firewalls at both of its ends",
        &[StatusBlamesFirewall],
        |plan| {
            has_port_fault(plan)
                && !plan.has(&[ProgramHangs])
                && (plan.setup.is_service() || plan.is_active_all)
        },
    ),
    (
        "the alert of a failed path check names the node that checks",
        &[AlertBlamesMachine],
        |plan| plan.setup == Proxy && has_port_fault(plan) && plan.is_at(&[Holder, Standby]),
    ),
    (
        "no path check reaches a standby's forwarded ports, or its other address family",
        &[FaultNotInStatus, NoSpare],
        |plan| shows_only_on_holder(plan) && plan.is_at(&[Standby]),
    ),
    (
        "a port that is closed on all nodes moves the VIP if only the holder is checked",
        &[VipMoves],
        |plan| shows_only_on_holder(plan) && plan.is_at(&[AllNodes]),
    ),
    (
        "`path_avoided` outlasts the repair if only the holder is checked",
        &[NoRecovery],
        |plan| shows_only_on_holder(plan) && plan.is_at(&[Holder, AllNodes]),
    ),
    // Spares
    (
        "a stopped node is not reported",
        &[FaultNotInStatus, AlertNotInStatus, NoSpare],
        |plan| plan.has(&[DaemonStops]),
    ),
    (
        "a drained node is not reported",
        &[FaultNotInStatus, NoSpare],
        |plan| plan.has(&[Drained]),
    ),
    (
        "an invalid file is not reported after `reload --cluster`",
        &[FaultNotInStatus],
        |plan| plan.has(&[InvalidClusterReload]),
    ),
    (
        "the holder's multicast hides the closed cluster port of its only standby",
        &[FaultNotInStatus],
        |plan| plan.has(&[ClusterPortClosed]) && plan.is_at(&[Standby]) && plan.nodes.len() == 2,
    ),
    (
        "two voters have no note that there is no spare",
        &[NoSpare],
        |plan| plan.has_majority && plan.nodes.len() == 2,
    ),
    (
        "a VIP that follows a primary has an alert for the missing spare, and no note",
        &[AlertWithoutFault, AlertNotInStatus, NoSpare],
        |plan| plan.setup == Primary,
    ),
    (
        "a replica that doesn't answer its check looks like a healthy one",
        &[FaultNotInStatus],
        |plan| plan.setup == Primary && plan.is_at(&[Standby]) && plan.fails_check(),
    ),
    (
        "`drain --node` ignores that the majority needs the node",
        &[UnsafeDrain],
        needs_each_voter,
    ),
    (
        "`drain --node` ignores that the next holder can't serve a port",
        &[UnsafeDrain],
        |plan| has_port_fault(plan) && plan.is_at(&[Holder, Standby]) && !makes_ineligible(plan),
    ),
    // `doctor`
    (
        "`doctor` blames a firewall for a node that is off, is stopped or hangs",
        &[DoctorBlamesFirewall],
        |plan| plan.has(&[PoweredOff, DaemonStops, DaemonHangs]) && !plan.is_on_backends(),
    ),
    (
        "`doctor` takes a hung daemon for another program",
        &[DoctorBlamesMachine],
        |plan| plan.has(&[DaemonHangs]),
    ),
    (
        "`doctor` blames another program for the address of open connections if no node holds the VIP",
        &[DoctorBlamesMachine],
        |plan| matches!(plan.setup, Proxy | LocalPorts) && leaves_no_holder(plan),
    ),
];

/// The known cause of a violation, if it has one with this plan.
pub(super) fn cause(plan: &Plan, violation: Violation) -> Option<&'static str> {
    let row = ROWS
        .iter()
        .find(|(_, violations, applies)| violations.contains(&violation) && applies(plan));
    row.map(|(cause, ..)| *cause)
}

/// Whether a node can't serve one of the clients' ports.
fn has_port_fault(plan: &Plan) -> bool {
    plan.has(&[ProgramStops, ProgramHangs, ProgramIsFull, PortClosed]) && !plan.is_on_backends()
}

fn makes_ineligible(plan: &Plan) -> bool {
    plan.fails_check() && plan.track_weight == Some(0)
}

/// Whether a service's port is closed, but not for the checks of the nodes' own IPv4 addresses.
fn shows_only_on_holder(plan: &Plan) -> bool {
    let is_only_ipv6 = plan.families == Families::Ipv6 || plan.closes_only_ipv6;
    let is_unchecked = plan.setup == Kernel || plan.setup == Proxy && is_only_ipv6;
    plan.has(&[PortClosed]) && is_unchecked && !plan.is_active_all
}

fn count_voters(plan: &Plan) -> usize {
    if plan.has(&[ClusterPortClosed]) {
        plan.nodes.len() - plan.faulty.len()
    } else {
        plan.running_nodes().len()
    }
}

fn needs_each_voter(plan: &Plan) -> bool {
    plan.has_majority && count_voters(plan) <= plan.nodes.len() / 2 + 1
}

fn leaves_no_holder(plan: &Plan) -> bool {
    let lacks_majority = plan.has_majority && count_voters(plan) <= plan.nodes.len() / 2;
    let is_everywhere = !plan.is_at(&[Holder, Standby, SomeBackends]);
    lacks_majority || is_everywhere && (plan.has(&[Drained]) || makes_ineligible(plan))
}

//! VIPs with the same `group`.

use std::net::Ipv4Addr;

use chinthe_lab::Sandbox;

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, has_address};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[test_fn!(
    two_vips_on_two_interfaces_move_together_for_every_reason
)];

const INNER: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 69);

fn two_vips_on_two_interfaces_move_together_for_every_reason(sandbox: Sandbox) -> Outcome {
    // Alone, the second VIP would be on ha2.
    let second = format!(
        "name = 'vi_2'\naddress = '{INNER}'\ninterface = 'eth2'\npriority = {{ ha2 = 200 }}"
    );
    let text = format!("{DEFAULT_CONFIG}[[vip]]\n{second}").with_options("vip.*", "group = 'web'");
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    for (host, node) in (1..).zip(lab.nodes()) {
        node.machine()
            .add_second_network("eth2", Ipv4Addr::new(10, 7, 0, host))?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let both_on = |name| {
        cluster.await_holder(name, WAIT_TIMEOUT)?;
        let machine = cluster.lab.machine(name)?;
        cluster.wait_for("the second VIP to follow", || {
            has_address(machine, INNER.into())
        })
    };
    both_on("ha1")?;

    let ha1 = cluster.node("ha1")?;
    for (has_carrier, holder) in [(false, "ha2"), (true, "ha1")] {
        cluster.moves_to(holder, |_| ha1.machine().set_carrier("eth2", has_carrier))?;
        both_on(holder)?;
    }
    for (target, holder) in [("ha2", "ha2"), ("--home", "ha1")] {
        ha1.command().args(["move", "vi_2", target]).succeed()?;
        both_on(holder)?;
    }
    cluster.moves_to("ha2", |_| ha1.power_off())?;
    both_on("ha2")?;
    cluster.assert_one_answerer();
    Ok(())
}

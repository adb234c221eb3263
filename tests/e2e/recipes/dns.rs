//! The recipe for DNS, with dnsmasq and dig.

use chinthe_lab::{Node, Sandbox};

use super::client::{Client, work_through};
use super::{await_well, install, machines, serve};
use crate::support::harness::{Outcome, is_installed};

pub(super) fn answers_over_udp_and_tcp_through_each_fault(sandbox: Sandbox) -> Outcome {
    if !is_installed("dnsmasq", "dnsmasq-base") || !is_installed("dig", "bind9-dnsutils") {
        return Ok(());
    }
    let lab = machines(sandbox, "dns", 0)?;
    let start_dnsmasq = |node: &Node| {
        let mut dnsmasq = node.machine().command("dnsmasq");
        // The lab has no other DNS server.
        dnsmasq.args([
            "--no-daemon",
            "--no-resolv",
            "--conf-file=/run/chinthe/dnsmasq.conf",
        ]);
        serve(&lab, node, "dnsmasq", &mut dnsmasq)
    };
    let mut servers = Vec::new();
    for node in lab.nodes() {
        install(node.machine(), "dns/dnsmasq.conf")?;
        servers.push(start_dnsmasq(node)?);
        node.start()?;
    }
    await_well(&lab)?;
    let query = |option| {
        format!(
            "dig @192.168.56.69 www.example.test +short +tries=1 +time=2 {option} | grep -x 192.0.2.1"
        )
    };
    let udp = Client::start(&lab, "UDP", &query("+notcp"))?;
    let tcp = Client::start(&lab, "TCP", &query("+tcp"))?;

    work_through(&[&udp, &tcp], "a DNS server is killed", || {
        Ok(servers[0].kill()?)
    })?;
    start_dnsmasq(lab.node("ha1")?)?;
    let holder = await_well(&lab)?;
    work_through(&[&udp, &tcp], "the holder loses its power", || {
        Ok(holder.power_off()?)
    })
}

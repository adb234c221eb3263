//! Whether the kernel can forward connections, for services with `forward = "kernel"`.

use super::{Case, Finding};
use chinthe_config::Forward;
use chinthe_privileged::forwarding::{dropping_chains, has_flowtables, missing_for};

pub(super) fn check(case: &Case) -> Vec<Finding> {
    if case.config.services.iter().all(|service| service.forward != Forward::Kernel) {
        return Vec::new();
    }
    let mut findings = vec![match missing_for(&case.config, &case.identity.name) {
        None => Finding::ok("the kernel forwards packets"),
        Some(missing) => Finding::error(
            format!("the kernel does not forward connections: {}", missing.reason),
            missing.hint,
        ),
    }];
    // Without root, the next finding names what is left out.
    findings.extend(has_flowtables().ok().map(|has_flowtables| {
        Finding::ok(if has_flowtables {
            "the kernel has flowtables: busy connections use them"
        } else {
            "the kernel has no flowtables: all packets are routed one by one"
        })
    }));
    match dropping_chains() {
        Ok(chains) => findings.extend(chains.into_iter().map(|chain| {
            Finding::warning(
                format!("a firewall drops forwarded packets that no rule accepts: {chain}"),
                "accept connections with a translated address, for example `iptables -I FORWARD -m conntrack --ctstate DNAT -j ACCEPT`",
            )
        })),
        Err(error) => findings.push(Finding::skipped(
            format!("the firewall's rules for forwarded packets: {error}"),
            "run `chinthe doctor` as root",
        )),
    }
    findings
}

//! Whether the kernel can forward connections, for services with `forward = "kernel"`.

use super::{Case, Finding};
use chinthe_config::{Failure, Forward};
use chinthe_privileged::forwarding::{dropping_chains, missing_for};
use chinthe_report::status::Problem;

pub(super) fn check(case: &Case) -> Vec<Finding> {
    if case
        .config
        .services
        .iter()
        .all(|service| service.forward != Forward::Kernel)
    {
        return Vec::new();
    }
    let mut findings = vec![match missing_for(&case.config, &case.identity.name) {
        None => Finding::ok("the kernel forwards packets"),
        Some(missing) => case.finding(&Problem::ForwardingMissing {
            failure: Failure::new(missing.reason, missing.hint),
        }),
    }];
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

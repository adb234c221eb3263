//! Whether the kernel and the firewall forward connections, for services with `forward = "kernel"`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{Case, Finding, backends, commands_hint};
use chinthe_config::{Failure, Service};
use chinthe_privileged::forwarding::{
    Admission, ForwardFirewall, Manager, Obstruction, missing_for,
};
use chinthe_report::status::Problem;

pub(super) fn check(case: &Case) -> Vec<Finding> {
    let forwarded: Vec<_> = case.config.forwarded_services().collect();
    if forwarded.is_empty() {
        return Vec::new();
    }
    let mut findings = vec![match missing_for(&case.config, &case.identity.name) {
        None => Finding::ok("the kernel forwards packets"),
        Some(missing) => case.finding(&Problem::ForwardingMissing {
            failure: Failure::new(missing.reason, missing.hint),
        }),
    }];
    findings.extend(check_firewall(case, &forwarded));
    findings
}

/// Whether the firewall's forward chains admit the clients of these services.
pub(super) fn check_firewall(case: &Case, services: &[&Service]) -> Vec<Finding> {
    if services.is_empty() {
        return Vec::new();
    }
    let mut firewall = match ForwardFirewall::read() {
        Ok(firewall) => firewall,
        Err(error) => {
            return vec![Finding::skipped(
                format!("the firewall's rules for forwarded packets: {error}"),
                "run `chinthe doctor` as root",
            )];
        }
    };
    let mut findings = Vec::new();
    for service in services {
        // The check of the backends reports the names that don't resolve.
        let addresses = service
            .backends
            .iter()
            .flat_map(backends::addresses)
            .flatten();
        for obstruction in
            firewall.obstructions(&case.config, &case.identity.name, service, addresses)
        {
            let service = service.name.clone();
            let chain = obstruction.chain.name.clone();
            let problem = match obstruction.admission {
                Admission::Dropped => Problem::ForwardingBlocked { service, chain },
                Admission::Uncertain | Admission::Admitted => {
                    Problem::ForwardingUncertain { service, chain }
                }
            };
            findings.push(Finding {
                hint: commands_hint(
                    "to admit them, also after a reboot",
                    &commands(&obstruction),
                ),
                ..case.finding(&problem)
            });
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(
            "no chain of the firewall drops the forwarded clients by default",
        ));
    }
    findings
}

/// The commands for rules that admit the clients.
fn commands(obstruction: &Obstruction<'_>) -> Vec<String> {
    let chain = &obstruction.chain.name;
    let backends = BTreeSet::from_iter(&obstruction.backends);
    let iptables = if chain.starts_with("ip6 ") {
        "ip6tables"
    } else {
        "iptables"
    };
    let translated = "FORWARD -m conntrack --ctstate DNAT -j ACCEPT";
    match obstruction.chain.manager {
        Manager::Ufw => {
            let allow = |backend: &SocketAddr| {
                format!(
                    "sudo ufw route allow to {} port {} proto tcp",
                    backend.ip(),
                    backend.port()
                )
            };
            backends.into_iter().map(allow).collect()
        }
        Manager::Firewalld => {
            let policy = "sudo firewall-cmd --permanent --policy=chinthe";
            let mut commands = vec![
                "sudo firewall-cmd --permanent --new-policy=chinthe || true".to_owned(),
                format!("{policy} --add-ingress-zone=ANY --add-egress-zone=ANY"),
            ];
            commands.extend(backends.into_iter().map(|backend| {
                let family = if backend.is_ipv4() { "ipv4" } else { "ipv6" };
                let (address, port) = (backend.ip(), backend.port());
                format!("{policy} --add-rich-rule='rule family={family} destination address={address} port port={port} protocol=tcp accept'")
            }));
            commands.push("sudo firewall-cmd --reload".into());
            commands
        }
        // The rule comes after Docker's own ones, so it opens no published port that these close.
        Manager::Docker => vec![
            format!("sudo {iptables} -A {translated}"),
            "sudo mkdir -p /etc/systemd/system/docker.service.d".into(),
            format!(
                "printf '[Service]\\nExecStartPost={iptables} -A {translated}\\n' | sudo tee /etc/systemd/system/docker.service.d/chinthe-{iptables}.conf"
            ),
        ],
        Manager::Iptables => vec![
            format!("sudo {iptables} -I {translated}"),
            "sudo netfilter-persistent save    # on Red Hat: sudo service iptables save".into(),
        ],
        Manager::Nftables => {
            let rule = format!("insert rule {chain} ct status dnat accept");
            vec![
                format!("sudo nft {rule}"),
                format!(
                    "echo '{rule}' | sudo tee -a /etc/nftables.conf    # on Red Hat: /etc/sysconfig/nftables.conf"
                ),
            ]
        }
    }
}

//! The optional kernel features that a node uses, and the consequence if one is missing. The
//! daemon's log at the start and `chinthe doctor` both use this list.

use std::io;

use chinthe_config::Config;
use chinthe_privileged::probes;

/// An optional kernel feature that the daemon uses, with a probe for it and the consequence if it
/// is missing.
#[derive(Debug)]
pub struct KernelFeature {
    /// The feature's name, worded to follow "the kernel has" and "the kernel lacks" in a message.
    pub name: &'static str,
    /// The function that tests whether the running kernel has the feature. It fails without
    /// `CAP_NET_ADMIN`.
    pub probe: fn() -> io::Result<bool>,
    cost: &'static str,
    /// The kernel version or the modules that provide the feature, as text for the hint to the
    /// operator.
    needs: &'static str,
}

const FEATURES: &[KernelFeature] = &[
    KernelFeature {
        name: "the egress hook of nf_tables",
        probe: probes::has_egress_hook,
        cost: "there is no fence, so a failover takes some seconds longer if daemon and guard hang or are killed together",
        needs: "Linux 5.16 with CONFIG_NETFILTER_EGRESS",
    },
    KernelFeature {
        name: "nftables tables with an owner",
        probe: probes::supports_nftables_table_owners,
        cost: "`nft flush ruleset`, as in a reload of the firewall, can reset connections with `forward = \"kernel\"`, \
               with `active = \"all\"`, and from before a planned move",
        needs: "Linux 5.12",
    },
    KernelFeature {
        name: "the nftables expressions that pass packets to another node",
        probe: probes::supports_ring_nftables_rules,
        cost: "a planned move resets the connections through the proxy and at `local_ports`, and `active = \"all\"` doesn't work",
        needs: "the modules nft_socket, nft_tproxy, nft_dup_ipv4, nft_fib_ipv4 and nft_reject_ipv4; in a user namespace, \
                some kernels forbid these rules",
    },
];

impl KernelFeature {
    /// The optional kernel features that a node with this configuration uses: all of them if it has
    /// VIPs, otherwise none. A witness (a node that only votes) uses none, which the caller has to
    /// check.
    pub fn used_by(config: &Config) -> impl Iterator<Item = &'static Self> {
        let needed = if config.vips.is_empty() {
            &[]
        } else {
            FEATURES
        };
        needed.iter()
    }

    /// The warning for a kernel without this feature: its name, and the consequence of its absence.
    pub fn missing_message(&self) -> String {
        format!("the kernel lacks {}: {}", self.name, self.cost)
    }

    /// The hint for a kernel without the feature: which version or modules it needs.
    pub fn hint(&self) -> String {
        format!("that needs {}", self.needs)
    }
}

/// Logs a warning for each optional kernel feature that `config` uses and the kernel lacks. Without
/// `CAP_NET_ADMIN` the probes fail and nothing is logged; the guard process can't start then
/// anyway.
pub(crate) fn log_missing_features(config: &Config) {
    for feature in
        KernelFeature::used_by(config).filter(|feature| matches!((feature.probe)(), Ok(false)))
    {
        tracing::warn!(hint = feature.hint(), "{}", feature.missing_message());
    }
}

//! The kernel's features that a node can do without, and what each lack costs. The log of the start
//! and `chinthe doctor` both use this list.

use std::io;

use chinthe_config::{Config, Forward};
use chinthe_privileged::probes;

/// A feature that some kernels lack.
#[derive(Debug)]
pub struct KernelFeature {
    /// The name, as it follows "the kernel has" and "the kernel lacks".
    pub name: &'static str,
    /// Whether the kernel has the feature. Fails without `CAP_NET_ADMIN`.
    pub probe: fn() -> io::Result<bool>,
    /// True if clients don't notice the lack, so that it deserves no warning.
    pub only_saves_cpu: bool,
    cost: &'static str,
    /// Which kernels have the feature.
    needs: &'static str,
    is_used: fn(&Config) -> bool,
}

const FEATURES: &[KernelFeature] = &[
    KernelFeature {
        name: "the egress hook of nf_tables",
        probe: probes::has_egress_hook,
        only_saves_cpu: false,
        cost: "there is no fence, so a failover takes some seconds longer if daemon and guard hang or are killed together",
        needs: "Linux 5.16 with CONFIG_NETFILTER_EGRESS",
        is_used: has_vips,
    },
    KernelFeature {
        name: "nftables tables with an owner",
        probe: probes::has_table_owners,
        only_saves_cpu: false,
        cost: "`nft flush ruleset`, as in a reload of the firewall, can reset connections with `forward = \"kernel\"`, \
               with `active = \"all\"`, and from before a planned move",
        needs: "Linux 5.12",
        is_used: has_vips,
    },
    KernelFeature {
        name: "the nftables expressions that pass packets to another node",
        probe: probes::has_ring_expressions,
        only_saves_cpu: false,
        cost: "a planned move ends the connections through the proxy, and `active = \"all\"` doesn't work",
        needs: "the modules nft_socket, nft_tproxy, nft_dup_ipv4 and nft_fib_ipv4; in a user namespace, \
                some kernels forbid these rules",
        is_used: has_vips,
    },
    KernelFeature {
        name: "flowtables that keep idle connections",
        probe: probes::has_flowtables,
        only_saves_cpu: true,
        cost: "each forwarded packet passes routing and rules, which needs more CPU time",
        needs: "Linux 5.14 with CONFIG_NF_FLOW_TABLE",
        is_used: |config| {
            config
                .services
                .iter()
                .any(|service| service.forward == Forward::Kernel)
        },
    },
];

fn has_vips(config: &Config) -> bool {
    !config.vips.is_empty()
}

impl KernelFeature {
    /// The features that a node with this configuration uses, unless it is a witness.
    pub fn used_by(config: &Config) -> impl Iterator<Item = &'static Self> {
        FEATURES.iter().filter(|feature| (feature.is_used)(config))
    }

    /// The message for a kernel without the feature.
    pub fn lack(&self) -> String {
        format!("the kernel lacks {}: {}", self.name, self.cost)
    }

    /// The hint for that message.
    pub fn hint(&self) -> String {
        format!("that needs {}", self.needs)
    }
}

/// Logs each feature that the kernel lacks. A daemon without `CAP_NET_ADMIN` logs nothing here: its
/// guard can't start.
pub(crate) fn log_missing_features(config: &Config) {
    for feature in
        KernelFeature::used_by(config).filter(|feature| matches!((feature.probe)(), Ok(false)))
    {
        if feature.only_saves_cpu {
            tracing::info!(hint = feature.hint(), "{}", feature.lack());
        } else {
            tracing::warn!(hint = feature.hint(), "{}", feature.lack());
        }
    }
}

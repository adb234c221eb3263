//! A message with its hint, and the hints that several subjects share.

/// A hint on why a command can fail in the daemon although it works in a shell.
pub(super) const RESTRICTIONS: &str = "commands run without privileges, and with the restrictions of the systemd unit (`systemctl cat chinthe`)";

pub(super) const RING_NEEDS: &str = "to keep connections open through a move, chinthe needs the kernel modules nft_fwd_netdev, nft_socket, nft_tproxy and nft_dup_ipv4, and must not run in a user namespace, such as a rootless container";

/// What is wrong, and what the operator can do about it.
pub(crate) struct Wording {
    pub(crate) message: String,
    pub(crate) hint: String,
    /// Whether the message is about the node that reports the problem.
    pub(crate) is_of_node: bool,
}

impl Wording {
    /// A message about the node that reports the problem. If other nodes have the problem, too, the
    /// status adds "the same on" and their names.
    pub(super) fn of_node(message: String, hint: &str) -> Self {
        Self {
            message,
            hint: hint.to_owned(),
            is_of_node: true,
        }
    }

    /// A message that is the same for all nodes. If only other nodes report the problem, the status
    /// adds "seen from" and their names.
    pub(super) fn of_cluster(message: String, hint: &str) -> Self {
        Self {
            is_of_node: false,
            ..Self::of_node(message, hint)
        }
    }
}

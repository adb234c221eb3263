//! Holds back TCP resets while another node may have the connection.
//!
//! While the ring is *in doubt*, because it has just changed or one of its nodes is silent, the
//! node sends no reset in reply to an unknown segment. Such a reset has no ACK flag (RFC 9293
//! section 3.10.7.1), unlike a refusal or an abort. The rule for that comes after SNAT, so it also
//! covers a container behind a published port.

use super::matches::AFTER_FIREWALL;
use crate::netlink::IpVersion;
use crate::netlink::nf_tables::{NftBatch, POSTROUTING};
use crate::netlink::rule::NftRule;

/// Adds the chain `postrouting`, which drops these resets.
pub(super) fn add_reset_suppression_chain(batch: &mut NftBatch, version: IpVersion) {
    batch.add_filter_chain(
        "postrouting",
        POSTROUTING,
        AFTER_FIREWALL,
        "after the host's firewall",
    );
    let reset = version
        .load_source(NftRule::new().only_reset_without_ack())
        .in_set("doubted");
    batch.add_rule(
        "postrouting",
        &reset
            .drop()
            .with_comment("a silent node may have this connection"),
    );
}

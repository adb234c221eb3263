//! The decision whether a reload would cause an outage. Each node that is to reload has tested the
//! new configuration file, and reports a [`ReloadOutlook`] for each service and each VIP.

/// What a reload of a new configuration file would mean for one service or VIP on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub enum ReloadOutlook {
    /// With the new configuration, clients of the service or VIP would fail, even if other nodes
    /// could serve them.
    Breaks = b'B',
    /// The node serves the service or VIP now, and would no longer with the new configuration. So
    /// another node would have to take over.
    Loses = b'L',
    /// The node would not serve the service or VIP with the new configuration. It doesn't serve it
    /// now either, or the new configuration asks for that.
    Idle = b'I',
    /// The node could serve the service or VIP with the new configuration.
    Serves = b'S',
}

impl ReloadOutlook {
    /// Whether a service or VIP with these outlooks, one from each node, would no longer be served.
    ///
    /// A node that doesn't take part in the reload has no outlook. It is no replacement for the
    /// others, because it may be reloading the same file at this moment.
    pub fn is_outage(outlooks: &[Self]) -> bool {
        let lacks_successor = outlooks.contains(&Self::Loses) && !outlooks.contains(&Self::Serves);
        lacks_successor || outlooks.contains(&Self::Breaks)
    }
}

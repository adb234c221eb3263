//! The state of all parts of the core as plain values. Reports read nothing else of it.

use std::collections::BTreeMap;

use crate::limits::LimitUse;
use crate::local::{ClusterObservation, NodeObservation};
use crate::model::{BackendId, CheckId, ServiceId, VipId};
use crate::overrides::OverrideObservation;
use crate::path_checks::PathObservation;
use crate::services::{CheckObservation, ServiceObservation};
use crate::vip::VipObservation;

/// What each part of the core says about itself at one moment.
#[derive(Debug, Clone)]
pub struct Observation {
    /// This node.
    pub node: NodeObservation,
    /// The other nodes.
    pub cluster: ClusterObservation,
    /// The VIPs, in the order of the configuration file.
    pub vips: Vec<VipObservation>,
    /// The services, in the order of the configuration file.
    pub services: Vec<ServiceObservation>,
    /// Each `[[check]]`.
    pub checks: BTreeMap<CheckId, CheckObservation>,
    /// This node's path checks.
    pub paths: PathObservation,
    /// The use of each backend that has a limit.
    pub limits: BTreeMap<BackendId, LimitUse>,
    /// The operators' overrides.
    pub overrides: OverrideObservation,
}

impl Observation {
    /// The VIP with this id.
    pub fn vip(&self, id: VipId) -> Option<&VipObservation> {
        self.vips.iter().find(|vip| vip.id == id)
    }

    /// The service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&ServiceObservation> {
        self.services.iter().find(|service| service.id == id)
    }
}

//! Lookups in the file that several tables need.

use std::net::SocketAddr;

use crate::file::{At, Section};
use crate::model::VipAddress;
use crate::options as key;

/// The `[[service]]` tables of [`Config::services`](crate::Config::services), in the same order.
pub(super) fn enabled_services(file: &Section) -> impl Iterator<Item = &Section> {
    file.sections(key::SERVICE)
        .iter()
        .filter(|section| section.get(key::SERVICE_ENABLED))
}

/// The addresses of a VIP, from `address` and `addresses`.
pub(super) fn positioned_addresses(vip: &Section) -> impl Iterator<Item = At<VipAddress>> {
    vip.get_at(key::VIP_ADDRESS)
        .into_iter()
        .chain(vip.list_at(key::VIP_ADDRESSES))
}

/// The entries of a backend's `address` and `addresses`. A name has no value.
pub(super) fn backend_addresses(backend: &Section) -> impl Iterator<Item = At<Option<SocketAddr>>> {
    let single = backend.get_at(key::SERVICE_BACKEND_ADDRESS).into_iter();
    let all = single.chain(backend.list_at(key::SERVICE_BACKEND_ADDRESSES));
    all.map(|at| At {
        value: at.value.known(),
        span: at.span,
    })
}

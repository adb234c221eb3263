//! The addresses and routes that the guard keeps in the kernel.

pub(super) mod foreign;
pub(super) mod leases;
pub(super) mod own_clients;
pub(super) mod routing;
pub(super) mod tunnel;

//! The hash functions of `balance = "source"` and `"random"`.

use std::net::IpAddr;

use chinthe_model::PoolTarget;
use chinthe_wire::to_ipv6;

/// How well a client and a target fit (rendezvous hashing). The client gets the target with the
/// highest score. If that one is lost, only its own clients change. The result is the same on every
/// node.
pub(crate) fn score(client: IpAddr, target: &PoolTarget) -> f64 {
    if target.address.ip().is_unspecified() {
        // Each client may belong to one of the addresses that the lookup finds.
        return f64::INFINITY;
    }
    let parts = [client, target.address.ip()]
        .map(|ip| to_ipv6(ip).to_bits())
        .into_iter()
        .flat_map(|bits| [(bits >> 64) as u64, bits as u64]);
    let hash = parts
        .chain([target.instance.into()])
        .fold(0, |hash, part| mix(hash ^ part));
    // Evenly distributed between 0 and 1, both excluded.
    let share = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    -f64::from(target.weight) / share.ln()
}

/// Distributes numbers evenly (the output function of `SplitMix64`).
pub(crate) fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

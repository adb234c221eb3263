//! Ids: the first eight bytes of the BLAKE3 hash of a name.

use chinthe_model::{BackendId, CheckId, MemberId, ServiceId, VipId};

/// The id of the node with this name.
pub fn member_id(name: &str) -> MemberId {
    MemberId(short_hash(&[name]))
}

/// The id of the VIP with this name.
pub fn vip_id(name: &str) -> VipId {
    VipId(short_hash(&[name]))
}

/// The id of the service with this name.
pub fn service_id(name: &str) -> ServiceId {
    ServiceId(short_hash(&[name]))
}

/// The id of a service's backend.
pub fn backend_id(service: &str, backend: &str) -> BackendId {
    BackendId(short_hash(&[service, "\0", backend]))
}

/// The id of the `[[check]]` with this name.
pub fn check_id(name: &str) -> CheckId {
    CheckId(short_hash(&[name]))
}

/// A hash of a text that is the same in all versions.
pub fn text_hash(text: &str) -> u64 {
    short_hash(&[text])
}

fn short_hash(parts: &[&str]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part.as_bytes());
    }
    let mut start = [0; 8];
    hasher.finalize_xof().fill(&mut start);
    u64::from_be_bytes(start)
}

/// Names a secret without revealing it.
pub fn secret_id(secret: &[u8]) -> u32 {
    let [a, b, c, d, ..] = blake3::derive_key("chinthe 2026-11-22 key id", secret);
    u32::from_be_bytes([a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_of_different_services_have_different_ids() {
        assert_ne!(backend_id("web", "one"), backend_id("api", "one"));
        assert_ne!(backend_id("a", "bc"), backend_id("ab", "c"));
    }
}

//! The ids of a failover's trace.
//!
//! All nodes derive the same ids from the names of cluster and VIP, from the time of the cluster's
//! start, and from the term. So a takeover needs no message for that.

use opentelemetry::trace::{SpanId, TraceId};

/// The ids of a failover's trace, in the formats of W3C Trace Context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FailoverTrace {
    /// The id of the trace, never zero.
    pub trace: TraceId,
    /// The id of the root span, never zero.
    pub root: SpanId,
}

/// The BLAKE3 context string, which makes the trace ids differ from other hashes of the same text.
const CONTEXT: &str = "chinthe 2026-11-22 trace of a failover";

impl FailoverTrace {
    /// The trace of the takeover of a VIP with the given term. Terms begin again after a restart of all nodes, so
    /// `started` is when the first node started, in milliseconds since the epoch.
    pub fn of(cluster: &str, started: u64, vip: &str, term: u32) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        for name in [cluster, vip] {
            // Hash each name with its length, so that different pairs of names never give the same
            // input.
            hasher
                .update(&(name.len() as u64).to_be_bytes())
                .update(name.as_bytes());
        }
        hasher.update(&started.to_be_bytes());
        let hash = hasher.update(&term.to_be_bytes()).finalize();
        let bytes = hash.as_bytes();
        let mut trace = [0; 16];
        let mut root = [0; 8];
        trace.copy_from_slice(&bytes[..16]);
        root.copy_from_slice(&bytes[16..24]);
        // W3C Trace Context forbids an id of all zeros, so set the last bit in that case.
        trace[15] |= u8::from(trace == [0; 16]);
        root[7] |= u8::from(root == [0; 8]);
        Self {
            trace: TraceId::from_bytes(trace),
            root: SpanId::from_bytes(root),
        }
    }

    /// The value of a `traceparent` header, W3C Trace Context 1 section 3.2, with the flag
    /// "sampled".
    pub fn traceparent(&self) -> String {
        format!("00-{}-{}-01", self.trace, self.root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_derives_the_same_ids() {
        let trace = FailoverTrace::of("myweb", 0, "vi_1", 4);
        assert_eq!(trace, FailoverTrace::of("myweb", 0, "vi_1", 4));
        assert_eq!(trace.trace.to_string().len(), 32);
        assert_eq!(trace.root.to_string().len(), 16);
    }

    #[test]
    fn a_traceparent_has_the_length_of_the_standard() {
        assert_eq!(
            FailoverTrace::of("myweb", 0, "vi_1", 4).traceparent().len(),
            55
        );
    }
}

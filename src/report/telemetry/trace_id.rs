//! The ids of a failover's trace.
//!
//! All nodes derive the same ids from the names of cluster and VIP and from the term, so they need no message for that.

use opentelemetry::trace::{SpanId, TraceId};

/// The ids of a failover's trace, in the formats of W3C Trace Context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FailoverTrace {
    /// The id of the trace, never zero.
    pub trace: TraceId,
    /// The id of the root span, never zero.
    pub root: SpanId,
}

/// The context of the hash, which makes it different from other hashes of the same text.
const CONTEXT: &str = "chinthe 2026-11-22 trace of a failover";

impl FailoverTrace {
    /// The trace of the takeover of a VIP with the given term.
    pub fn of(cluster: &str, vip: &str, term: u32) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        for name in [cluster, vip] {
            // With the length, so that no two pairs of names are the same text.
            hasher.update(&(name.len() as u64).to_be_bytes()).update(name.as_bytes());
        }
        let hash = hasher.update(&term.to_be_bytes()).finalize();
        let bytes = hash.as_bytes();
        let (mut trace, mut root) = ([0; 16], [0; 8]);
        trace.copy_from_slice(&bytes[..16]);
        root.copy_from_slice(&bytes[16..24]);
        // Zero is not a valid id.
        trace[15] |= u8::from(trace == [0; 16]);
        root[7] |= u8::from(root == [0; 8]);
        Self { trace: TraceId::from_bytes(trace), root: SpanId::from_bytes(root) }
    }

    /// The value of a `traceparent` header, W3C Trace Context 1 section 3.2, with the flag "sampled".
    pub fn traceparent(&self) -> String {
        format!("00-{}-{}-01", self.trace, self.root)
    }

    /// Reads a `traceparent` of version 00. `None` if it is invalid.
    pub fn parse(traceparent: &str) -> Option<Self> {
        let fields: Vec<&str> = traceparent.split('-').collect();
        let ["00", trace, root, flags] = fields[..] else { return None };
        let (trace, root) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(root).ok()?);
        let flags = u8::from_str_radix(flags, 16).ok()?;
        // The parsers above also accept a sign, capitals and missing zeros, which the standard forbids.
        let is_canonical = traceparent == format!("00-{trace}-{root}-{flags:02x}");
        (is_canonical && trace != TraceId::INVALID && root != SpanId::INVALID).then_some(Self { trace, root })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_derives_the_same_ids() {
        let trace = FailoverTrace::of("myweb", "vi_1", 4);
        assert_eq!(trace, FailoverTrace::of("myweb", "vi_1", 4));
        assert_eq!(trace.trace.to_string().len(), 32);
        assert_eq!(trace.root.to_string().len(), 16);
    }

    #[test]
    fn a_traceparent_is_read_back() {
        let trace = FailoverTrace::of("myweb", "vi_1", 4);
        assert_eq!(trace.traceparent().len(), 55);
        assert_eq!(FailoverTrace::parse(&trace.traceparent()), Some(trace));
    }

    #[test]
    fn an_invalid_traceparent_is_refused() {
        let good = FailoverTrace::of("myweb", "vi_1", 4).traceparent();
        let (trace, root) = (&good[3..35], &good[36..52]);
        for bad in [
            String::new(),
            good.to_uppercase(),
            format!("{good}-00"),
            format!(" {good}"),
            format!("01-{trace}-{root}-01"),
            format!("00-{trace}-{root}"),
            format!("00-{trace}-{root}-1"),
            format!("00-{trace}-{root}-+1"),
            format!("00-{}-{root}-01", "0".repeat(32)),
            format!("00-{trace}-{}-01", "0".repeat(16)),
            format!("00-{}é-{root}-01", &trace[2..]),
            format!("00-{trace}0-{root}-01"),
        ] {
            assert_eq!(FailoverTrace::parse(&bad), None, "{bad}");
        }
    }

    #[test]
    fn each_cluster_vip_and_term_has_its_own_trace() {
        let one = FailoverTrace::of("myweb", "vi_1", 4);
        for other in [
            FailoverTrace::of("mywebv", "i_1", 4),
            FailoverTrace::of("myweb", "vi_2", 4),
            FailoverTrace::of("myweb", "vi_1", 5),
        ] {
            assert!(one.trace != other.trace && one.root != other.root, "{one:?} {other:?}");
        }
    }
}

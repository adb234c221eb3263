//! How late the control loops of a lab have been.

use anyhow::{Result, ensure};
use chinthe_lab::Lab;

/// For each node and each bucket of its histogram: the upper bound in seconds, and how often the
/// control loop's lateness was between it and the bound before.
pub fn lateness(lab: &Lab) -> Result<Vec<(f64, u64)>> {
    let mut buckets = Vec::new();
    for node in lab.nodes() {
        let mut below = 0;
        for line in node.metrics()?.lines() {
            let bucket = line.strip_prefix("chinthe_driver_lateness_seconds_bucket{le=\"");
            if let Some((bound, count)) = bucket.and_then(|rest| rest.split_once("\"} ")) {
                let count: u64 = count.parse()?;
                buckets.push((bound.parse()?, count - below));
                below = count;
            }
        }
    }
    ensure!(!buckets.is_empty(), "the metrics have no lateness");
    Ok(buckets)
}

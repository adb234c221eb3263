//! SRV records (RFC 2782), which the system's resolver can't look up.

use std::time::Duration;

use hickory_resolver::proto::rr::RData;
use hickory_resolver::{ResolverBuilder, TokioResolver};
use tokio::time::timeout;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceRecord {
    /// The lowest priority is the best.
    pub(crate) priority: u16,
    pub(crate) weight: u16,
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// Asks the name servers of `/etc/resolv.conf`, which can change at any time.
pub(crate) async fn look_up(name: &str) -> Result<Vec<ServiceRecord>, String> {
    let resolver = TokioResolver::builder_tokio().and_then(ResolverBuilder::build);
    let resolver = resolver.map_err(|error| error.to_string())?;
    let found = resolver
        .srv_lookup(name)
        .await
        .map_err(|error| error.to_string())?;
    let records = found
        .answers()
        .iter()
        .filter_map(|record| match &record.data {
            RData::SRV(record) => Some(ServiceRecord {
                priority: record.priority,
                weight: record.weight,
                host: record.target.to_string().trim_end_matches('.').to_owned(),
                port: record.port,
            }),
            _ => None,
        });
    // A record without a host says that there is no such service.
    let records: Vec<ServiceRecord> = records.filter(|record| !record.host.is_empty()).collect();
    if records.is_empty() {
        Err("the name has no SRV records".to_owned())
    } else {
        Ok(records)
    }
}

/// The hosts and ports of a service, for programs without a health thread.
pub fn look_up_blocking(name: &str, limit: Duration) -> Result<Vec<(String, u16)>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let found = runtime.block_on(async { timeout(limit, look_up(name)).await });
    let records = found.map_err(|_| format!("no name server answers for `{name}`"))??;
    Ok(records
        .into_iter()
        .map(|record| (record.host, record.port))
        .collect())
}

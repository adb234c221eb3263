//! The comparison of a table in the kernel with what this process has written.
//!
//! Events report the changes of other programs, but the kernel drops events during a large reload.
//! Writing all tables again after each loss could never end, because a large table of our own
//! causes the next loss.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::attributes::NETFILTER_HEADER;
use super::nf_tables::{
    Family, NftBatch, TableName, parse_element_keys, set_elements_dump_request,
    table_and_rules_requests,
};
use super::request;

/// For each address family, a hash of one nftables table as the kernel has listed it right after it
/// was written. It serves to detect changes by other programs. The kernel lists a rule with other
/// attributes than it was given, so a hash of the written batch would not do.
#[derive(Clone, Default)]
pub(crate) struct NftTableHashes(Arc<Mutex<BTreeMap<Family, Option<u64>>>>);

impl NftTableHashes {
    /// Stores the hash of an nftables table whose rules were just written, as the kernel lists it.
    /// `kernel` is a netfilter socket.
    pub(crate) fn record_table_hash(&self, kernel: &OwnedFd, family: Family, table: &TableName) {
        self.lock()
            .insert(family, hash_table_in_kernel(kernel, family, table));
    }

    /// Whether the nftables table in the kernel still has the flags and rules whose hash was
    /// recorded. A saved copy that another program has loaded counts as different, because it has
    /// other handles.
    pub(crate) fn has_same_rules(
        &self,
        kernel: &OwnedFd,
        family: Family,
        table: &TableName,
    ) -> bool {
        let found = hash_table_in_kernel(kernel, family, table);
        found.is_some() && self.lock().get(&family) == Some(&found)
    }

    /// Whether the kernel still has the result of `batch`, which writes or removes a whole table.
    pub(super) fn is_table_as_written(&self, kernel: &OwnedFd, batch: &NftBatch) -> bool {
        let NftBatch { family, table, .. } = batch;
        if batch.is_removal() {
            return hash_table_in_kernel(kernel, *family, table).is_none();
        }
        let has_keys = |(set, written): (&str, BTreeSet<&[u8]>)| {
            let reply = request(kernel, &set_elements_dump_request(*family, table, set))
                .unwrap_or_default();
            written
                == reply
                    .content
                    .iter()
                    .flat_map(|part| parse_element_keys(part))
                    .collect()
        };
        self.has_same_rules(kernel, *family, table) && batch.keys_by_set().into_iter().all(has_keys)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Family, Option<u64>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A hash of an nftables table's attributes and rules, as the kernel lists them. `None` if the
/// table is missing.
fn hash_table_in_kernel(kernel: &OwnedFd, family: Family, table: &TableName) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    for query in table_and_rules_requests(family, table) {
        for part in request(kernel, &query).ok()?.into_result().ok()? {
            // The header has the generation number of the whole ruleset.
            hasher.write(part.get(NETFILTER_HEADER..)?);
        }
    }
    Some(hasher.finish())
}

//! Which backends have a row on the page. The rows of 10,000 would make each update 10 MB.

use std::collections::BTreeSet;

use crate::admin::http::parameter;
use crate::status::{Backend, Service};

/// The page shows this many rows of a table, and the backends that need attention. The others are
/// folded away.
pub(super) const FIRST_ROWS: usize = 12;
/// In a cluster with more backends, the first rows of all services are folded away, too, unless they
/// are only [`FEW_ROWS`].
const FEW_BACKENDS: usize = 500;
const FEW_ROWS: usize = 150;

pub(super) struct Selection {
    /// How many backends of each service are not folded away.
    pub(super) first_rows: usize,
    /// The query's `show=SERVICE` and `show=SERVICE/BACKEND`.
    shown: BTreeSet<String>,
    /// The query's `find=TEXT`, in lower case.
    find: Option<String>,
}

impl Selection {
    pub(super) fn new(query: &str, services: &[Service]) -> Self {
        let sizes = || services.iter().map(|one| one.backends.len());
        let is_small = sizes().sum::<usize>() <= FEW_BACKENDS
            || sizes().map(|size| size.min(FIRST_ROWS)).sum::<usize>() <= FEW_ROWS;
        let shown = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name == "show");
        let find = parameter(query, "find").filter(|text| !text.is_empty());
        Self {
            first_rows: if is_small { FIRST_ROWS } else { 0 },
            shown: shown.map(|(_, value)| value.into()).collect(),
            find: find.map(|text| text.to_lowercase()),
        }
    }

    pub(super) fn is_unfolded(&self, service: &Service) -> bool {
        self.shown.contains(&service.name)
    }

    /// Whether the reader has asked for a backend that is folded away. `name` is `SERVICE/BACKEND`.
    pub(super) fn asks_for(&self, service: &Service, backend: &Backend, name: &str) -> bool {
        let is_found = |text: &String| {
            let addresses = backend.endpoints.iter().map(|one| &*one.address);
            let mut texts = [name, &backend.address].into_iter().chain(addresses);
            texts.any(|own| own.to_lowercase().contains(text))
        };
        self.is_unfolded(service) || self.shown.contains(name) || self.find.iter().any(is_found)
    }
}

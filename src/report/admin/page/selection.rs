//! Which services and backends the page shows, and in which order. The rows of 10,000 backends would make
//! each update 10 MB.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::admin::http::parameter;
use crate::status::{AdminState, Backend, LastMinute, Service, Status, SubjectKind, Verdict};

/// The page shows this many rows of a table, and the backends that need attention. The others are
/// folded away.
pub(super) const FIRST_ROWS: usize = 12;
/// In a cluster with more backends, the first rows of all services are folded away, too, unless they
/// are only [`FEW_ROWS`].
const FEW_BACKENDS: usize = 500;
const FEW_ROWS: usize = 150;
/// Further services are folded away unless they have a row.
const FIRST_SERVICES: usize = 50;
/// The limit of the further rows that need attention, and that of the rows that the filter adds.
pub(super) const FURTHER_ROWS: usize = 40;
/// `show=*` unfolds the further services.
const ALL_SERVICES: &str = "*";

/// The columns of a backend's last minute, each with its value of `sort`, its title and its figure.
pub(super) const MINUTE_COLUMNS: [(&str, &str, Figure); 8] = [
    ("new", "New", |minute| minute.connections),
    ("failed", "Failed", |minute| minute.failed_connects),
    ("no-reply", "No reply", |minute| minute.no_replies),
    ("resets", "Resets", |minute| minute.resets),
    ("in", "In", |minute| minute.bytes_in),
    ("out", "Out", |minute| minute.bytes_out),
    ("median", "First byte", |minute| {
        minute.first_byte_median_microseconds.unwrap_or(0)
    }),
    ("p99", "P99", |minute| {
        minute.first_byte_p99_microseconds.unwrap_or(0)
    }),
];
type Figure = fn(&LastMinute) -> u64;

pub(super) struct Selection {
    /// The query's `sort=COLUMN`. Without it, the backends keep the order of the configuration.
    pub(super) sort: String,
    /// How many backends of each service are not folded away.
    first_rows: usize,
    /// The query's `show=SERVICE` for all backends, `show=SERVICE/BACKEND` for one, and `show=SERVICE/` for
    /// the service alone.
    shown: BTreeSet<String>,
    /// The query's `find=TEXT`, in lower case.
    find: Option<String>,
    /// `SERVICE/BACKEND` of each backend with a problem.
    with_problem: BTreeSet<String>,
    /// How many further backends have needed attention so far.
    noticed: Cell<usize>,
    /// How many further backends have matched the filter so far.
    found: Cell<usize>,
}

/// A backend with a row on the page.
pub(super) struct Row<'a> {
    pub(super) backend: &'a Backend,
    /// The row is there only because the reader has asked for it.
    pub(super) is_folded: bool,
}

impl Selection {
    pub(super) fn new(query: &str, status: &Status) -> Self {
        let sizes = || status.services.iter().map(|one| one.backends.len());
        let is_small = sizes().sum::<usize>() <= FEW_BACKENDS
            || sizes().map(|size| size.min(FIRST_ROWS)).sum::<usize>() <= FEW_ROWS;
        let shown = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| name == "show");
        let find = parameter(query, "find").filter(|text| !text.is_empty());
        let subjects = status.reports().map(|problem| &problem.subject);
        let of_backends = subjects.filter(|subject| subject.kind == SubjectKind::Backend);
        Self {
            sort: parameter(query, "sort").unwrap_or_default(),
            first_rows: if is_small { FIRST_ROWS } else { 0 },
            shown: shown.map(|(_, value)| value.into()).collect(),
            find: find.map(|text| text.to_lowercase()),
            with_problem: of_backends.map(ToString::to_string).collect(),
            noticed: Cell::new(0),
            found: Cell::new(0),
        }
    }

    pub(super) fn is_unfolded(&self, service: &Service) -> bool {
        self.shown.contains(&service.name)
    }

    pub(super) fn shows_all_services(&self) -> bool {
        self.shown.contains(ALL_SERVICES)
    }

    /// Whether the service at this `position` of the configuration is folded away.
    pub(super) fn folds_service(
        &self,
        service: &Service,
        position: usize,
        rows: &[Row<'_>],
    ) -> bool {
        position >= FIRST_SERVICES
            && rows.is_empty()
            && !self.shown.contains(&format!("{}/", service.name))
    }

    /// Whether the filter has matches without a row. Call this after [`rows`](Self::rows).
    pub(super) fn has_further_matches(&self) -> bool {
        self.found.get() > FURTHER_ROWS
    }

    /// The rows of a service. Call this once for each service, because all share the limits.
    pub(super) fn rows<'a>(&self, service: &'a Service) -> Vec<Row<'a>> {
        let has_room = |count: &Cell<usize>| count.replace(count.get() + 1) < FURTHER_ROWS;
        let mut backends = Vec::from_iter(&service.backends);
        backends.sort_by_cached_key(|backend| Reverse(self.rank(backend)));
        let rows = backends
            .into_iter()
            .enumerate()
            .filter_map(|(position, backend)| {
                let name = [&*service.name, &backend.name].join("/");
                let is_urgent = || needs_attention(backend) || self.with_problem.contains(&name);
                let is_open = position < self.first_rows || is_urgent() && has_room(&self.noticed);
                let has_row = is_open
                    || self.is_unfolded(service)
                    || self.shown.contains(&name)
                    || self.matches(backend, &name) && has_room(&self.found);
                has_row.then_some(Row {
                    backend,
                    is_folded: !is_open,
                })
            });
        rows.collect()
    }

    /// The backend with the highest rank comes first.
    fn rank(&self, backend: &Backend) -> u64 {
        match &*self.sort {
            "health" => {
                u64::from(needs_attention(backend)) + u64::from(backend.health != Verdict::Up)
            }
            "weight" => backend.weight.into(),
            "open" => backend.cluster_connections(),
            sort => (MINUTE_COLUMNS.iter().find(|(name, ..)| *name == sort))
                .zip(backend.last_minute.as_deref())
                .map_or(0, |((.., figure), minute)| figure(minute)),
        }
    }

    /// `name` is `SERVICE/BACKEND`.
    fn matches(&self, backend: &Backend, name: &str) -> bool {
        self.find.iter().any(|text| {
            let addresses = backend.endpoints.iter().map(|one| &*one.address);
            let mut texts = [name, &backend.address].into_iter().chain(addresses);
            texts.any(|own| own.to_lowercase().contains(text))
        })
    }
}

fn needs_attention(backend: &Backend) -> bool {
    let mut addresses = backend.endpoints.iter();
    backend.health == Verdict::Down && !backend.has_other_role
        || backend.is_disputed()
        || backend.admin != AdminState::Ready
        || addresses.any(|one| one.admin != AdminState::Ready)
}

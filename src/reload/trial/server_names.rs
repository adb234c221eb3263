//! Finds the TLS server names that have a service now, and none with a new file. Their port stays
//! open, so no other part of the trial notices that.

use super::baseline::RunningService;
use super::client_history::IN_USE_FOR;
use super::cutoff::{Clients, Removals};
use super::ports::listen_addresses_overlap;
use chinthe_config::{Config, Failure, Service, is_name_covered, list};
use chinthe_model::ServiceId;

const HINT: &str = "check `server_names` and `enabled` for a typing error, and whether the file lacks a later change";
const DEFAULT_CLIENTS: &str = "clients without a known name";

/// The names of `old` that `config` gives to no service. A service without names has one entry for all
/// its clients.
fn lost_names(old: &RunningService, config: &Config) -> Vec<String> {
    let is_at_its_port = |new: &&Service| {
        let mut listen = new.listen.iter();
        new.transport == old.transport
            && listen.any(|new| {
                old.listen
                    .iter()
                    .any(|old| listen_addresses_overlap(*old, *new))
            })
    };
    let successors: Vec<&Service> = config.services.iter().filter(is_at_its_port).collect();
    let mut defaults = successors.iter().filter(|new| new.server_names.is_empty());
    // A closed port has a finding of its own.
    if successors.is_empty() || defaults.any(|new| new.id == old.id || old.server_names.is_empty())
    {
        return Vec::new();
    }
    if old.server_names.is_empty() {
        // Also if it gets names itself: the node does not record which ones its clients ask for.
        return vec![DEFAULT_CLIENTS.to_owned()];
    }
    let is_kept = |name: &String| {
        let mut entries = successors.iter().flat_map(|new| &new.server_names);
        entries.any(|entry| is_name_covered(name, entry))
    };
    let lost = old.server_names.iter().filter(|name| !is_kept(name));
    lost.map(|name| format!("`{name}`")).collect()
}

/// Most clusters have no names, and the search for lost ones compares all services with each other.
fn has_names(running: &[RunningService], config: &Config) -> bool {
    !config.name_routes.is_empty() || running.iter().any(|old| !old.server_names.is_empty())
}

/// The value of [`Removals::has_lost_name`].
pub(super) fn has_lost_name(running: &[RunningService], config: &Config) -> bool {
    has_names(running, config) && (running.iter()).any(|old| !lost_names(old, config).is_empty())
}

/// The value of [`Removals::unrouted`].
pub(super) fn list_unrouted(
    running: &[RunningService],
    config: &Config,
) -> Vec<(ServiceId, String)> {
    if !has_names(running, config) {
        return Vec::new();
    }
    let unrouted = running.iter().filter_map(|old| {
        let lost = lost_names(old, config);
        (lost.len() == old.server_names.len().max(1)).then(|| (old.id, list("", lost, ", ")))
    });
    unrouted.collect()
}

/// The error for the first unrouted service that has had clients.
pub(super) fn find_unrouted_clients(removals: &Removals, clients: &Clients) -> Option<Failure> {
    let has_clients = |id| {
        clients
            .samples
            .iter()
            .any(|(own, sample)| *own == id && !sample.is_empty())
    };
    let (_, names) = removals.unrouted.iter().find(|(id, _)| has_clients(*id))?;
    let message = format!(
        "the file removes the service for {names}, which has had clients in the last {} minutes",
        IN_USE_FOR.as_secs() / 60
    );
    Some(Failure::new(message, HINT))
}

/// The warning for the names that a service loses. The history of clients is not kept for each name.
pub(super) fn lost_names_warning(old: &RunningService, config: &Config) -> Option<Failure> {
    if old.server_names.is_empty() {
        return None;
    }
    let lost = lost_names(old, config);
    let has_lost = !lost.is_empty();
    let names = list("", lost, ", ");
    has_lost.then(|| Failure::new(format!("with the new file, no service has {names}"), HINT))
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;
    use chinthe_config::Transport;
    use chinthe_wire::service_id;

    /// Whether a file with the `new` services refuses a reload, and whether it warns, if the running
    /// service `a` has `names`.
    fn judge(names: &[&str], new: &[(&str, u16, &str)]) -> (bool, bool) {
        let old = RunningService {
            has_own_block: false,
            id: service_id("a"),
            transport: Transport::Tcp,
            listen: vec!["0.0.0.0:443".parse().unwrap()],
            server_names: names.iter().map(ToString::to_string).collect(),
            is_served: true,
            clients: Vec::new(),
        };
        let mut text = "[cluster]\nname = 'a'\nseeds = []\n".to_owned();
        for (name, port, names) in new {
            writeln!(text, "[[service]]\nname = '{name}'\nlisten = ['{port}']").unwrap();
            if !names.is_empty() {
                writeln!(text, "server_names = ['{names}']").unwrap();
            }
        }
        let (config, _) = chinthe_config::parse(&text, "test").unwrap();
        let warns = lost_names_warning(&old, &config).is_some();
        let removals = Removals {
            unrouted: list_unrouted(&[old], &config),
            ..Removals::default()
        };
        let with = |sample| Clients {
            samples: vec![(service_id("a"), sample)],
            ..Clients::default()
        };
        assert_eq!(find_unrouted_clients(&removals, &with(Vec::new())), None);
        let refusal = find_unrouted_clients(&removals, &with(vec![[10, 0, 0, 1].into()]));
        (refusal.is_some(), warns)
    }

    #[test]
    fn a_file_that_takes_all_names_from_a_service_with_clients_is_refused() {
        assert_eq!(judge(&["a.org"], &[("a", 443, "a.ogr")]), (true, true));
        assert_eq!(judge(&["a.org"], &[("b", 443, "")]), (true, true));
        assert_eq!(
            judge(&["a.org"], &[("b", 443, ""), ("a", 444, "a.org")]),
            (true, true)
        );
        assert_eq!(judge(&[], &[("b", 443, "b.org")]), (true, false));
        assert_eq!(judge(&[], &[("a", 443, "a.ogr")]), (true, false));
        assert_eq!(
            judge(&["a.org", "b.org"], &[("a", 443, "a.org")]),
            (false, true)
        );
    }

    #[test]
    fn a_name_may_move_to_another_service_or_entry() {
        for (names, new) in [
            (&["x.a.org"][..], &[("b", 443, "*.a.org")][..]),
            (&["a.org"], &[("a", 443, "")]),
            (&[], &[("b", 443, ""), ("c", 443, "c.org")]),
            (&["a.org"], &[("b", 80, "")]),
        ] {
            assert_eq!(judge(names, new), (false, false), "{names:?} {new:?}");
        }
    }
}

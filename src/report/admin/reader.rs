//! What a client gets of the status, the events and the lists of clients.
//!
//! Every local user can reach the TCP port. But the file and the output of a command can have passwords,
//! and the addresses of clients are personal data. So these need the right `read`. Other readers get the
//! brief wording of each [`Confidential`] text.

use super::overrides::OverrideList;
use crate::status::{ClientList, ConnectionList, Status};
use crate::telemetry::Record;
use chinthe_config::{Confidential, Right, Rights};

/// A client that reads.
#[derive(Debug, Clone, Default)]
pub(super) struct Reader(Rights);

impl Reader {
    pub(super) const fn new(rights: Rights) -> Self {
        Self(rights)
    }

    /// Whether it gets all about one `service`, or with `None` about the whole cluster.
    pub(super) fn may_read(&self, service: Option<&str>) -> bool {
        self.0.allow(Right::Read, service)
    }

    pub(super) fn status(&self, mut status: Status) -> Status {
        if self.may_read(None) {
            return status;
        }
        for problem in &mut status.problems {
            problem.conceal(&status.node, &|subject| self.may_read(subject.service()));
        }
        for entry in &mut status.overrides {
            if entry.is_block && !self.may_read(entry.service.as_deref()) {
                (entry.target, entry.reason) = ("a client".into(), None);
            }
        }
        let mut texts: Vec<_> = status
            .checks
            .iter_mut()
            .flat_map(|one| &mut one.reason)
            .collect();
        let services = status.services.iter_mut();
        for service in services.filter(|one| !self.may_read(Some(&one.name))) {
            for backend in &mut service.backends {
                texts.extend(&mut backend.reason);
                texts.extend(backend.endpoints.iter_mut().flat_map(|one| &mut one.reason));
            }
        }
        texts.into_iter().for_each(Confidential::conceal);
        status
    }

    pub(super) fn overrides(&self, mut list: OverrideList) -> OverrideList {
        (list.entries).retain(|one| !one.target.is_client() || self.may_read(one.target.service()));
        list
    }

    pub(super) fn event(&self, mut record: Record) -> Record {
        if self.may_read(record.service()) {
            record.take_brief();
        } else {
            record.conceal();
        }
        record
    }

    pub(super) fn connections(&self, mut list: ConnectionList) -> ConnectionList {
        (list.connections).retain(|one| self.may_read(one.service.as_deref()));
        list
    }

    pub(super) fn clients(&self, mut list: ClientList) -> ClientList {
        list.clients.retain(|one| self.may_read(Some(&one.service)));
        list
    }
}

#[cfg(test)]
mod tests {
    use chinthe_core::{CommandFailure, LastLines};

    use super::*;
    use crate::status::{Checked, Problem, tests::pair};

    fn failure() -> CommandFailure {
        CommandFailure::Status(7, LastLines("password, output: password".into()))
    }

    #[test]
    fn other_readers_get_no_address_of_a_client_at_a_limit_or_in_a_refused_reload() {
        let mut status = pair();
        let full = Problem::ConnectionLimit {
            service: "myweb".into(),
            main_source: Some("192.0.2.66".into()),
            is_own_limit: true,
            full_backends: None,
        };
        let error =
            "`allow` of `myweb` admits none of its latest clients, such as 192.0.2.66".into();
        status.problems = [
            full,
            Problem::ReloadRefused {
                error,
                is_applied: false,
            },
        ]
        .map(|one| one.describe("ha1"))
        .into();
        let mut event = Record::message(
            "",
            [("source".into(), "192.0.2.66".into())]
                .into_iter()
                .collect(),
        );
        event.text = crate::telemetry::record::Text::Event("service.source_limit".into());
        let shown = |reader: Reader| {
            format!(
                "{:?}",
                (reader.status(status.clone()), reader.event(event.clone()))
            )
        };
        assert_eq!(
            shown(Reader::new(Rights::all()))
                .matches("192.0.2.66")
                .count(),
            5
        );
        let public = shown(Reader::default());
        assert!(
            !public.contains("192.0.2.66") && public.contains("is full"),
            "{public}"
        );
    }

    #[test]
    fn other_readers_get_the_kind_the_line_and_the_option_of_a_mistake_but_no_value() {
        let file = "[cluster]\nname = 'c'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['0.0.0.0:1']\ncheck = { type = 'http', path = 'password' }";
        let refusal =
            chinthe_config::ErrorReport::from(chinthe_config::parse(file, "f").unwrap_err());
        let mut status = pair();
        status.problems = vec![
            Problem::ReloadRefused {
                is_applied: false,
                error: refusal.cause(),
            }
            .describe("ha1"),
        ];
        assert!(status.problems[0].message.contains("password"));
        let shown = format!("{:?}", Reader::default().status(status));
        assert!(!shown.contains("password"), "{shown}");
        assert!(
            shown.contains("line 7 has a wrong value in `service.check.path`"),
            "{shown}"
        );
    }

    #[test]
    fn other_readers_get_the_exit_status_and_the_nodes_but_no_output() {
        let mut status = pair();
        let nodes = vec!["ha1".to_owned(), "ha2".to_owned()];
        let check = Problem::CheckFails {
            check: "db".into(),
            checked: Checked::Command,
            failure: Some(failure()),
            passes_only_on_holder: false,
        };
        let notify = Problem::NotifyFailed {
            vip: "vi_1".into(),
            reason: (&failure()).into(),
        };
        let mut problem = check.describe_shared(nodes.clone(), "ha1");
        problem.also.push(notify.describe_shared(nodes, "ha1"));
        status.problems = vec![problem];
        status.services[0].backends[0].reason = Some((&failure()).into());
        assert_eq!(Reader::new(Rights::all()).status(status.clone()), status);

        let shown = Reader::default().status(status);
        assert!(!format!("{shown:?}").contains("password"), "{shown:?}");
        for report in shown.problems[0].reports() {
            let message = &report.message;
            assert!(
                message.ends_with("exit status 7 (the same on `ha2`)"),
                "{message}"
            );
        }
        let reason = &shown.services[0].backends[0].reason;
        assert_eq!(reason.as_deref(), Some("exit status 7"));
    }
}

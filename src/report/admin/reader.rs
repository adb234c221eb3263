//! What a client gets of the status and of the events.
//!
//! The output of a failed command can contain a password, for example in a traceback. Every local
//! user can reach the TCP port, so only operators get that output. The others get the exit status. The
//! addresses of clients are personal data, and only for operators, too.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::overrides::OverrideList;
use crate::status::{Problem, ProblemText, Status};
use crate::telemetry::Record;
use chinthe_core::{CheckFailure, CommandFailure};

/// The words with which [`LastLines`](chinthe_core::LastLines) continues the text of a failure.
/// Events and reasons arrive from other nodes as text, so the output is removed from the text.
const OUTPUT: &str = ", output: ";

/// In the error of a reload that a node of 0.8.0 has refused, a client's address follows these words.
const CLIENTS: &str = "none of its latest clients";

/// The kind of client that reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    /// A user of the Unix socket, or a client with the token.
    Operator,
    Other,
}

impl Reader {
    pub(super) fn status(self, mut status: Status) -> Status {
        if self == Self::Operator {
            return status;
        }
        for problem in &mut status.problems {
            remove_from_problem(problem, &status.node);
        }
        for block in status.overrides.iter_mut().filter(|entry| entry.is_block) {
            (block.target, block.reason) = ("a client".into(), None);
        }
        // One failed command among 10,000 backends must not make all of them slow.
        let services = std::mem::take(&mut status.services).into_iter();
        Status {
            services: services.map(without_outputs).collect(),
            ..without_outputs(status)
        }
    }

    pub(super) fn overrides(self, mut list: OverrideList) -> OverrideList {
        list.entries
            .retain(|entry| self == Self::Operator || !entry.target.is_client());
        list
    }

    pub(super) fn event(self, mut record: Record) -> Record {
        if self == Self::Other {
            record.hide_client();
            for value in record.fields.values_mut() {
                remove_from_texts(value);
            }
        }
        record
    }
}

/// Words the problem again without the output or the address, because its message continues with the other nodes
/// that have it.
fn remove_from_problem(problem: &mut ProblemText, asked: &str) {
    for other in &mut problem.also {
        remove_from_problem(other, asked);
    }
    let Some(details) = &mut problem.details else {
        return;
    };
    let mut had_address = false;
    match details {
        Problem::ConnectionLimit { main_source, .. } => had_address = main_source.take().is_some(),
        Problem::CheckFails {
            failure: Some(failure),
            ..
        }
        | Problem::BackendDown {
            failure: Some(CheckFailure::Command(failure)),
            ..
        }
        | Problem::BackendUnavailable {
            failure: CheckFailure::Command(failure),
            ..
        }
        | Problem::ReplicaSilent {
            failure: CheckFailure::Command(failure),
            ..
        } => {
            remove_from_failure(failure);
        }
        Problem::NotifyFailed { reason: text, .. } | Problem::ReloadRefused { error: text, .. } => {
            remove_from_text(text);
        }
        _ => {}
    }
    if had_address || problem.message.contains(OUTPUT) {
        problem.message = details
            .describe_shared(problem.nodes.clone(), asked)
            .message;
    }
    // A kind that is not listed above loses its details, and later the end of its message.
    if problem.message.contains(OUTPUT) {
        problem.details = None;
    }
}

fn remove_from_failure(failure: &mut CommandFailure) {
    match failure {
        CommandFailure::Status(_, output)
        | CommandFailure::Signal(_, output)
        | CommandFailure::Timeout(output) => output.0.clear(),
        CommandFailure::Server(failure) => {
            if let CheckFailure::Command(failure) = &mut **failure {
                remove_from_failure(failure);
            }
        }
        _ => {}
    }
}

/// Goes through JSON, so that no field is forgotten.
fn without_outputs<T: Serialize + DeserializeOwned + Default>(value: T) -> T {
    let text = serde_json::to_string(&value).expect("a status can be written as JSON");
    if !text.contains(OUTPUT) && !text.contains(CLIENTS) {
        return value;
    }
    let mut json = serde_json::from_str(&text).unwrap_or_default();
    remove_from_texts(&mut json);
    serde_json::from_value(json).unwrap_or_default()
}

fn remove_from_texts(json: &mut Value) {
    match json {
        Value::String(text) => remove_from_text(text),
        Value::Array(values) => values.iter_mut().for_each(remove_from_texts),
        Value::Object(fields) => fields.values_mut().for_each(remove_from_texts),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn remove_from_text(text: &mut String) {
    let after_clients = text.find(CLIENTS).map(|at| at + CLIENTS.len());
    let start = text.find(OUTPUT).into_iter().chain(after_clients).min();
    text.truncate(start.unwrap_or(text.len()));
}

#[cfg(test)]
mod tests {
    use chinthe_core::LastLines;

    use super::*;
    use crate::status::{Checked, tests::pair};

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
        assert_eq!(shown(Reader::Operator).matches("192.0.2.66").count(), 5);
        let public = shown(Reader::Other);
        assert!(
            !public.contains("192.0.2.66") && public.contains("is full"),
            "{public}"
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
            reason: failure().to_string(),
        };
        let mut problem = check.describe_shared(nodes.clone(), "ha1");
        problem.also.push(notify.describe_shared(nodes, "ha1"));
        status.problems = vec![problem];
        status.services[0].backends[0].reason = Some(failure().to_string());
        assert_eq!(Reader::Operator.status(status.clone()), status);

        let shown = Reader::Other.status(status);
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

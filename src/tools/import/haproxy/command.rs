//! `external-check`: a command with the arguments and the environment that haproxy gives to it.

use super::parameters::Server;
use super::proxy::Proxy;
use crate::input::host::UNCONVERTED_SCRIPT;
use crate::input::line::Line;
use crate::input::report::{Report, Severity};
use crate::model::services::Service;

/// Adds the backend's address and port to the arguments.
const SCRIPT: &str = r#"exec "$0" "$@" "$HAPROXY_SERVER_ADDR" "$HAPROXY_SERVER_PORT""#;

/// Variables that chinthe doesn't set.
const MISSING: &str = "HAPROXY_SERVER_CURCONN and HAPROXY_PROXY_ID";

/// What the commands of all servers of a section have in common.
#[derive(Debug, Clone)]
pub(super) struct Command {
    program: String,
    /// The address and port of the section's first listener, if it has one.
    listener: Option<[String; 2]>,
    /// Assignments such as `PATH=/bin`.
    environment: Vec<String>,
}

impl Command {
    /// Returns `None` if there is no `external-check command`.
    pub(super) fn read(
        back: &Proxy<'_>,
        lines: &[&Line],
        service: &Service,
        report: &mut Report,
    ) -> Option<Self> {
        let find = |name: &str| {
            lines
                .iter()
                .rfind(|line| (line.word(0), line.word(1)) == ("external-check", name))
        };
        let line = find("command").filter(|line| line.words.len() == 3)?;
        let reason = format!("{UNCONVERTED_SCRIPT}; {MISSING} are not set");
        line.remark(Severity::Decide, &reason, report);
        // A `backend` has no listener.
        let listener = if service.origin == back.title() {
            service.listen.first()
        } else {
            None
        };
        let listener =
            listener.map(|at| [at.address.ip().to_string(), at.address.port().to_string()]);
        let [address, port] = listener.clone().unwrap_or_default();
        let mut environment = vec![
            format!("HAPROXY_PROXY_NAME={}", back.name()),
            format!("HAPROXY_PROXY_ADDR={address}"),
            format!("HAPROXY_PROXY_PORT={port}"),
            "HAPROXY_SERVER_SSL=0".to_owned(),
            "HAPROXY_SERVER_PROTO=tcp".to_owned(),
        ];
        environment.extend(find("path").map(|line| format!("PATH={}", line.word(2))));
        Some(Self {
            program: line.word(2).to_owned(),
            listener,
            environment,
        })
    }

    /// The program and its arguments for one server.
    pub(super) fn words(&self, server: &Server<'_>) -> Vec<String> {
        let own = [
            format!("HAPROXY_SERVER_NAME={}", server.name),
            format!("HAPROXY_SERVER_ID={}", server.id),
            format!(
                "HAPROXY_SERVER_MAXCONN={}",
                server.parameters.value("maxconn").unwrap_or("0")
            ),
        ];
        let shell = ["/bin/sh", "-c", SCRIPT, &self.program].map(str::to_owned);
        let listener = self
            .listener
            .clone()
            .unwrap_or_else(|| ["NOT_USED", "NOT_USED"].map(str::to_owned));
        [
            &["/usr/bin/env".to_owned()],
            &self.environment[..],
            &own,
            &shell,
            &listener,
        ]
        .concat()
    }
}

//! `/api/v1/history`: the last 15 minutes of the services, with the events that may explain them.

use hyper::StatusCode;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::context::Context;
use super::http::{Reply, json, parameter, problem};
use super::reader::Reader;
use crate::status::schemas::DateTime;
use crate::status::{Mark, ServiceHistory};
use crate::telemetry::{Record, timeline};

/// The events that become marks.
const MARKED: [&str; 11] = [
    "vip.moved",
    "member.dead",
    "node.upgraded",
    "config.reloaded",
    "override.set",
    "override.expired",
    "backend.down",
    "backend.up",
    "service.writer_changed",
    "service.backup_used",
    "service.backup_left",
];
/// A service has this many marks of each kind at most, so that flapping backends displace no failover.
const MAX_MARKS_OF_A_KIND: usize = 10;

/// The recent traffic of the cluster.
#[derive(Serialize, JsonSchema)]
pub(super) struct History {
    /// The time on the clock of the node that answers.
    #[schemars(with = "DateTime")]
    now: Timestamp,
    /// The enabled services, in the configuration's order.
    services: Vec<ServiceHistory>,
}

pub(super) fn history(query: &str, reader: &Reader, context: &Context) -> Reply {
    let mut services = match context
        .daemon
        .history(parameter(query, "service").as_deref())
    {
        Ok(services) => services,
        Err(unknown) => return problem(StatusCode::NOT_FOUND, &unknown),
    };
    let start = services.first().map(|service| service.start);
    let mut records = context.events.named(&MARKED);
    records.retain(|record| start.is_some_and(|start| record.at >= start));
    records.sort_by_key(|record| record.at);
    let records = records.into_iter().map(|record| reader.event(record));
    let lines = timeline::lines(records, &[]);
    for service in &mut services {
        let mut marks: Vec<Mark> = Vec::new();
        for line in lines
            .iter()
            .rev()
            .filter(|line| concerns(&line.record, service))
        {
            let event = line.record.name();
            if marks.iter().filter(|mark| mark.event == event).count() < MAX_MARKS_OF_A_KIND {
                marks.push(Mark {
                    at: line.record.at,
                    event: event.to_owned(),
                    text: line.sentence(),
                });
            }
        }
        marks.reverse();
        service.marks = marks;
    }
    let now = Timestamp::now();
    json(&History { now, services })
}

/// An event concerns a service unless it names another service, or a VIP at which that one doesn't listen.
fn concerns(record: &Record, service: &ServiceHistory) -> bool {
    let field = |name| record.fields.get(name).and_then(Value::as_str);
    let of_target = field("target").and_then(|target| Some(target.split_once('/')?.0));
    let named = record.service().or(of_target);
    named.is_none_or(|name| name == service.name || name == "*")
        && field("vip").is_none_or(|vip| service.vips.iter().any(|own| own == vip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_the_marks_of_its_backends_and_vips_and_of_all_nodes() {
        let service = ServiceHistory {
            name: "web".into(),
            vips: vec!["vi_1".into()],
            ..ServiceHistory::default()
        };
        for (field, value, expected) in [
            ("vip", "vi_1", true),
            ("vip", "vi_2", false),
            ("service", "web", true),
            ("service", "db", false),
            ("target", "web/web1", true),
            ("target", "*/web1", true),
            ("target", "db/db1", false),
            ("member", "ha1", true),
        ] {
            let record = Record::message("", [(field.into(), value.into())].into_iter().collect());
            assert_eq!(concerns(&record, &service), expected, "{value}");
        }
    }
}

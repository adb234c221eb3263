//! The requests and answers of a reload in gossip.

use std::collections::{BTreeMap, BTreeSet};

use super::encoding::{
    encode_numbered_values, parse_json_value, parse_numbered_values, to_ascii_json, truncate_error,
};
use crate::cluster::reload_messages::{ReloadStepAnswer, ReloadStepRequest};
use chinthe_config::MAX_NODES;

const RELOAD: &str = "rl";
const LEFT_OUT: &str = "out";
const RELOAD_ANSWER: &str = "rl/";

/// The maximum size in gossip, in bytes, of a node's forecast of what a new configuration file
/// would do. Findings that don't fit are left out.
const MAX_FORECAST_LENGTH: usize = 4000;
/// The maximum size in gossip, in bytes, of a node's samples of clients. One sample always fits.
const MAX_SAMPLES_LENGTH: usize = 3000;
/// The most entries of each list in a question about removals. One that has clients refuses a file.
const MAX_REMOVALS: usize = 64;
/// The maximum size, in bytes, of the lost server names in such a question.
const MAX_UNROUTED_LENGTH: usize = 1500;
/// The most addresses, and the most ports, in the reply to such a question.
const MAX_USED: usize = 20;

pub(crate) fn reload_request_gossip_value(
    mut request: Option<ReloadStepRequest>,
) -> (String, String) {
    if let Some(question) = request
        .as_mut()
        .and_then(|request| request.question.as_mut())
    {
        keep_first(&mut question.removals.addresses, MAX_REMOVALS);
        keep_first(&mut question.removals.ports, MAX_REMOVALS);
        keep_first(&mut question.removals.restricted, MAX_REMOVALS);
        keep_fitting(&mut question.removals.unrouted, MAX_UNROUTED_LENGTH);
    }
    (
        RELOAD.to_owned(),
        request.as_ref().map(to_ascii_json).unwrap_or_default(),
    )
}

/// The gossip value with the nodes that the next reload request leaves out (`--without`). It
/// arrives before that request, because gossip delivers a node's values in order.
pub(crate) fn reload_excluded_nodes_gossip_value(names: &[String]) -> (String, String) {
    let value = if names.is_empty() {
        String::new()
    } else {
        to_ascii_json(&names)
    };
    (LEFT_OUT.to_owned(), value)
}

/// The reload request in another node's gossip values, unless that request leaves `node` out.
pub(crate) fn parse_reload_request(
    values: &BTreeMap<String, String>,
    node: &str,
) -> Option<ReloadStepRequest> {
    let left_out: Vec<String> = parse_json_value(values, LEFT_OUT).unwrap_or_default();
    if left_out.iter().all(|name| name != node) {
        parse_json_value(values, RELOAD)
    } else {
        None
    }
}

/// The gossip keys and values of this node's answers to reload requests, by the name of the node that
/// has asked. A long error is truncated.
pub(crate) fn reload_answer_gossip_values(
    mut answers: BTreeMap<String, ReloadStepAnswer>,
) -> Vec<(String, String)> {
    for answer in answers.values_mut() {
        if let Err(error) = &mut answer.outcome {
            *error = truncate_error(error);
        }
        let mut length =
            answer.forecast.outlooks.len() + to_ascii_json(&answer.forecast.cutoff).len();
        answer.forecast.findings.retain(|finding| {
            length += to_ascii_json(finding).len();
            length <= MAX_FORECAST_LENGTH
        });
        answer.request.question = None;
        if let Some(clients) = &mut answer.clients {
            keep_first(&mut clients.ports, MAX_USED);
            keep_first(&mut clients.addresses, MAX_USED);
            keep_fitting(&mut clients.samples, MAX_SAMPLES_LENGTH);
        }
    }
    encode_numbered_values(RELOAD_ANSWER, MAX_NODES, answers).collect()
}

fn keep_first<T: Ord>(set: &mut BTreeSet<T>, count: usize) {
    *set = std::mem::take(set).into_iter().take(count).collect();
}

/// Keeps the first entries, up to `max_length` bytes in gossip.
fn keep_fitting<T: serde::Serialize>(entries: &mut Vec<T>, max_length: usize) {
    let mut length = 0;
    entries.retain(|entry| {
        length += to_ascii_json(entry).len();
        length <= max_length
    });
}

pub(crate) fn parse_reload_answer(
    values: &BTreeMap<String, String>,
    node: &str,
) -> Option<ReloadStepAnswer> {
    let mut answers = parse_numbered_values::<(String, ReloadStepAnswer)>(values, RELOAD_ANSWER);
    answers
        .find(|(name, _)| name == node)
        .map(|(_, answer)| answer)
}

#[cfg(test)]
mod tests {
    use super::*;
    const MAX_TEXT_LENGTH: usize = 1500;

    #[test]
    fn a_question_about_many_removals_and_its_answer_fit_into_a_value() {
        use crate::cluster::reload_messages::*;
        use chinthe_reload::{Clients, Finding, Forecast, Removals};
        let ip = |number: u16| std::net::IpAddr::from([0xfd00 + number; 8]);
        let addresses = || (0..500).map(ip);
        let ports =
            || addresses().map(|ip| (chinthe_config::Transport::Tcp, (ip, u16::MAX).into()));
        let services = || (0..500).map(|number| chinthe_core::ServiceId(u64::MAX - number));
        let removals = Removals {
            addresses: addresses().collect(),
            ports: ports().collect(),
            restricted: services().collect(),
            has_lost_name: true,
            unrouted: services().map(|id| (id, "x".repeat(500))).collect(),
        };
        let request = ReloadStepRequest {
            by: None,
            id: u64::MAX,
            step: ReloadStep::Check,
            is_tried: false,
            question: Some(Question {
                removals,
                wants_forecast: true,
            }),
        };
        let finding = Finding {
            subject: None,
            failure: chinthe_config::Failure::without_hint("a warning"),
        };
        let answer = ReloadStepAnswer {
            request: request.clone(),
            outcome: Ok("0123456789abcdef".into()),
            secret_ids: Vec::new(),
            admin_listeners: None,
            forecast: Forecast {
                findings: vec![finding; 500],
                ..Forecast::default()
            },
            clients: Some(Clients {
                ports: ports().collect(),
                addresses: addresses().collect(),
                samples: services()
                    .map(|id| (id, addresses().take(64).collect()))
                    .collect(),
            }),
        };
        let values = BTreeMap::from([
            reload_request_gossip_value(Some(request)),
            reload_answer_gossip_values([("ha1".to_owned(), answer)].into()).remove(0),
        ]);
        for value in values.values() {
            assert!(value.len() <= chinthe_cluster::publish::MAX_VALUE_LENGTH);
        }
        let clients = parse_reload_answer(&values, "ha1")
            .unwrap()
            .clients
            .unwrap();
        assert_eq!(clients.samples[0].1.len(), 64);
    }

    #[test]
    fn a_long_answer_to_a_reload_request_fits_into_a_value() {
        let request = ReloadStepRequest {
            by: None,
            id: u64::MAX,
            step: crate::cluster::reload_messages::ReloadStep::Check,
            is_tried: false,
            question: None,
        };
        let answer = ReloadStepAnswer {
            request: request.clone(),
            clients: None,
            outcome: Err(format!("é\n{}", "\"".repeat(900))),
            secret_ids: Vec::new(),
            admin_listeners: None,
            forecast: chinthe_reload::Forecast::default(),
        };
        let values = BTreeMap::from([
            reload_request_gossip_value(Some(request.clone())),
            reload_answer_gossip_values([("ha1".to_owned(), answer)].into()).remove(0),
        ]);
        assert!(
            values
                .values()
                .all(|value| value.len() <= MAX_TEXT_LENGTH && value.is_ascii())
        );
        assert_eq!(parse_reload_request(&values, "ha1"), Some(request.clone()));
        assert_eq!(
            parse_reload_answer(&values, "ha1").map(|answer| answer.request),
            Some(request)
        );
        assert_eq!(parse_reload_answer(&values, "ha2"), None);
        assert_eq!(
            parse_reload_request(&[reload_request_gossip_value(None)].into(), "ha1"),
            None
        );
    }
}

//! Endpoints for monitoring: `/livez`, `/readyz`, `/active`, `/metrics`, `/api/v1/status`, and the
//! scrape targets.

use std::fmt::Write as _;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::StatusCode;
use hyper::header::{self, HeaderMap};
use schemars::JsonSchema;
use serde::Serialize;

use super::context::Context;
use super::http::{
    Reply, TEXT, flag, header_items, in_pieces, json, parameter, problem, reply, with_header,
};
use crate::status::{ProblemKind, Summary, VipState};
use crate::telemetry::MetricsFormat;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The problem's message if the control loop hangs; otherwise `None`.
fn control_loop_hang(summary: &Summary) -> Option<String> {
    Some(
        summary
            .problem(ProblemKind::ControlLoopHangs)?
            .message
            .clone(),
    )
}

pub(super) fn livez(context: &Context) -> Reply {
    match control_loop_hang(&context.daemon.summary()) {
        None => reply(StatusCode::OK, TEXT, "ok\n"),
        Some(hang) => problem(StatusCode::SERVICE_UNAVAILABLE, &hang),
    }
}

/// `/readyz`: status 200 if the node is ready. With `verbose` the body has one line for each
/// condition, in the format of Kubernetes' components.
pub(super) fn readyz(query: &str, context: &Context) -> Reply {
    let status = context.daemon.summary();
    let hang = control_loop_hang(&status);
    let mut conditions = vec![("control loop".to_owned(), hang.is_none())];
    conditions.extend(status.conditions);
    let unmet: Vec<&str> = conditions
        .iter()
        .filter(|(_, met)| !met)
        .map(|(name, _)| name.as_str())
        .collect();
    let code = if unmet.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    if flag(query, "verbose") {
        let mut text = String::new();
        for (name, met) in &conditions {
            let (sign, word) = if *met { ('+', "ok") } else { ('-', "not ok") };
            writeln!(text, "[{sign}] {name}: {word}").expect("writing to a String cannot fail");
        }
        text += if unmet.is_empty() {
            "ready\n"
        } else {
            "not ready\n"
        };
        return reply(code, TEXT, text);
    }
    match hang {
        Some(hang) => problem(code, &hang),
        None if unmet.is_empty() => reply(code, TEXT, "ok\n"),
        None => problem(code, &format!("not ready: {}", unmet.join(", "))),
    }
}

/// `/active?vip=NAME`, for load balancers and scripts: status 200 only on the holder of the VIP.
pub(super) fn active(query: &str, context: &Context) -> Reply {
    let Some(name) = parameter(query, "vip") else {
        return problem(
            StatusCode::BAD_REQUEST,
            "the VIP is missing: use `/active?vip=NAME`",
        );
    };
    let status = context.daemon.summary();
    if let Some(hang) = control_loop_hang(&status) {
        return problem(StatusCode::SERVICE_UNAVAILABLE, &hang);
    }
    match status
        .vips
        .iter()
        .find_map(|(vip, state)| (*vip == name).then_some(*state))
    {
        Some(VipState::Active) => reply(StatusCode::OK, TEXT, "active\n"),
        Some(state @ (VipState::Initialize | VipState::Backup)) => problem(
            StatusCode::SERVICE_UNAVAILABLE,
            &format!(
                "`{}` does not hold `{name}`: its state is `{}`",
                status.node,
                state.as_str()
            ),
        ),
        None => problem(StatusCode::NOT_FOUND, &format!("there is no VIP `{name}`")),
    }
}

/// One node, for Prometheus' `http_sd_configs`.
#[derive(Serialize, JsonSchema)]
pub(super) struct ScrapeTarget {
    /// The address of the node's admin server.
    targets: [String; 1],
    labels: ScrapeLabels,
}

#[derive(Serialize, JsonSchema)]
struct ScrapeLabels {
    cluster: String,
    node: String,
}

/// The document for Prometheus' `http_sd_configs`: every node of the cluster.
///
/// Prometheus asks several nodes, and merges equal targets only if all their labels are equal. So
/// the labels must not depend on the node that answers.
pub(super) fn scrape_targets(context: &Context) -> Reply {
    let cluster = context.daemon.summary().cluster;
    let group = |(node, address)| ScrapeTarget {
        targets: [address],
        labels: ScrapeLabels {
            cluster: cluster.clone(),
            node,
        },
    };
    json(
        &context
            .daemon
            .scrape_targets()
            .into_iter()
            .map(group)
            .collect::<Vec<_>>(),
    )
}

pub(super) fn metrics(headers: &HeaderMap, context: &Context) -> Reply {
    let (format, content_type) = if wants_open_metrics(headers) {
        (MetricsFormat::OpenMetrics, OPEN_METRICS)
    } else {
        (MetricsFormat::Text, PROMETHEUS_TEXT)
    };
    let texts = context.daemon.metrics(format, context.requests.counts());
    if !accepts_gzip(headers) {
        return in_pieces(content_type, texts);
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let body = (texts.into_iter())
        .try_for_each(|text| encoder.write_all(text.as_bytes()))
        .and_then(|()| encoder.finish())
        .expect("a Vec takes all");
    let reply = reply(StatusCode::OK, content_type, body);
    with_header(reply, header::CONTENT_ENCODING, "gzip")
}

/// Whether the client names gzip, and doesn't refuse it with `q=0` (RFC 9110, section 12.5.3).
fn accepts_gzip(headers: &HeaderMap) -> bool {
    header_items(headers, header::ACCEPT_ENCODING).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let quality = weight
            .split_once('=')
            .and_then(|(_, number)| number.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && quality > Some(0.0)
    })
}

/// Whether the client prefers `OpenMetrics` 1.0.0 to plain text (RFC 9110, section 12.5.1).
///
/// A client that accepts everything (`*/*`) gets plain text, which all versions of all collectors
/// can read.
fn wants_open_metrics(headers: &HeaderMap) -> bool {
    let mut open_metrics = 0.0_f32;
    let mut text = 0.0_f32;
    for range in header_items(headers, header::ACCEPT) {
        let mut parts = range.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        let mut quality = 1.0_f32;
        let mut version = None;
        for (key, value) in parts.filter_map(|part| part.split_once('=')) {
            match key.trim().to_ascii_lowercase().as_str() {
                "q" => {
                    quality = value
                        .trim()
                        .parse()
                        .ok()
                        .filter(|q| (0.0..=1.0).contains(q))
                        .unwrap_or(0.0);
                }
                "version" => version = Some(value.trim().trim_matches('"')),
                _ => {}
            }
        }
        if media_type.eq_ignore_ascii_case("application/openmetrics-text") {
            if version.is_none_or(|version| version == "1.0.0") {
                open_metrics = open_metrics.max(quality);
            }
        } else if media_type.eq_ignore_ascii_case("text/plain") {
            text = text.max(quality);
        }
    }
    open_metrics > 0.0 && open_metrics >= text
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn wants(accept: &str) -> bool {
        let value = HeaderValue::from_str(accept).expect("a valid header");
        wants_open_metrics(&HeaderMap::from_iter([(header::ACCEPT, value)]))
    }

    #[test]
    fn gzip_is_for_clients_that_name_it_and_do_not_refuse_it() {
        let accepts = |value| {
            accepts_gzip(&HeaderMap::from_iter([(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static(value),
            )]))
        };
        assert_eq!(
            ["gzip", "br, GZip;q=0.5", "gzip; q=0", "identity", ""].map(accepts),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn open_metrics_is_for_clients_that_name_and_prefer_it() {
        let prometheus = "application/openmetrics-text;version=1.0.0,\
                          application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        for accept in [
            prometheus,
            "application/openmetrics-text",
            "Application/OpenMetrics-Text; Version=\"1.0.0\"",
        ] {
            assert!(wants(accept), "{accept}");
        }
        for accept in [
            "*/*",
            "text/plain",
            "",
            ",;=,;",
            "application/openmetrics-text;version=0.0.1",
            "application/openmetrics-text;q=0",
            "application/openmetrics-text;q=NaN",
            "application/openmetrics-text;q=0.4,text/plain;q=0.5",
        ] {
            assert!(!wants(accept), "{accept}");
        }
        assert!(!wants_open_metrics(&HeaderMap::new()));
    }
}

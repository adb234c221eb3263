//! Endpoints that pass an operator's request to the daemon and wait for its result.

use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::{Request, StatusCode, header};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::access::{Action, Visitor};
use super::context::Client;
use super::daemon::{
    AdoptRequest, Daemon, Listed, OverrideRefused, QUESTION_TIMEOUT, ReloadResult, refresh,
};
use super::http::{
    JSON, Reply, closing, flag, is_media_type, json, parameter, problem, reply, with_header,
};
use super::overrides::{OverrideReply, OverrideRequest};
use super::waiting;
use crate::status::ClientFilter;
use chinthe_cluster::CONFIRMATION_TIMEOUT;
use chinthe_config::{is_name, parse_network};

/// The largest request body, in bytes. A valid request for an override has about 200.
const MAX_BODY: usize = 4 << 10;

/// How long the server waits for a reply of the control loop. That normally takes milliseconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for an override, whose reply waits for the other nodes. A block also asks them before and
/// afterwards.
const OVERRIDE_TIMEOUT: Duration = CONFIRMATION_TIMEOUT
    .saturating_add(REPLY_TIMEOUT)
    .saturating_add(QUESTION_TIMEOUT.saturating_mul(2));
/// The longest time until the server replies to a request for an override.
pub(super) const LONGEST_OVERRIDE: Duration = START_TIMEOUT.saturating_add(OVERRIDE_TIMEOUT);
/// How long the drain of a node waits for another one that is starting, and how often it tries.
const START_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the server waits for the result of `adopt`. That is longer than the node waits for
/// keepalived.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the server waits for a list of clients. That is shorter than the client's
/// timeout, so that it gets an error message.
const READ_TIMEOUT: Duration = QUESTION_TIMEOUT.saturating_add(Duration::from_millis(500));
/// How long the server waits for a reload or an upgrade. That is enough for both steps of a reload
/// of all nodes, and shorter than the idle timeout of a connection.
pub(super) const RELOAD_TIMEOUT: Duration = Duration::from_secs(28);

pub(super) async fn set_override(
    request: Request<Incoming>,
    visitor: &Visitor,
    client: &Client,
    daemon: &dyn Daemon,
) -> Result<Reply, Reply> {
    let request = read_override(request).await?;
    visitor.permit(Action::Override(&request))?;
    if !request.wait || request.dry_run {
        return Ok(json(&carry_out(&request, visitor, daemon).await?));
    }
    refresh(daemon).await;
    let before = waiting::status_about(&request.target, daemon);
    let reply = carry_out(&request, visitor, daemon).await?;
    let waited = waiting::await_effect(&request, &reply, &before, client, daemon).await;
    waited.map_err(|cause| {
        problem(
            StatusCode::GATEWAY_TIMEOUT,
            &format!("the change was made, but {cause}"),
        )
    })?;
    Ok(json(&reply))
}

async fn read_override(request: Request<Incoming>) -> Result<OverrideRequest, Reply> {
    if !is_json(&request) {
        return Err(closing(problem(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be `application/json`",
        )));
    }
    // Refuse a body that is too large by its `Content-Length`, before it arrives.
    if request.body().size_hint().lower() > MAX_BODY as u64 {
        return Err(closing(too_large()));
    }
    let body = match Limited::new(request.into_body(), MAX_BODY).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => return Err(closing(too_large())),
        Err(_) => {
            return Err(closing(problem(
                StatusCode::BAD_REQUEST,
                "the body is incomplete",
            )));
        }
    };
    OverrideRequest::parse(&body).map_err(|error| problem(StatusCode::BAD_REQUEST, &error))
}

async fn carry_out(
    request: &OverrideRequest,
    visitor: &Visitor,
    daemon: &dyn Daemon,
) -> Result<OverrideReply, Reply> {
    let operator = visitor.operator()?;
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    let result = loop {
        let result = result_within(
            OVERRIDE_TIMEOUT,
            daemon.set_override(request.clone(), operator.clone()),
        )
        .await;
        let may_pass = matches!(
            result,
            Some(Err(OverrideRefused::Harmful { may_pass: true, .. }
                | OverrideRefused::Impossible { may_pass: true, .. }
                | OverrideRefused::NoTurn))
        );
        if !may_pass || request.dry_run || tokio::time::Instant::now() >= deadline {
            break result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    Err(match result {
        Some(Err(OverrideRefused::Harmful { reason, .. })) => {
            problem(StatusCode::CONFLICT, &reason)
        }
        Some(Ok(reply)) => return Ok(reply),
        Some(Err(
            OverrideRefused::NotAdmitted(detail)
            | OverrideRefused::Impossible { reason: detail, .. },
        )) => problem(StatusCode::UNPROCESSABLE_ENTITY, &detail),
        Some(Err(OverrideRefused::UnknownTarget(detail))) => {
            problem(StatusCode::NOT_FOUND, &detail)
        }
        Some(Err(
            refused @ (OverrideRefused::TooMany
            | OverrideRefused::TooManyBlocks
            | OverrideRefused::NoTurn),
        )) => unavailable(&refused.to_string()),
        Some(Err(
            failed @ (OverrideRefused::Unconfirmed(_) | OverrideRefused::OtherVersion(_)),
        )) => problem(StatusCode::GATEWAY_TIMEOUT, &failed.to_string()),
        // A daemon that is being replaced drops its requests. The new one takes the next.
        None => with_header(
            unavailable(
                "the node is too busy or is stopping, so the override may be set or not: try again",
            ),
            header::RETRY_AFTER,
            "1",
        ),
    })
}

/// Takes a VIP from keepalived; with `?undo` gives it back.
pub(super) async fn adopt(
    request: &Request<Incoming>,
    operator: String,
    daemon: &dyn Daemon,
) -> Reply {
    let query = request.uri().query().unwrap_or_default();
    let Some(vip) =
        parameter(query, "vip").filter(|vip| is_name(vip) && request.body().is_end_stream())
    else {
        let detail = "this request needs the name of a VIP in `vip`, and no body";
        return closing(problem(StatusCode::BAD_REQUEST, detail));
    };
    let undo = flag(query, "undo");
    match result_within(
        ADOPT_TIMEOUT,
        daemon.adopt(AdoptRequest { vip, undo }, operator),
    )
    .await
    {
        Some(Ok(sentence)) => json(&sentence),
        Some(Err(report)) => problem(StatusCode::UNPROCESSABLE_ENTITY, &report.to_string()),
        None => unavailable("the node did not answer in time"),
    }
}

/// Removes the dead node `?node=NAME` from the cluster.
pub(super) async fn forget(
    request: &Request<Incoming>,
    operator: String,
    daemon: &dyn Daemon,
) -> Reply {
    let query = request.uri().query().unwrap_or_default();
    let node = parameter(query, "node").unwrap_or_default();
    if node.is_empty() || !request.body().is_end_stream() {
        let detail = "this request needs the name of a node in `node`, and no body";
        return closing(problem(StatusCode::BAD_REQUEST, detail));
    }
    match result_within(REPLY_TIMEOUT, daemon.forget(node.clone(), operator)).await {
        Some(Ok(())) => json(&format!("`{node}` no longer belongs to the cluster")),
        Some(Err(report)) => problem(StatusCode::UNPROCESSABLE_ENTITY, &report.to_string()),
        None => unavailable("the node did not answer in time"),
    }
}

/// Answers a request for a reload or an upgrade. `start` passes it to the daemon.
pub(super) async fn reload(
    request: &Request<Incoming>,
    start: impl FnOnce() -> oneshot::Receiver<ReloadResult>,
) -> Reply {
    if !request.body().is_end_stream() {
        let detail = "this request takes no body: the node reads its own file";
        return closing(problem(StatusCode::BAD_REQUEST, detail));
    }
    match result_within(RELOAD_TIMEOUT, start()).await {
        Some(Ok(reloaded)) => json(&reloaded),
        Some(Err(refused)) => problem(StatusCode::UNPROCESSABLE_ENTITY, &refused.to_string()),
        None => unavailable("the node did not answer in time: its log shows whether it reloaded"),
    }
}

pub(super) async fn baseline(daemon: &dyn Daemon, with_clients: bool) -> Reply {
    match result_within(REPLY_TIMEOUT, daemon.baseline(with_clients)).await {
        Some(baseline) => reply(StatusCode::OK, JSON, baseline),
        None => unavailable("the node did not answer in time"),
    }
}

/// Gets a list of connections or clients, with the filter in `query`. The error is the reply.
pub(super) async fn list<T>(
    query: &str,
    ask: impl FnOnce(ClientFilter) -> oneshot::Receiver<Listed<T>>,
) -> Result<T, Reply> {
    let client = parameter(query, "client").map(|text| parse_network(&text));
    let filter = ClientFilter {
        service: parameter(query, "service"),
        client: (client.transpose())
            .map_err(|failure| problem(StatusCode::BAD_REQUEST, &failure.message))?,
        except: None,
        backend: parameter(query, "backend"),
        node: parameter(query, "node"),
    };
    let listed = result_within(READ_TIMEOUT, ask(filter)).await;
    let listed = listed.ok_or_else(|| unavailable("the node did not answer in time"))?;
    listed.map_err(|unknown| problem(StatusCode::NOT_FOUND, &unknown))
}

/// Waits for the daemon's result. `None` if the daemon is too slow, or has dropped the request
/// because it is busy.
async fn result_within<T>(limit: Duration, result: oneshot::Receiver<T>) -> Option<T> {
    timeout(limit, result).await.ok()?.ok()
}

/// Whether the request's `Content-Type` is JSON. Demanding that also keeps out the forms of foreign
/// web pages, because a browser sends this type only after a CORS preflight.
fn is_json<B>(request: &Request<B>) -> bool {
    let value = request
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    value.is_some_and(|value| is_media_type(value, JSON))
}

fn too_large() -> Reply {
    problem(
        StatusCode::PAYLOAD_TOO_LARGE,
        &format!("the body has more than {MAX_BODY} bytes"),
    )
}

fn unavailable(detail: &str) -> Reply {
    problem(StatusCode::SERVICE_UNAVAILABLE, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_recognized_by_its_media_type() {
        let request = |value: &str| {
            Request::post("/")
                .header(header::CONTENT_TYPE, value)
                .body(())
        };
        for value in ["application/json", "Application/JSON; charset=utf-8"] {
            assert!(
                is_json(&request(value).expect("a valid request")),
                "{value}"
            );
        }
        for value in [
            "text/plain",
            "application/jsonp",
            "",
            "application/x-www-form-urlencoded",
        ] {
            assert!(
                !is_json(&request(value).expect("a valid request")),
                "{value}"
            );
        }
        assert!(!is_json(
            &Request::post("/").body(()).expect("a valid request")
        ));
    }
}

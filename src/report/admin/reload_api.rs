//! `POST /api/v1/reload`: the node reads its configuration file again. `POST /api/v1/upgrade`: a new daemon does.

use std::time::Duration;

use hyper::body::Body;
use hyper::{Request, StatusCode};
use tokio::time::timeout;

use super::access::{Transport, authorize};
use super::context::Context;
use super::http::{Reply, closing, json, parameters, problem};

/// Enough for both steps of a reload of all nodes, and shorter than the idle timeout of a connection.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(28);

/// Reloads this node; with `?cluster` all nodes or none.
pub(super) async fn reload<B: Body>(request: Request<B>, transport: Transport, context: &Context) -> Reply {
    let operator = match authorize(&request, transport, context.token.as_ref()) {
        Ok(operator) => operator,
        Err(denied) => return closing(denied.reply()),
    };
    if !request.body().is_end_stream() {
        let detail = "this request takes no body: the node reads its own file";
        return closing(problem(StatusCode::BAD_REQUEST, detail));
    }
    let has =
        |parameter| parameters(request.uri().query().unwrap_or_default()).any(|(name, _)| name == parameter);
    let result = match request.uri().path() {
        super::routes::UPGRADE => context.daemon.upgrade(operator, has("if_new")),
        _ => context.daemon.reload(operator, has("cluster")),
    };
    match timeout(ANSWER_TIMEOUT, result).await {
        Ok(Ok(Ok(reloaded))) => json(&reloaded),
        Ok(Ok(Err(refused))) => problem(StatusCode::UNPROCESSABLE_ENTITY, refused.report.trim_end()),
        Ok(Err(_)) | Err(_) => problem(
            StatusCode::SERVICE_UNAVAILABLE,
            "the node did not answer in time: its log shows whether it reloaded",
        ),
    }
}

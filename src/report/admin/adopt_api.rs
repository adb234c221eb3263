//! `POST /api/v1/adopt`: the node takes a VIP from keepalived, or gives it back.

use std::time::Duration;

use hyper::body::Body;
use hyper::{Request, StatusCode};
use tokio::time::timeout;

use super::access::{Transport, authorize};
use super::context::Context;
use super::http::{Reply, closing, json, parameters, problem};
use chinthe_config::is_name;

/// Longer than the node waits for keepalived.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// What `chinthe adopt` asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptRequest {
    /// The name of the VIP.
    pub vip: String,
    /// The VIP goes back to keepalived.
    pub undo: bool,
}

/// A sentence for the operator, or the lines `error: …` and `hint: …`.
pub type AdoptResult = Result<String, String>;

pub(super) async fn adopt<B: Body>(request: Request<B>, transport: Transport, context: &Context) -> Reply {
    let operator = match authorize(&request, transport, context.token.as_ref()) {
        Ok(operator) => operator,
        Err(denied) => return closing(denied.reply()),
    };
    let query = request.uri().query().unwrap_or_default();
    let vip = parameters(query).find(|(name, value)| name == "vip" && is_name(value));
    let (Some((_, vip)), true) = (vip, request.body().is_end_stream()) else {
        return closing(problem(
            StatusCode::BAD_REQUEST,
            "this request needs the name of a VIP in `vip`, and no body",
        ));
    };
    let undo = parameters(query).any(|(name, _)| name == "undo");
    match timeout(ANSWER_TIMEOUT, context.daemon.adopt(AdoptRequest { vip, undo }, operator)).await {
        Ok(Ok(Ok(sentence))) => json(&sentence),
        Ok(Ok(Err(report))) => problem(StatusCode::UNPROCESSABLE_ENTITY, &report),
        Ok(Err(_)) | Err(_) => problem(StatusCode::SERVICE_UNAVAILABLE, "the node did not answer in time"),
    }
}

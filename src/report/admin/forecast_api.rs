//! `/api/v1/forecast`: who would hold a VIP after a change.

use std::time::Duration;

use hyper::StatusCode;
use tokio::time::timeout;

use super::context::Context;
use super::http::{Reply, json, parameters, problem};

/// Shorter than the time for which a client waits.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(4500);

/// `?vip=NAME&if=CHANGES`, for example `?vip=vi_1&if=ha1+down`.
pub(super) async fn forecast(query: &str, context: &Context) -> Reply {
    let parameter = |name| parameters(query).find(|(known, _)| known == name).map(|(_, value)| value);
    let (Some(vip), Some(changes)) = (parameter("vip"), parameter("if")) else {
        return problem(StatusCode::BAD_REQUEST, "use `/api/v1/forecast?vip=NAME&if=CHANGES`");
    };
    match timeout(ANSWER_TIMEOUT, context.daemon.forecast(vip, changes)).await {
        Ok(Ok(Ok(vip))) => json(&vip),
        Ok(Ok(Err(invalid))) => problem(StatusCode::BAD_REQUEST, &invalid),
        Ok(Err(_)) | Err(_) => {
            problem(StatusCode::SERVICE_UNAVAILABLE, "the node is too busy for a forecast: try again")
        }
    }
}

//! `/api/v1/administration`: lists the operator overrides in force, and sets one by `POST`.

use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body;
use hyper::{Request, StatusCode, header};
use tokio::time::timeout;
use tracing::Instrument;
use tracing::field::Empty;

use super::access::{Transport, authorize};
use super::context::Context;
use super::daemon::OverrideRefused;
use super::http::{JSON, Reply, closing, json, problem};
use super::overrides::OverrideRequest;

/// A valid request has about 200 bytes.
const MAX_BODY: usize = 4 << 10;
/// The driver normally answers within milliseconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn list(context: &Context) -> Reply {
    json(&context.daemon.overrides())
}

/// Sets an override, within a span that records the status code of the reply.
pub(super) async fn set<B>(request: Request<B>, transport: Transport, context: &Context) -> Reply
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let span = tracing::info_span!(
        "admin.change",
        otel.kind = "server",
        http.request.method = "POST",
        url.path = request.uri().path(),
        http.response.status_code = Empty,
    );
    let reply = set_in_span(request, transport, context).instrument(span.clone()).await;
    span.record("http.response.status_code", reply.status().as_u16());
    reply
}

async fn set_in_span<B>(request: Request<B>, transport: Transport, context: &Context) -> Reply
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let operator = match authorize(&request, transport, context.token.as_ref()) {
        Ok(operator) => operator,
        Err(denied) => return closing(denied.reply()),
    };
    if !is_json(&request) {
        return closing(problem(StatusCode::UNSUPPORTED_MEDIA_TYPE, "the body must be `application/json`"));
    }
    // The announced length of the body, before it arrives.
    if request.body().size_hint().lower() > MAX_BODY as u64 {
        return closing(too_large());
    }
    let body = match Limited::new(request.into_body(), MAX_BODY).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => return closing(too_large()),
        Err(_) => return closing(problem(StatusCode::BAD_REQUEST, "the body is incomplete")),
    };
    let request = match OverrideRequest::parse(&body) {
        Ok(request) => request,
        Err(error) => return problem(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    match timeout(ANSWER_TIMEOUT, context.daemon.set_override(request, operator)).await {
        Ok(Ok(Ok(overrides))) => json(&overrides),
        Ok(Ok(Err(refused @ OverrideRefused::UnknownTarget(_)))) => {
            problem(StatusCode::NOT_FOUND, &refused.to_string())
        }
        Ok(Ok(Err(refused @ OverrideRefused::TooMany))) => {
            problem(StatusCode::SERVICE_UNAVAILABLE, &refused.to_string())
        }
        Ok(Err(_)) | Err(_) => {
            problem(StatusCode::SERVICE_UNAVAILABLE, "the node is too busy for this change: try again")
        }
    }
}

/// Also protects against forms of foreign web pages: for this type, a browser asks for permission first.
fn is_json<B>(request: &Request<B>) -> bool {
    let value = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(JSON))
}

fn too_large() -> Reply {
    problem(StatusCode::PAYLOAD_TOO_LARGE, &format!("the body has more than {MAX_BODY} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_recognized_by_its_media_type() {
        let request = |value: &str| Request::post("/").header(header::CONTENT_TYPE, value).body(());
        for value in ["application/json", "Application/JSON; charset=utf-8"] {
            assert!(is_json(&request(value).expect("a valid request")), "{value}");
        }
        for value in ["text/plain", "application/jsonp", "", "application/x-www-form-urlencoded"] {
            assert!(!is_json(&request(value).expect("a valid request")), "{value}");
        }
        assert!(!is_json(&Request::post("/").body(()).expect("a valid request")));
    }
}

//! Replies, problem documents (RFC 9457) and query parameters.

use std::convert::Infallible;
use std::pin::Pin;

use http_body_util::{Full, StreamBody};
use hyper::body::{Body, Bytes, Frame};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) const JSON: &str = "application/json";
pub(super) const PROBLEM_JSON: &str = "application/problem+json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// A client prints at most this many characters of a problem's detail.
const MAX_DETAIL: usize = 8000;

pub(super) type Reply = Response<Pin<Box<dyn Body<Data = Bytes, Error = Infallible>>>>;

pub(super) fn reply(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Reply {
    streamed(status, content_type, Full::new(body.into()))
}

/// A reply with status 200. Joining the pieces of a large body would take its memory twice.
pub(super) fn in_pieces(content_type: &'static str, pieces: Vec<String>) -> Reply {
    let length: usize = pieces.iter().map(String::len).sum();
    let frames = pieces
        .into_iter()
        .map(|piece| Ok(Frame::data(piece.into())));
    let body = StreamBody::new(futures_util::stream::iter(frames));
    let mut reply = streamed(StatusCode::OK, content_type, body);
    (reply.headers_mut()).insert(header::CONTENT_LENGTH, length.into());
    reply
}

/// A reply whose body may go on for as long as the connection.
pub(super) fn streamed(
    status: StatusCode,
    content_type: &'static str,
    body: impl Body<Data = Bytes, Error = Infallible> + 'static,
) -> Reply {
    let mut reply: Reply = Response::new(Box::pin(body));
    *reply.status_mut() = status;
    with_header(reply, header::CONTENT_TYPE, content_type)
}

pub(super) fn with_header(mut reply: Reply, name: HeaderName, value: &'static str) -> Reply {
    reply
        .headers_mut()
        .insert(name, HeaderValue::from_static(value));
    reply
}

/// A JSON document with status 200.
pub(super) fn json(document: &impl Serialize) -> Reply {
    let mut body =
        serde_json::to_vec(document).expect("every document of this server can be written as JSON");
    body.push(b'\n');
    reply(StatusCode::OK, JSON, body)
}

/// An error as a problem document. With the `type` `about:blank`, the `title` is the status's
/// phrase (RFC 9457, section 4.2.1).
pub(super) fn problem(status: StatusCode, detail: &str) -> Reply {
    let problem = ProblemDocument {
        kind: "about:blank",
        title: status.canonical_reason().unwrap_or_default(),
        status: status.as_u16(),
        detail,
    };
    let body = serde_json::to_vec(&problem).expect("text and numbers can be written as JSON");
    reply(status, PROBLEM_JSON, body)
}

/// An error (RFC 9457).
#[derive(Serialize, JsonSchema)]
pub(super) struct ProblemDocument<'a> {
    /// Always `about:blank`.
    #[serde(rename = "type")]
    kind: &'a str,
    /// The phrase of the status.
    title: &'a str,
    status: u16,
    /// What has failed, and why.
    detail: &'a str,
}

/// Closes the connection after this reply. Needed when the request's body was not read to its end.
pub(super) fn closing(reply: Reply) -> Reply {
    with_header(reply, header::CONNECTION, "close")
}

/// The detail of a received problem document, shortened.
pub(super) fn problem_detail(body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Problem {
        detail: String,
    }
    let problem: Problem = serde_json::from_slice(body).ok()?;
    Some(problem.detail.chars().take(MAX_DETAIL).collect())
}

/// The decoded value of the first parameter with this name. A name without `=` has an empty value.
pub(super) fn parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes())
        .find(|(found, _)| found == name)
        .map(|(_, value)| value.into())
}

/// Whether the query has this parameter, and doesn't set it to `false` or `0`.
pub(super) fn flag(query: &str, name: &str) -> bool {
    parameter(query, name).is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
}

/// The comma-separated items of all headers with this name.
pub(super) fn header_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(','))
}

/// Encodes text for a query. [`parameter`] decodes it.
pub(super) fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Whether a header such as `Accept` or `Content-Type` is this media type, with any parameters.
pub(super) fn is_media_type(value: &str, media_type: &str) -> bool {
    value
        .split(';')
        .next()
        .is_some_and(|found| found.trim().eq_ignore_ascii_case(media_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(text: &str) -> String {
        parameter(&format!("name={text}"), "name").expect("the query has the name")
    }

    #[test]
    fn query_parameters_are_decoded() {
        assert_eq!(
            parameter("vip=vi%5F1&verbose", "vip").as_deref(),
            Some("vi_1")
        );
        assert_eq!(
            parameter("vip=vi%5F1&verbose", "verbose").as_deref(),
            Some("")
        );
        assert_eq!(parameter("a=b+c%20d=e", "a").as_deref(), Some("b c d=e"));
        assert_eq!(parameter("&&", ""), None);
    }

    #[test]
    fn encoded_text_is_decoded_to_the_same_text() {
        for text in ["ha1 down and disk fails on ha2", "a&b=c%20+", "é"] {
            assert_eq!(decode(&encode(text)), text);
        }
    }

    #[test]
    fn an_invalid_escape_stays_as_it_is() {
        assert_eq!(decode("100%"), "100%");
        assert_eq!(decode("%4"), "%4");
        assert_eq!(decode("%zz%41"), "%zzA");
        assert_eq!(decode("%ff"), "\u{fffd}");
    }
}

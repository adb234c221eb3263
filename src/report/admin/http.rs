//! Replies, problem documents (RFC 9457) and query parameters.

use std::convert::Infallible;
use std::pin::Pin;

use http_body_util::Full;
use hyper::body::{Body, Bytes};
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use serde::{Deserialize, Serialize};

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// A client prints at most this many characters of a problem's detail.
const MAX_DETAIL: usize = 8000;

pub(super) type Reply = Response<Pin<Box<dyn Body<Data = Bytes, Error = Infallible>>>>;

pub(super) fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    streamed(status, content_type, Full::new(body.into()))
}

/// A reply whose body may go on for as long as the connection.
pub(super) fn streamed(
    status: StatusCode,
    content_type: &'static str,
    body: impl Body<Data = Bytes, Error = Infallible> + 'static,
) -> Reply {
    let mut reply: Reply = Response::new(Box::pin(body));
    *reply.status_mut() = status;
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

/// A JSON document with status 200.
pub(super) fn json(document: &impl Serialize) -> Reply {
    let mut body =
        serde_json::to_vec(document).expect("every document of this server can be written as JSON");
    body.push(b'\n');
    reply(StatusCode::OK, JSON, body)
}

/// An error as a problem document. Its `type` is `about:blank`, so its `title` is the status's phrase (RFC 9457,
/// section 4.2.1).
pub(super) fn problem(status: StatusCode, detail: &str) -> Reply {
    #[derive(Serialize)]
    struct Problem<'a> {
        r#type: &'static str,
        title: &'static str,
        status: u16,
        detail: &'a str,
    }
    let title = status.canonical_reason().unwrap_or_default();
    let problem = Problem { r#type: "about:blank", title, status: status.as_u16(), detail };
    let body = serde_json::to_vec(&problem).expect("text and a number can be written as JSON");
    reply(status, "application/problem+json", body)
}

/// Closes the connection after this reply. Needed when the request's body was not read to its end.
pub(super) fn closing(mut reply: Reply) -> Reply {
    reply.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    reply
}

/// The detail of a received problem document, without control characters other than line ends.
pub(super) fn problem_detail(body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Problem {
        detail: String,
    }
    let problem: Problem = serde_json::from_slice(body).ok()?;
    let printable = problem.detail.chars().map(|c| if c.is_control() && c != '\n' { '?' } else { c });
    Some(printable.take(MAX_DETAIL).collect())
}

/// The decoded names and values of a query. A name without `=` has an empty value.
pub(super) fn parameters(query: &str) -> impl Iterator<Item = (String, String)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode(name), decode(value))
    })
}

/// Decodes `application/x-www-form-urlencoded` text. An invalid escape stays as it is.
fn decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        rest = tail;
        bytes.push(match (first, tail) {
            (b'+', _) => b' ',
            (b'%', [high, low, after @ ..]) => match (hex(*high), hex(*low)) {
                (Some(high), Some(low)) => {
                    rest = after;
                    high << 4 | low
                }
                _ => b'%',
            },
            (other, _) => *other,
        });
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Encodes text for a query. [`parameters`] decodes it.
pub(super) fn encode(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_decoded() {
        let all = |query| parameters(query).collect::<Vec<_>>();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(all("vip=vi%5F1&verbose"), [pair("vip", "vi_1"), pair("verbose", "")]);
        assert_eq!(all("a=b+c%20d=e"), [pair("a", "b c d=e")]);
        assert_eq!(all("&&"), []);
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

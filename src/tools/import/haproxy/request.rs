//! The request of an HTTP check: `option httpchk` and `http-check send`.

use super::formats::Formats;
use super::rule_words::{OTHER_CHECK, Words};

/// The parts of a request that a line has named.
#[derive(Debug, Clone, Default)]
pub(super) struct Request {
    method: Option<String>,
    path: Option<String>,
    version: Option<String>,
    headers: Vec<(String, String)>,
    body: Option<String>,
}

impl Request {
    /// Reads the arguments of `option httpchk`: nothing, the path, or the method, the path, the
    /// version and the host. Old files have headers and a body after the version.
    pub(super) fn of_option(
        arguments: &[&str],
        formats: &Formats<'_>,
    ) -> Result<Self, &'static str> {
        let mut request = Self::default();
        let (method, path, rest) = match arguments {
            [] => return Ok(request),
            [path] => (None, *path, &[][..]),
            [method, path, rest @ ..] => (Some((*method).to_owned()), *path, rest),
        };
        request.method = method;
        request.path = Some(path.to_owned());
        match rest {
            [] => {}
            [version, ..] if version.contains("\r\n") => {
                let text = rest.join(" ");
                let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
                let mut lines = head.split("\r\n").filter(|line| !line.is_empty());
                request.version = lines.next().map(|version| version.trim().to_owned());
                for line in lines {
                    let (name, value) = line.split_once(':').ok_or(OTHER_CHECK)?;
                    request
                        .headers
                        .push((name.to_owned(), formats.expand(value.trim())?));
                }
                request.body = Some(body.to_owned()).filter(|body| !body.is_empty());
            }
            [version, host @ ..] if host.len() < 2 => {
                request.version = Some((*version).to_owned());
                if let [host] = host {
                    request
                        .headers
                        .push(("host".to_owned(), formats.expand(host)?));
                }
            }
            _ => return Err(OTHER_CHECK),
        }
        request.unless_rewritten()
    }

    /// Reads the arguments of `http-check send`.
    pub(super) fn of_rule(
        mut words: Words<'_>,
        formats: &Formats<'_>,
    ) -> Result<Self, &'static str> {
        let mut request = Self::default();
        while let Some(word) = words.keyword()? {
            let value = words.value()?.to_owned();
            match word {
                "meth" => request.method = Some(value),
                "uri" => request.path = Some(value),
                "uri-lf" => request.path = Some(formats.expand(&value)?),
                "ver" => request.version = Some(value),
                "hdr" => request
                    .headers
                    .push((value, formats.expand(words.value()?)?)),
                "body" => request.body = Some(value),
                "body-lf" => request.body = Some(formats.expand(&value)?),
                _ => {}
            }
        }
        request.unless_rewritten()
    }

    /// Refuses the headers that haproxy rewrites in other ways than [`text`](Self::text) does.
    fn unless_rewritten(self) -> Result<Self, &'static str> {
        let values = |wanted| {
            self.headers
                .iter()
                .filter(move |(name, _)| name.eq_ignore_ascii_case(wanted))
        };
        let is_usual = |value: &str| {
            matches!(
                &*value.to_ascii_lowercase(),
                "close" | "keep-alive" | "upgrade"
            )
        };
        let is_rewritten = values("te").next().is_some()
            || values("connection").any(|(_, value)| !is_usual(value))
            || ["connection", "content-length"]
                .into_iter()
                .any(|name| values(name).count() > 1);
        if is_rewritten {
            Err(OTHER_CHECK)
        } else {
            Ok(self)
        }
    }

    /// This request, with the parts that it doesn't name from an earlier line.
    pub(super) fn or(self, earlier: Self) -> Self {
        Self {
            method: self.method.or(earlier.method),
            path: self.path.or(earlier.path),
            version: self.version.or(earlier.version),
            headers: if self.headers.is_empty() {
                earlier.headers
            } else {
                self.headers
            },
            body: self.body.or(earlier.body),
        }
    }

    /// The path. In a whole URL, haproxy replaces the host by the `Host` header.
    fn target(&self) -> String {
        let path = self
            .path
            .as_deref()
            .filter(|path| !path.is_empty())
            .unwrap_or("/");
        let host = self
            .headers
            .iter()
            .rfind(|(name, value)| name.eq_ignore_ascii_case("host") && !value.is_empty());
        match (path.split_once("://"), host) {
            (Some((scheme, rest)), Some((_, host))) if !scheme.contains('/') => {
                format!(
                    "{scheme}://{host}{}",
                    rest.find('/').map_or("", |start| &rest[start..])
                )
            }
            _ => path.to_owned(),
        }
    }

    /// The text that haproxy sends.
    pub(super) fn text(&self) -> String {
        let method = self.method.as_deref().unwrap_or("OPTIONS");
        let body = self.body.as_deref().unwrap_or_default();
        // haproxy reads only these places of a version. It sends every other version as it is.
        let written = self.version.as_deref().unwrap_or("HTTP/1.0");
        let (version, is_old) = match written.as_bytes() {
            [_, _, _, _, _, major, _, minor] if (*major, *minor) >= (b'1', b'1') => {
                ("HTTP/1.1", false)
            }
            [_, _, _, _, _, b'2'] => ("HTTP/1.1", true),
            _ => (written, true),
        };
        let mut lines = vec![format!("{method} {} {version}", self.target())];
        // The header is left out if it names what the version does anyway.
        let usual_connection = if is_old { "close" } else { "keep-alive" };
        for (name, value) in self.headers.iter().filter(|(_, value)| !value.is_empty()) {
            match &*name.to_ascii_lowercase() {
                "content-length" | "transfer-encoding" => {}
                "connection" if value.eq_ignore_ascii_case(usual_connection) => {}
                name => lines.push(format!("{name}: {value}")),
            }
        }
        if !body.is_empty() || !matches!(method, "GET" | "HEAD" | "OPTIONS" | "DELETE") {
            lines.push(format!("content-length: {}", body.len()));
        }
        if !is_old
            && !self
                .headers
                .iter()
                .any(|(name, _)| name.eq_ignore_ascii_case("connection"))
        {
            lines.push("connection: close".to_owned());
        }
        format!("{}\r\n\r\n{body}", lines.join("\r\n"))
    }
}

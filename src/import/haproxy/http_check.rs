//! HTTP health checks: the request of `option httpchk`, and the answer that `http-check expect` accepts.

use chinthe_config::Pattern;

use super::health_check::{Expect, OTHER_CHECK};

/// The status codes that a server can send.
const CODES: std::ops::Range<u16> = 100..600;

/// What a server must answer by HTTP.
#[derive(Default)]
pub(super) struct Answer {
    /// The accepted codes if there is a rule.
    codes: Option<Vec<u16>>,
    /// A regular expression.
    pub(super) body: Option<String>,
}

impl Answer {
    /// Returns `None` if chinthe can't expect this.
    pub(super) fn add(&mut self, expect: &Expect<'_>) -> Option<()> {
        let codes = self.codes.get_or_insert_with(|| CODES.collect());
        let pattern = expect.pattern;
        match expect.kind {
            "status" => {
                let is_listed = |code: u16| {
                    pattern.split(',').any(|part| {
                        let (first, last) = part.split_once('-').unwrap_or((part, part));
                        let number = |text: &str| text.trim().parse::<u16>().ok();
                        number(first) <= Some(code) && Some(code) <= number(last)
                    })
                };
                codes.retain(|code| is_listed(*code) != expect.is_negated);
            }
            "rstatus" => {
                let pattern = Pattern::new(pattern).ok()?;
                codes.retain(|code| pattern.is_match(code.to_string().as_bytes()) != expect.is_negated);
            }
            _ if self.body.is_some() => return None,
            _ => self.body = Some(expect.expression()?),
        }
        Some(())
    }

    /// The codes as numbers and ranges: `200,300-399`.
    pub(super) fn status(&self) -> Option<String> {
        let ranges = self.codes.as_ref()?.chunk_by(|one, next| one + 1 == *next);
        let ranges = ranges.map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
        Some(ranges.collect::<Vec<_>>().join(","))
    }

    /// A regular expression for the first line.
    pub(super) fn status_line(&self) -> String {
        let codes = self.codes.clone().unwrap_or_else(|| (200..400).collect());
        let hundreds = codes.chunk_by(|one, next| one / 100 == next / 100);
        let codes: Vec<String> = hundreds
            .flat_map(|hundred| match hundred.len() {
                100 => vec![format!("{}..", hundred[0] / 100)],
                _ => hundred.iter().map(u16::to_string).collect(),
            })
            .collect();
        format!("^HTTP/1.. (?:{}) ", codes.join("|"))
    }
}

/// The request of an HTTP check.
pub(super) struct Request {
    pub(super) method: String,
    pub(super) path: String,
    version: String,
    pub(super) headers: Vec<(String, String)>,
    body: String,
}

impl Request {
    /// Reads the arguments of `option httpchk`: nothing, the path, or the method, the path and the version. Old files have
    /// headers after the version.
    pub(super) fn new(arguments: &[&str]) -> Self {
        let (method, path, version) = match arguments {
            [] => ("OPTIONS", "/", String::new()),
            [path] => ("OPTIONS", *path, String::new()),
            [method, path, version @ ..] => (*method, *path, version.join(" ")),
        };
        let mut lines = version.split("\r\n").map(str::trim);
        let version = lines.next().filter(|version| !version.is_empty()).unwrap_or("HTTP/1.0").to_owned();
        let headers = lines.filter_map(|line| line.split_once(':'));
        let headers = headers.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect();
        Self { method: method.to_owned(), path: path.to_owned(), version, headers, body: String::new() }
    }

    /// Reads the arguments of `http-check send`.
    pub(super) fn read(&mut self, words: &[&str]) -> Result<(), &'static str> {
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let value = words.next().unwrap_or_default().to_owned();
            if value.contains("%[") {
                return Err(OTHER_CHECK);
            }
            match word {
                "meth" => self.method = value,
                "uri" | "uri-lf" => self.path = value,
                "ver" => self.version = value,
                "hdr" => self.headers.push((value, words.next().unwrap_or_default().to_owned())),
                "body" | "body-lf" => self.body = value,
                "comment" => {}
                _ => return Err(OTHER_CHECK),
            }
        }
        Ok(())
    }

    /// Whether a check of type `http` can send it. Removes headers that such a check has anyway.
    pub(super) fn is_simple(&mut self) -> bool {
        let is_usual =
            |name: &str| ["connection", "user-agent", "accept"].contains(&&*name.to_ascii_lowercase());
        let is_host = |name: &str| name.eq_ignore_ascii_case("host");
        let others = self.headers.iter().filter(|(name, _)| !is_usual(name)).collect::<Vec<_>>();
        let is_simple =
            self.body.is_empty() && others.len() < 2 && others.iter().all(|(name, _)| is_host(name));
        if is_simple {
            self.headers.retain(|(name, _)| is_host(name));
        }
        is_simple
    }

    pub(super) fn text(&self) -> String {
        let Self { method, path, version, headers, body } = self;
        let mut lines = vec![format!("{method} {path} {version}")];
        lines.extend(headers.iter().map(|(name, value)| format!("{name}: {value}")));
        if !body.is_empty() {
            lines.push(format!("Content-Length: {}", body.len()));
        }
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("connection")) {
            lines.push("Connection: close".to_owned());
        }
        format!("{}\r\n\r\n{body}", lines.join("\r\n"))
    }
}

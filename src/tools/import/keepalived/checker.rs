//! The health check of a `real_server`: `HTTP_GET` and its relatives. keepalived calls them
//! checkers.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chinthe_config::options::{self as key, Setting};

use super::script;
use super::unconverted::remark;
use super::values::parse_seconds;
use crate::input::host::UNCONVERTED_SCRIPT;
use crate::input::line::{Line, Unconverted};
use crate::input::patterns::from_pcre;
use crate::input::report::Severity::Decide;
use crate::input::report::{Report, contains};
use crate::model::options::Options;
use crate::model::services::Service;
use crate::model::toml_lines::is_valid_check;
use crate::model::value::{cell, list, step, step_with};

pub(super) const OTHER_CHECK: &str = "chinthe has no health check that does the same";

/// Settings of a checker that its real server and its virtual server can have, too.
pub(super) const INHERITED: &str =
    "delay_loop connect_timeout retry delay_before_retry virtualhost";

/// keepalived searches an answer of any length. A health check keeps the answer in memory.
const SEARCHED_BYTES: usize = 1024 * 1024;

/// The keywords that all checkers have.
const COMMON: &str = "delay_loop connect_timeout retry delay_before_retry connect_ip connect_port";
const HTTP: &str =
    "url path status_code virtualhost regex regex_no_match http_protocol nb_get_retry";

/// The checkers that are converted, each with its further keywords. No other keyword is read.
pub(super) const CHECKERS: [(&str, &[&str]); 6] = [
    ("TCP_CHECK", &[]),
    ("HTTP_GET", &[HTTP]),
    ("SSL_GET", &[HTTP, "enable_sni"]),
    ("SMTP_CHECK", &["helo_name host"]),
    ("UDP_CHECK", &["payload require_reply"]),
    ("MISC_CHECK", &["misc_path misc_timeout"]),
];

const OTHERS: &Unconverted = &[(
    Decide,
    OTHER_CHECK,
    "digest regex_options regex_min_offset regex_max_offset misc_dynamic min_reply_length max_reply_length",
)];

/// All checkers, and all their keywords.
pub(super) fn keywords() -> impl Iterator<Item = String> {
    let lists = CHECKERS
        .iter()
        .flat_map(|(name, lists)| std::iter::once(name).chain(*lists))
        .chain([&COMMON]);
    lists.flat_map(|list| list.split(' ')).map(str::to_owned)
}

/// A checker with the blocks around it.
struct Checker<'s> {
    /// From the inside to the outside: the checker's `host` if it has one, the checker, its real
    /// server, its virtual server.
    blocks: Vec<&'s Line>,
    options: Options,
}

/// Converts a checker. It is the first of `blocks`, and its real server and virtual server follow.
pub(super) fn read(
    blocks: [&Line; 3],
    server: SocketAddr,
    service: &mut Service,
    report: &mut Report,
) -> Options {
    let block = blocks[0];
    let own = CHECKERS
        .iter()
        .filter(|(name, _)| *name == block.keyword())
        .flat_map(|(_, lists)| *lists);
    let is_known = |keyword: &str| {
        own.clone()
            .chain([&COMMON])
            .any(|list| contains(list, keyword))
    };
    for statement in block
        .children()
        .iter()
        .flat_map(|child| std::iter::once(child).chain(child.children()))
    {
        if !is_known(statement.keyword()) {
            remark(statement, OTHERS, service, report);
        }
    }
    let hosts: Vec<&Line> = block
        .children()
        .iter()
        .filter(|child| child.keyword() == "host")
        .collect();
    let mut checker = Checker {
        blocks: hosts.iter().copied().chain(blocks).collect(),
        options: Options::default(),
    };
    let outcome = match hosts.get(1) {
        Some(second) => Err(*second),
        None => checker.read(block, server, report),
    };
    if let Err(statement) =
        outcome.and_then(|()| is_valid_check(&checker.options).then_some(()).ok_or(block))
    {
        service.remark(
            statement.number,
            Decide,
            &statement.quote(),
            OTHER_CHECK,
            report,
        );
        return Options::default();
    }
    checker.options
}

/// The error is the line that can't be converted.
type Outcome<'s> = Result<(), &'s Line>;

impl<'s> Checker<'s> {
    /// The innermost line with one of these keywords.
    fn find(&self, keywords: &str) -> Option<&'s Line> {
        self.blocks.iter().find_map(|block| find(block, keywords))
    }

    fn read(&mut self, block: &'s Line, server: SocketAddr, report: &mut Report) -> Outcome<'s> {
        let address = SocketAddr::new(
            self.value::<IpAddr>("connect_ip")?.unwrap_or(server.ip()),
            self.value("connect_port")?.unwrap_or(server.port()),
        );
        let kind = match block.keyword() {
            "HTTP_GET" | "SSL_GET" => self.read_http(block, address).map(|()| "http")?,
            "SMTP_CHECK" => self.read_smtp().map(|()| "tcp")?,
            "UDP_CHECK" => self.read_datagrams(block).map(|()| "udp")?,
            "MISC_CHECK" => {
                let line = self.find("misc_path").ok_or(block)?;
                self.options.set(
                    key::SERVICE_CHECK_COMMAND,
                    list(script::read_reported_command(line, report)),
                );
                line.remark(Decide, UNCONVERTED_SCRIPT, report);
                "exec"
            }
            _ => "tcp",
        };
        self.options.set(key::SERVICE_CHECK_TYPE, kind);
        if address.ip() != server.ip() {
            self.options
                .set(key::SERVICE_CHECK_ADDRESS, &address.ip().to_string());
        }
        if address.port() != server.port()
            && !self.options.set(key::SERVICE_CHECK_PORT, address.port())
        {
            return Err(block);
        }
        // The numbers are keepalived's defaults.
        let (retries, pause, timeout) = match kind {
            "exec" => (0, 1, ("misc_timeout", None)),
            "http" => (1, 3, ("connect_timeout", Some(5))),
            _ => (1, 1, ("connect_timeout", Some(5))),
        };
        // Only the checker itself can have 0: keepalived ignores that in the blocks around it.
        let is_ignored = |count: &u32| *count == 0 && find(block, "retry nb_get_retry").is_none();
        let retries = self
            .value("retry nb_get_retry")?
            .filter(|count| !is_ignored(count))
            .unwrap_or(retries);
        // keepalived repeats the request that has failed, and then all requests.
        self.options
            .set(key::SERVICE_CHECK_RISE, if kind == "http" { 2 } else { 1 });
        self.options
            .set(key::SERVICE_CHECK_FALL, retries.saturating_add(1))
            .then_some(())
            .ok_or(block)?;
        self.set_seconds(
            key::SERVICE_CHECK_INTERVAL.setting,
            ("delay_loop", Some(60)),
        )?;
        self.set_seconds(key::SERVICE_CHECK_TIMEOUT.setting, timeout)?;
        let seconds = |keyword, default| {
            self.find(keyword)
                .and_then(|line| parse_seconds(line.argument()))
                .unwrap_or(Duration::from_secs(default))
        };
        if kind == "http" && seconds("delay_before_retry", pause) > seconds("delay_loop", 60) {
            self.set_seconds(
                key::SERVICE_CHECK_INTERVAL_DOWN.setting,
                ("delay_before_retry", Some(pause)),
            )?;
        }
        if retries > 0 {
            self.set_seconds(
                key::SERVICE_CHECK_INTERVAL_FAST.setting,
                ("delay_before_retry", Some(pause)),
            )?;
        }
        Ok(())
    }

    fn value<T: std::str::FromStr>(&self, keywords: &str) -> Result<Option<T>, &'s Line> {
        self.find(keywords)
            .map(|line| line.argument().parse().map_err(|_| line))
            .transpose()
    }

    /// Sets an option to the seconds after a keyword, or to a default. keepalived uses its default
    /// for 0, too.
    fn set_seconds(
        &mut self,
        option: &'static Setting,
        (keyword, default): (&str, Option<u64>),
    ) -> Outcome<'s> {
        match self.find(keyword).filter(|line| line.argument() != "0") {
            Some(line) => parse_seconds(line.argument())
                .filter(|time| self.options.set(option, *time))
                .map(drop)
                .ok_or(line),
            None => {
                default.map(|seconds| self.options.set(option, Duration::from_secs(seconds)));
                Ok(())
            }
        }
    }

    /// Each `url` is a request on its own connection.
    fn read_http(&mut self, block: &'s Line, address: SocketAddr) -> Outcome<'s> {
        let is_encrypted = block.keyword() == "SSL_GET";
        let (minor, connection) = match self
            .find("http_protocol")
            .map(|line| (line, line.argument()))
        {
            None | Some((_, "1.0")) => (0, ""),
            Some((_, "1.0C")) => (0, "Connection: close\r\n"),
            Some((_, "1.1")) => (1, "Connection: close\r\n"),
            Some((line, _)) => return Err(line),
        };
        let mut steps = Vec::new();
        let mut names = Vec::new();
        for url in block
            .children()
            .iter()
            .filter(|child| child.keyword() == "url")
        {
            let path = find(url, "path").ok_or(url)?.argument();
            let name = find(url, "virtualhost")
                .or(self.find("virtualhost"))
                .map(Line::argument);
            let host = name.map_or(address.to_string(), str::to_owned);
            let request = format!(
                "GET {path} HTTP/1.{minor}\r\nUser-Agent: KeepAliveClient\r\n{connection}Host: {host}\r\n\r\n"
            );
            let codes = find(url, "status_code").map(|line| line.after(1).collect::<Vec<_>>());
            let codes = codes.map_or("200-299".to_owned(), |codes| codes.join(","));
            if names.is_empty() {
                self.options.set(key::SERVICE_CHECK_REQUEST, &request);
                self.options
                    .set(key::SERVICE_CHECK_STATUS, &codes)
                    .then_some(())
                    .ok_or(url)?;
            } else {
                let connect = step_with("connect", address.port(), [cell("tls", is_encrypted)]);
                steps.extend([
                    connect,
                    step("send", &request),
                    step("expect_status", &codes),
                ]);
            }
            if let Some(line) = find(url, "regex") {
                let negate = find(url, "regex_no_match").map(|_| cell("negate", true));
                // keepalived searches the header, too, if it arrives together with the body.
                let key = if line.argument().starts_with('^') {
                    "expect_body"
                } else {
                    "expect"
                };
                steps.push(step_with(
                    key,
                    &from_pcre(line.argument()).ok_or(line)?,
                    negate,
                ));
                self.options
                    .set(key::SERVICE_CHECK_MAX_BYTES, SEARCHED_BYTES);
            }
            let sends_name = name.is_some() && is_encrypted && self.find("enable_sni").is_some();
            names.push(if sends_name { name } else { None });
        }
        names.dedup();
        let [name] = names[..] else { return Err(block) };
        name.map(|name| self.options.set(key::SERVICE_CHECK_SERVER_NAME, name));
        if is_encrypted {
            self.options.set(key::SERVICE_CHECK_TLS, true);
        }
        self.options.set_steps(steps).then_some(()).ok_or(block)
    }

    /// keepalived accepts only replies of one line, with exactly these codes.
    fn read_smtp(&mut self) -> Outcome<'s> {
        let name = self
            .find("helo_name")
            .map_or("smtpchecker.keepalived.org", Line::argument);
        let reply = |code: &str| step("expect", &format!(r"(?-u)^{code}( .*)?\n"));
        let hello = step("send", &format!("HELO {name}\r\n"));
        let steps = vec![
            reply("220"),
            hello,
            reply("250"),
            step("send", "QUIT\r\n"),
            step("expect", r"\n"),
        ];
        self.options
            .set_steps(steps)
            .then_some(())
            .ok_or(self.blocks[0])
    }

    fn read_datagrams(&mut self, block: &'s Line) -> Outcome<'s> {
        let hex = self
            .find("payload")
            .map(|line| line.after(1).collect::<String>());
        let expect = match self.find("require_reply") {
            Some(line) if line.words.len() > 1 => return Err(line),
            line => line.map(|_| step("expect", "^")),
        };
        let steps = hex
            .map(|hex| step("send_hex", &hex))
            .into_iter()
            .chain(expect)
            .collect();
        self.options.set_steps(steps).then_some(()).ok_or(block)
    }
}

/// The last line of a block with one of these keywords.
fn find<'s>(block: &'s Line, keywords: &str) -> Option<&'s Line> {
    block
        .children()
        .iter()
        .rfind(|child| contains(keywords, child.keyword()))
}

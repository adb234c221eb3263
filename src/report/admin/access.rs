//! What each request may do and see. [`Visitor::permit`] decides that for all listeners, and
//! `config/guide/security.md` has its table.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use hyper::StatusCode;
use hyper::header::{self, HeaderMap, HeaderValue};
use schemars::JsonSchema;
use serde::Serialize;

use super::http::{Reply, closing, parameter, problem, with_header};
use super::overrides::{OverrideRequest, parse_owner};
use super::reader::Reader;
use chinthe_config::{Access, Failure, Right, Rights, Text, Token};
use chinthe_core::{Caller, OverrideTarget, Owner};

/// The shortest admin token, in bytes. A shorter one could be guessed over the network.
const MIN_TOKEN: usize = 16;
/// The longest admin token, in bytes, so that it fits into the head of a request.
const MAX_TOKEN: usize = 1024;
/// The permission bits that the token file must not have: write access for the group, and any
/// access for other users. The group may read, so that operators can share the file.
const FORBIDDEN_MODE: u32 = 0o027;

/// Reads a token from `file`, without the white space around it. Errors name `path`.
pub fn read_token(path: &Path, file: io::Result<File>) -> Result<String, Failure> {
    let path = path.display();
    let unreadable = |error| {
        let hint = "check the path and its permissions; without `admin.token_file`, changes are possible over the Unix socket only";
        Failure::new(
            format!("cannot read the token file `{path}`: {error}"),
            hint,
        )
    };
    let file = file.map_err(unreadable)?;
    // Check the mode of the open file, not that of the path, which could lead to another file by
    // now.
    let mode = file.metadata().map_err(unreadable)?.permissions().mode() & 0o777;
    if mode & FORBIDDEN_MODE != 0 {
        return Err(Failure::new(
            format!("the permissions of the token file `{path}` are too open (mode {mode:03o})"),
            "run `chmod 640` on it: only its owner and its group may read it",
        ));
    }
    let content = Text::read(file, 2 * MAX_TOKEN).map_err(unreadable)?;
    parse_token(&content.text, &format!("the token file `{path}`"))
}

/// The token in `text`, without the white space around it. An error names its `source`.
pub fn parse_token(text: &str, source: &str) -> Result<String, Failure> {
    let text = text.trim();
    if (MIN_TOKEN..=MAX_TOKEN).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Ok(text.to_owned());
    }
    Err(Failure::new(
        format!(
            "{source} must contain {MIN_TOKEN} to {MAX_TOKEN} printable ASCII characters without spaces"
        ),
        "use only the token, which is the first line of `chinthe token NAME`",
    ))
}

/// The header in which a command sends the name of the user behind `sudo`, encoded as in a query.
pub(super) const USER_HEADER: &str = "chinthe-user";

/// A client that the node has verified: by the socket, or by a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// For the log, such as `alice (user 0 over the socket)`.
    pub description: String,
    /// The owner of its overrides, unless a request has another label.
    pub owner: Owner,
}

/// How a client is connected.
#[derive(Debug, Clone, Copy)]
pub(super) enum Transport {
    Tcp(SocketAddr),
    Tls(SocketAddr),
    /// The Unix socket, with the user id if the kernel reports it.
    Socket(Option<u32>),
}

/// The requests that a listener accepts from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerLimit {
    /// Those of this level, with or without a token.
    UpTo(Access),
    /// All with a token, and otherwise those of `admin.node_access`.
    TokenOrNodeAccess,
}

impl ListenerLimit {
    /// The limit for a client that has connected to `admin.listen`. That can be 0.0.0.0, which all
    /// clients of a VIP reach.
    pub(super) fn at_listen(from: IpAddr, to: IpAddr) -> Self {
        // A local client of an address of this machine has that address as its source.
        if from.to_canonical().is_loopback() || from == to {
            Self::UpTo(Access::Write)
        } else {
            Self::TokenOrNodeAccess
        }
    }
}

/// What a request wants.
#[derive(Debug, Clone, Copy)]
pub(super) enum Action<'a> {
    /// Metrics, scrape targets and the health endpoints.
    Monitor,
    /// Page, status, events, overrides, and the description of the API.
    View,
    /// The state with which `doctor` compares a file. Each request makes work for the control loop.
    ViewBaseline,
    /// The count of a backend's connections. Each request makes work for all nodes.
    Count,
    /// The clients or connections of one service, or of all that the visitor may see. Their addresses are
    /// personal data, and all that an attacker needs to aim forged packets at a connection.
    ListClients(Option<&'a str>),
    /// A change whose body is not read yet.
    Change,
    Override(&'a OverrideRequest),
    /// Reload, upgrade, `adopt` and `forget`.
    Administer,
}

/// The sender of one request.
#[derive(Debug)]
pub(super) struct Visitor {
    /// The error is the refusal for a request that needs an operator.
    operator: Result<Operator, Denied>,
    /// The token that it has sent.
    pub(super) token: Option<Token>,
    rights: Rights,
    /// The highest level of requests that the listener accepts from it.
    level: Access,
    limit: ListenerLimit,
    is_on_this_machine: bool,
}

/// The refusal of a request.
#[derive(Debug, Clone)]
pub(super) struct Denied(StatusCode, String);

/// What the sender of the request may do at this listener.
#[derive(Serialize, JsonSchema)]
pub(super) struct Permissions {
    /// The owner of its overrides, such as `token/pipeline`; `null` for an ordinary reader.
    owner: Option<String>,
    /// Each right that it has. `all` includes the others, which are then listed, too.
    may: Vec<&'static str>,
    /// The services to which all rights but `nodes` and `all` are limited; empty for no limit.
    services: Vec<String>,
}

impl Visitor {
    /// Fails if the request has a token that is none of the `tokens`.
    pub(super) fn identify(
        headers: &HeaderMap,
        (transport, limit): (Transport, ListenerLimit),
        node_access: Access,
        tokens: &[Token],
    ) -> Result<Self, Denied> {
        let token = find_token(headers, tokens)?;
        let operator = verify(headers, transport, token, !tokens.is_empty());
        let rights = match (&operator, token) {
            (Err(_), _) => Rights::default(),
            (Ok(_), Some(token)) => token.rights.clone(),
            (Ok(_), None) => Rights::all(),
        };
        Ok(Self {
            level: match limit {
                ListenerLimit::UpTo(level) => level,
                ListenerLimit::TokenOrNodeAccess if operator.is_ok() => Access::Write,
                ListenerLimit::TokenOrNodeAccess => node_access,
            },
            is_on_this_machine: match transport {
                Transport::Tcp(from) | Transport::Tls(from) => {
                    from.ip().to_canonical().is_loopback()
                }
                Transport::Socket(_) => true,
            },
            operator,
            token: token.cloned(),
            rights,
            limit,
        })
    }

    /// Decides whether the visitor may do this. Its [`reader`](Self::reader) then limits the reply.
    pub(super) fn permit(&self, action: Action<'_>) -> Result<(), Denied> {
        let needed = match action {
            Action::Monitor => Access::Metrics,
            Action::View | Action::ViewBaseline | Action::Count | Action::ListClients(_) => {
                Access::Read
            }
            Action::Change | Action::Override(_) | Action::Administer => Access::Write,
        };
        if needed > self.level {
            return Err(match (self.limit, &self.operator) {
                (ListenerLimit::TokenOrNodeAccess, Err(denied)) if needed == Access::Write => {
                    denied.clone()
                }
                (ListenerLimit::TokenOrNodeAccess, _) => Denied::forbidden(
                    "other machines need a token for this request, or `node_access = \"read\"` in `[admin]`",
                ),
                (ListenerLimit::UpTo(_), _) => {
                    Denied::forbidden("`admin.node_access` doesn't allow this request on this port")
                }
            });
        }
        match action {
            Action::Monitor | Action::View => Ok(()),
            Action::ViewBaseline if self.is_on_this_machine => Ok(()),
            Action::ViewBaseline => Err(Denied::forbidden(
                "only commands on the node itself can read this",
            )),
            Action::Count | Action::Change => self.operator().map(drop),
            Action::ListClients(None) if self.rights.allow_somewhere(Right::Read) => Ok(()),
            Action::ListClients(service) => self.require(Right::Read, service),
            Action::Administer => self.require(Right::All, None),
            Action::Override(request) => request.targets().try_for_each(|target| {
                let right = match target {
                    _ if request.force => Right::All,
                    _ if request.is_registration() => Right::Register,
                    OverrideTarget::Backend { .. }
                    | OverrideTarget::Everywhere { .. }
                    | OverrideTarget::Writer { .. }
                    | OverrideTarget::Address { .. } => Right::Backends,
                    OverrideTarget::Client { .. } => Right::Block,
                    OverrideTarget::Node { .. } | OverrideTarget::Vip { .. } => Right::Nodes,
                };
                self.require(right, target.service())
            }),
        }
    }

    fn require(&self, right: Right, service: Option<&str>) -> Result<(), Denied> {
        self.operator()?;
        if self.rights.allow(right, service) {
            return Ok(());
        }
        let name = self.token.as_ref().and_then(|token| token.name.as_deref());
        let scope = match service {
            _ if !self.rights.allow_somewhere(right) => String::new(),
            Some(service) => format!(" for the service `{service}`"),
            None => " for all services at once".to_owned(),
        };
        Err(Denied::forbidden(&format!(
            "the token `{}` lacks the right `{}`{scope}",
            name.unwrap_or_default(),
            right.as_str()
        )))
    }

    pub(super) fn operator(&self) -> Result<&Operator, Denied> {
        self.operator.as_ref().map_err(Denied::clone)
    }

    pub(super) fn reader(&self) -> Reader {
        Reader::new(self.rights.clone())
    }

    /// Whether the listener accepts changes from a client with a token.
    pub(super) fn may_change_with_token(&self) -> bool {
        matches!(
            self.limit,
            ListenerLimit::UpTo(Access::Write) | ListenerLimit::TokenOrNodeAccess
        )
    }

    pub(super) fn permissions(&self) -> Permissions {
        let has = |right: &Right| {
            self.rights.allow_somewhere(*right)
                && (*right == Right::Read || self.level == Access::Write)
        };
        let is_limited = !self.rights.allow(Right::All, None);
        Permissions {
            owner: self.operator().ok().map(|one| one.owner.to_string()),
            may: Right::ALL
                .into_iter()
                .filter(has)
                .map(Right::as_str)
                .collect(),
            services: if is_limited {
                self.rights.services.clone()
            } else {
                Vec::new()
            },
        }
    }
}

impl Denied {
    fn forbidden(detail: &str) -> Self {
        Self(StatusCode::FORBIDDEN, detail.into())
    }

    fn unauthorized(detail: &str) -> Self {
        Self(StatusCode::UNAUTHORIZED, detail.into())
    }
}

impl From<Denied> for Reply {
    fn from(Denied(status, detail): Denied) -> Self {
        let reply = closing(problem(status, &detail));
        match status {
            StatusCode::UNAUTHORIZED => with_header(reply, header::WWW_AUTHENTICATE, "Bearer"),
            _ => reply,
        }
    }
}

/// Other schemes than `Bearer` are for a proxy in front of the server, and count as no token.
fn find_token<'a>(headers: &HeaderMap, tokens: &'a [Token]) -> Result<Option<&'a Token>, Denied> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let Some(presented) = all.find_map(|credentials| bearer(credentials.as_bytes())) else {
        return Ok(None);
    };
    let hash = Token::hash(presented);
    let token = tokens.iter().find(|token| token.sha256 == hash);
    token.map(Some).ok_or_else(|| {
        tracing::debug!("a request had a wrong token");
        Denied::unauthorized(match tokens {
            [] => {
                "the token is wrong: this node has neither `[[admin.token]]` nor `admin.token_file`"
            }
            _ => "the token is wrong",
        })
    })
}

fn verify(
    headers: &HeaderMap,
    transport: Transport,
    token: Option<&Token>,
    has_tokens: bool,
) -> Result<Operator, Denied> {
    // Refuse requests that a foreign web page makes through a browser (CSRF). Browsers send the
    // page's origin; other programs don't.
    let page = headers.get(header::ORIGIN);
    if page.is_some_and(|page| !is_own_page(page, transport, headers.get(header::HOST))) {
        return Err(Denied::forbidden(
            "web pages of other origins cannot make this request",
        ));
    }
    let from = match transport {
        Transport::Socket(_) if is_from_browser_or_proxy(headers) => None,
        Transport::Socket(Some(uid)) => Some(format!("user {uid} over the socket")),
        Transport::Socket(None) => Some("unknown user over the socket".to_owned()),
        Transport::Tcp(from) | Transport::Tls(from) => Some(from.ip().to_string()),
    };
    let (caller, proven) = match (token, from) {
        (Some(token), from) => {
            let from = from.as_deref().unwrap_or("a web page over the socket");
            match &token.name {
                Some(name) => (
                    Caller::NamedToken(name.clone()),
                    format!("token {name} from {from}"),
                ),
                None => (Caller::Token, format!("token from {from}")),
            }
        }
        (None, Some(user)) if matches!(transport, Transport::Socket(_)) => (Caller::Socket, user),
        (None, _) if has_tokens => {
            return Err(Denied::unauthorized(
                "a token is required: send `Authorization: Bearer TOKEN`",
            ));
        }
        (None, _) => {
            return Err(Denied::forbidden(
                "this request is disabled over TCP: add an `[[admin.token]]` or set `admin.token_file`, or use the Unix socket \
                 on the node itself",
            ));
        }
    };
    // The name is only the client's claim, so the description also has what the node has verified.
    let claimed = headers.get(USER_HEADER).and_then(|name| name.to_str().ok());
    let name = claimed.and_then(|name| parameter(&format!("name={name}"), "name"));
    let name = name.and_then(|name| parse_owner(&name).ok());
    let description = match &name {
        Some(name) => format!("{name} ({proven})"),
        None => proven,
    };
    // The users of another machine say nothing about which program has the token.
    let label = name
        .filter(|_| caller == Caller::Socket)
        .unwrap_or_default();
    Ok(Operator {
        description,
        owner: Owner { caller, label },
    })
}

/// A proxy can lead anyone to the socket, so such a request needs a token there, too.
fn is_from_browser_or_proxy(headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| match name.as_str() {
        "origin" | "forwarded" | "x-forwarded-for" => true,
        "user-agent" => value.as_bytes().starts_with(b"Mozilla"),
        name => name.starts_with("sec-fetch-"),
    })
}

/// Whether the `Origin` of a browser's request is this server. This alone is no authentication,
/// because a foreign name can resolve to this address. The token is.
fn is_own_page(origin: &HeaderValue, transport: Transport, host: Option<&HeaderValue>) -> bool {
    let scheme = match transport {
        Transport::Tcp(_) | Transport::Socket(_) => "http://",
        Transport::Tls(_) => "https://",
    };
    let origin = origin.as_bytes().strip_prefix(scheme.as_bytes());
    origin.is_some() && origin == host.map(HeaderValue::as_bytes)
}

/// The token of `Bearer TOKEN` (RFC 6750, section 2.1). The scheme is case-insensitive. The token is
/// empty if a script's variable was not set.
fn bearer(credentials: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = credentials.split_at_checked("Bearer".len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"Bearer") && matches!(token, [] | [b' ', ..]);
    is_bearer.then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const TOKEN: &str = "0123456789abcdef0123456789abcdef";

    /// Reads a token file with this content and this mode.
    fn read(name: &str, text: &str, mode: u32) -> Result<Token, Failure> {
        let path =
            std::env::temp_dir().join(format!("chinthe-token-{name}-{}", std::process::id()));
        fs::write(&path, text).expect("a temporary file can be written");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("the file is ours");
        let token = read_token(&path, chinthe_config::files::open(&path))
            .map(|text| Token::with_all_rights(&text));
        fs::remove_file(&path).expect("the file exists");
        token
    }

    #[test]
    fn white_space_around_a_token_is_ignored_and_only_the_whole_token_matches() {
        let token = read("plain", &format!(" {TOKEN}\n"), 0o640).expect("the token is valid");
        assert_eq!(token.sha256, Token::hash(TOKEN.as_bytes()));
        for other in [
            "",
            "0",
            &TOKEN[1..],
            &format!("{TOKEN}0"),
            &format!("{TOKEN}\n"),
        ] {
            assert_ne!(token.sha256, Token::hash(other.as_bytes()), "{other:?}");
        }
    }

    #[test]
    fn debug_output_does_not_contain_the_token() {
        let token = read("quiet", TOKEN, 0o600).expect("the token is valid");
        assert!(!format!("{token:?}").contains(&TOKEN[..8]));
    }

    #[test]
    fn a_token_file_that_other_users_can_read_or_write_is_refused() {
        for mode in [0o644, 0o620, 0o602] {
            let error = read("open", TOKEN, mode).expect_err("the mode is too open");
            assert!(error.message.contains("are too open"), "{error}");
        }
    }

    #[test]
    fn a_token_that_is_too_short_too_long_or_not_printable_is_refused() {
        for text in [
            "",
            "\n",
            "short",
            "with a space in between",
            "tschüß-tschüß-tschüß",
            &"x".repeat(1025),
        ] {
            let error = read("unfit", text, 0o600).expect_err("the token is invalid");
            assert!(error.message.contains("must contain"), "{text:?}: {error}");
        }
        let path = Path::new("/nonexistent/token");
        let missing =
            read_token(path, chinthe_config::files::open(path)).expect_err("there is no such file");
        assert!(
            missing
                .hint
                .as_ref()
                .is_some_and(|hint| hint.contains("admin.token_file")),
            "{missing}"
        );
    }

    #[test]
    fn only_clients_on_this_machine_read_everything_at_listen() {
        for (from, to, is_local) in [
            ("127.0.0.1", "127.0.0.2", true),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.2", true),
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.9", "192.0.2.1", false),
            ("::ffff:192.0.2.9", "::ffff:192.0.2.1", false),
        ] {
            let [from, to] = [from, to].map(|ip| ip.parse().expect("an address"));
            let limit = ListenerLimit::at_listen(from, to);
            assert_eq!(
                limit == ListenerLimit::UpTo(Access::Write),
                is_local,
                "{from}"
            );
        }
    }

    #[test]
    fn the_token_follows_the_bearer_scheme() {
        assert_eq!(bearer(b"Bearer abc"), Some(&b"abc"[..]));
        assert_eq!(bearer(b"bearer  abc "), Some(&b"abc"[..]));
        assert_eq!(bearer(b"Bearer"), Some(&b""[..]));
        for other in [
            &b""[..],
            b"Basic abc",
            b"abc",
            b"Bearer\tabc",
            "Bearé abc".as_bytes(),
        ] {
            assert_eq!(bearer(other), None);
        }
    }

    #[test]
    fn a_token_learns_the_rights_that_its_listener_allows_and_why_one_does_not_suffice() {
        let token = Token {
            name: Some("ci".into()),
            rights: Rights {
                may: vec![Right::Read, Right::Block],
                services: vec!["web".into()],
            },
            ..Token::with_all_rights(TOKEN)
        };
        let bearer = format!("Bearer {TOKEN}").parse().unwrap();
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, bearer)]);
        let visitor = |level| {
            let listener = (Transport::Socket(None), ListenerLimit::UpTo(level));
            Visitor::identify(&headers, listener, level, std::slice::from_ref(&token)).unwrap()
        };
        assert_eq!(visitor(Access::Read).permissions().may, ["read"]);
        let writer = visitor(Access::Write);
        assert_eq!(writer.permissions().may, ["read", "block"]);
        assert_eq!(writer.permissions().services, ["web"]);
        let refusal = |right| writer.require(right, Some("db")).unwrap_err().1;
        assert!(refusal(Right::Block).ends_with("`block` for the service `db`"));
        assert!(refusal(Right::Backends).ends_with("`backends`"));
    }
}

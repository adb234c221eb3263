//! What each client may do. Operators are the users of the Unix socket, and TCP clients with the
//! token. Only they may change something, list the connections, or read the output of commands.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use hyper::header::{self, HeaderValue};
use hyper::{Request, StatusCode};

use super::http::{Reply, parameter, problem, with_header};
use super::overrides::parse_owner;
use chinthe_config::{Access, Failure, Text};
use chinthe_core::{Caller, Owner};

/// The shortest admin token, in bytes. A shorter one could be guessed over the network.
const MIN_TOKEN: usize = 16;
/// The longest admin token, in bytes, so that it fits into the head of a request.
const MAX_TOKEN: usize = 1024;
/// The permission bits that the token file must not have: write access for the group, and any
/// access for other users. The group may read, so that operators can share the file.
const FORBIDDEN_MODE: u32 = 0o027;

/// The token for changes over TCP. Only its hash is stored. Comparing hashes takes the same time
/// for every guess.
#[derive(Debug, Clone)]
pub struct Token(blake3::Hash);

impl Token {
    /// The token for a server, from the text of [`read_token`].
    pub fn new(text: &str) -> Self {
        Self(blake3::hash(text.as_bytes()))
    }

    fn matches(&self, presented: &[u8]) -> bool {
        blake3::hash(presented) == self.0
    }
}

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
    match content.text.trim() {
        text if (MIN_TOKEN..=MAX_TOKEN).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic()) =>
        {
            Ok(text.to_owned())
        }
        _ => Err(Failure::new(
            format!(
                "the token file `{path}` must contain {MIN_TOKEN} to {MAX_TOKEN} printable ASCII characters without spaces"
            ),
            "create a new token: `head -c 32 /dev/urandom | base64`",
        )),
    }
}

/// The header in which a command sends the name of the user behind `sudo`, encoded as in a query.
pub(super) const USER_HEADER: &str = "chinthe-user";

/// A client that has an operator's rights.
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
pub(super) enum Rights {
    /// Those of this level, with or without the token.
    UpTo(Access),
    /// All with the token, and otherwise those of `admin.node_access`.
    TokenOrNodeAccess,
}

impl Rights {
    /// The rights of a client that has connected to `admin.listen`. That can be 0.0.0.0, which all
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

/// Checks whether the client has an operator's rights. The error is the reply that refuses
/// the request.
pub(super) fn authorize<B>(
    request: &Request<B>,
    transport: Transport,
    token: Option<&Token>,
) -> Result<Operator, Box<Reply>> {
    let (caller, proven) = check_rights(request, transport, token)?;
    // The name is only the client's claim, so the description also has what the node has verified.
    let claimed = request
        .headers()
        .get(USER_HEADER)
        .and_then(|name| name.to_str().ok());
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

/// Returns the verified caller, and its description.
fn check_rights<B>(
    request: &Request<B>,
    transport: Transport,
    token: Option<&Token>,
) -> Result<(Caller, String), Box<Reply>> {
    let forbidden = |detail| Box::new(problem(StatusCode::FORBIDDEN, detail));
    // Refuse requests that a foreign web page makes through a browser (CSRF). Browsers send the
    // page's origin; other programs don't.
    let page = request.headers().get(header::ORIGIN);
    if page.is_some_and(|page| !is_own_page(page, transport, request.headers().get(header::HOST))) {
        return Err(forbidden(
            "web pages of other origins cannot make this request",
        ));
    }
    let from = match transport {
        // A proxy can lead a browser to the socket, so a web page needs the token there, too.
        Transport::Socket(_) if page.is_some() => "a web page over the socket".to_owned(),
        Transport::Socket(Some(uid)) => {
            return Ok((Caller::Socket, format!("user {uid} over the socket")));
        }
        Transport::Socket(None) => {
            return Ok((Caller::Socket, "unknown user over the socket".to_owned()));
        }
        Transport::Tcp(from) | Transport::Tls(from) => from.ip().to_string(),
    };
    let disabled = "this request is disabled over TCP: set `admin.token_file` on this node and reload it, or use the Unix socket \
                    on the node itself";
    let token = token.ok_or_else(|| forbidden(disabled))?;
    let Some(presented) = request.headers().get(header::AUTHORIZATION) else {
        return Err(Box::new(unauthorized(
            "a token is required: send `Authorization: Bearer TOKEN`",
        )));
    };
    if bearer(presented.as_bytes()).is_some_and(|presented| token.matches(presented)) {
        Ok((Caller::Token, format!("token from {from}")))
    } else {
        tracing::debug!(%from, "a request had a wrong token");
        Err(Box::new(unauthorized("the token is wrong")))
    }
}

fn unauthorized(detail: &str) -> Reply {
    let reply = problem(StatusCode::UNAUTHORIZED, detail);
    with_header(reply, header::WWW_AUTHENTICATE, "Bearer")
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

/// The token of `Bearer TOKEN` (RFC 6750, section 2.1). The scheme is case-insensitive.
fn bearer(credentials: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = credentials.split_at_checked("Bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"Bearer ")
        .then(|| token.trim_ascii())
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
        let token =
            read_token(&path, chinthe_config::files::open(&path)).map(|text| Token::new(&text));
        fs::remove_file(&path).expect("the file exists");
        token
    }

    #[test]
    fn white_space_around_a_token_is_ignored_and_only_the_whole_token_matches() {
        let token = read("plain", &format!(" {TOKEN}\n"), 0o640).expect("the token is valid");
        assert!(token.matches(TOKEN.as_bytes()));
        for other in [
            "",
            "0",
            &TOKEN[1..],
            &format!("{TOKEN}0"),
            &format!("{TOKEN}\n"),
        ] {
            assert!(!token.matches(other.as_bytes()), "{other:?}");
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
            let rights = Rights::at_listen(from, to);
            assert_eq!(rights == Rights::UpTo(Access::Write), is_local, "{from}");
        }
    }

    #[test]
    fn the_token_follows_the_bearer_scheme() {
        assert_eq!(bearer(b"Bearer abc"), Some(&b"abc"[..]));
        assert_eq!(bearer(b"bearer  abc "), Some(&b"abc"[..]));
        for other in [
            &b""[..],
            b"Bearer",
            b"Basic abc",
            b"abc",
            b"Bearer\tabc",
            "Bearé abc".as_bytes(),
        ] {
            assert_eq!(bearer(other), None);
        }
    }
}

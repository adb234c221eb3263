//! What health checks send and expect: the steps of the configuration, or the protocol of a
//! database or mail server.

use std::io::Cursor;
use std::net::Ipv4Addr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::agent::Agent;
use super::steps::{self, Passed};
use crate::transport::connection::Session;
use crate::transport::conversation::Conversation;
use crate::transport::failure::wrong_answer;
use crate::transport::http;
use chinthe_config::{Expected, HealthCheck, MysqlLogin, Pattern, Protocol, Step};
use chinthe_model::CheckFailure;

type Outcome = Result<(), CheckFailure>;

/// Carries out the check of a protocol. `tls`: a database is asked for TLS.
pub(crate) async fn run(
    protocol: &Protocol,
    tls: bool,
    session: &Session<'_>,
    conversation: &mut Conversation,
) -> steps::Outcome {
    let tls = tls.then_some(session);
    match protocol {
        Protocol::Steps(steps) => {
            return steps::run(steps, session, conversation).await;
        }
        Protocol::Http(check) => {
            let steps = [
                &[Step::Send(http::request(check, session.host))],
                &check.steps[..],
            ]
            .concat();
            return steps::run(&steps, session, conversation).await;
        }
        Protocol::TlsHello => tls_hello(conversation).await?,
        Protocol::Redis => redis(conversation).await?,
        Protocol::Smtp => smtp(conversation).await?,
        Protocol::Mysql {
            user,
            login: Some(login),
            ..
        } => {
            mysql_as_haproxy(conversation, user.as_deref().unwrap_or(MYSQL_USER), *login).await?;
        }
        Protocol::Mysql {
            user,
            database,
            login: None,
        } => {
            mysql(conversation, user.as_deref(), database.as_deref(), tls).await?;
        }
        Protocol::Postgres { user, database } => {
            postgres(conversation, user, database.as_deref(), tls).await?;
        }
    }
    Ok(Passed::Up)
}

/// Sends the hello of SSL 3.0 (RFC 6101 section 5.6.1.2), as haproxy's `ssl-hello-chk` does.
/// Today's servers answer with an alert.
async fn tls_hello(conversation: &mut Conversation) -> Outcome {
    const ALERT: u8 = 21;
    const HANDSHAKE: u8 = 22;
    const RECORD_HEADER: usize = 5;
    let time = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs() as u32;
    let suites: Vec<u8> = (0x01..=0x1b)
        .chain(0x2f..=0x3a)
        .flat_map(|suite| [0, suite])
        .collect();
    // The version, 32 random bytes, no session, the cipher suites, and no compression.
    let hello = [
        &[3, 0],
        &time.to_be_bytes()[..],
        &[0; 28],
        &[0, 0, suites.len() as u8],
        &suites,
        &[1, 0],
    ]
    .concat();
    let length = hello.len() as u8;
    conversation
        .send(
            &[
                &[HANDSHAKE, 3, 0, 0, length + 4, 1, 0, 0, length],
                &hello[..],
            ]
            .concat(),
        )
        .await?;
    match conversation
        .receive(|answer| answer.len() >= RECORD_HEADER)
        .await?
    {
        [ALERT | HANDSHAKE, ..] => Ok(()),
        _ => Err(CheckFailure::Tls("the answer is not TLS".into())),
    }
}

/// Sends `PING`. A server that needs a password refuses it.
async fn redis(conversation: &mut Conversation) -> Outcome {
    conversation.send(b"*1\r\n$4\r\nPING\r\n").await?;
    let answer = conversation
        .receive(|answer| answer.ends_with(b"\n"))
        .await?;
    if answer.starts_with(b"+PONG\r\n") {
        Ok(())
    } else {
        Err(conversation.unexpected())
    }
}

/// Greets a mail server and leaves (RFC 5321).
async fn smtp(conversation: &mut Conversation) -> Outcome {
    receive_smtp_reply(conversation).await?;
    conversation.send(b"EHLO localhost\r\n").await?;
    receive_smtp_reply(conversation).await?;
    conversation.send(b"QUIT\r\n").await?;
    receive_smtp_reply(conversation).await
}

/// Every code from 200 to 299 is a success.
async fn receive_smtp_reply(conversation: &mut Conversation) -> Outcome {
    // All lines of a reply but the last one have a hyphen after the code.
    let is_complete = |answer: &[u8]| {
        let lines = answer
            .strip_suffix(b"\n")
            .map(|lines| lines.rsplit(|byte| *byte == b'\n'));
        lines
            .and_then(|mut lines| lines.next())
            .is_some_and(|last| last.get(3) != Some(&b'-'))
    };
    let answer = conversation.receive(is_complete).await?;
    if matches!(answer, [b'2', b'0'..=b'9', b'0'..=b'9', ..]) {
        Ok(())
    } else {
        Err(conversation.unexpected())
    }
}

/// Begins a session (protocol 3.0), which the server accepts or asks a password for.
async fn postgres(
    conversation: &mut Conversation,
    user: &str,
    database: Option<&str>,
    tls: Option<&Session<'_>>,
) -> Outcome {
    const PROTOCOL: u32 = 3 << 16;
    const TLS_REQUEST: &[u8] = &[0, 0, 0, 8, 4, 210, 22, 47];
    const TERMINATE: &[u8] = b"X\0\0\0\x04";
    if let Some(session) = tls {
        conversation.send(TLS_REQUEST).await?;
        if conversation.receive(|_| true).await? != b"S" {
            return Err(CheckFailure::Tls("the server does not offer it".into()));
        }
        conversation.encrypt(|plain| session.encrypt(plain)).await?;
    }
    let mut startup = PROTOCOL.to_be_bytes().to_vec();
    let named = database
        .into_iter()
        .flat_map(|database| ["database", database]);
    for text in ["user", user].into_iter().chain(named).chain([""]) {
        startup.extend(text.as_bytes());
        startup.push(0);
    }
    let length = startup.len() as u32 + 4;
    conversation
        .send(&[&length.to_be_bytes(), &startup[..]].concat())
        .await?;
    let is_complete = |answer: &[u8]| {
        !matches!(answer, [b'R' | b'E', ..])
            || postgres_verdict(answer, database.is_some()).is_some()
    };
    let answer = conversation.receive(is_complete).await?;
    match postgres_verdict(answer, database.is_some()) {
        Some((b'Z', _)) => conversation.send(TERMINATE).await,
        // The fields of an error are a letter and a text each; `M` is the message.
        Some((b'E', fields)) => {
            let message = fields
                .split(|byte| *byte == 0)
                .find_map(|field| field.strip_prefix(b"M"));
            Err(wrong_answer(message.unwrap_or(fields)))
        }
        // The server waits for a password, and accepts an end of stream in its place.
        Some(_) => Ok(()),
        None => Err(wrong_answer(answer)),
    }
}

/// The first message that decides: the server reports an error, asks for a password, or accepts the
/// user. Only after that does it open the database and become ready.
fn postgres_verdict(answer: &[u8], needs_database: bool) -> Option<(u8, &[u8])> {
    const ACCEPTED: &[u8] = &[0; 4];
    let mut rest = answer;
    // A message is its type, its length without the type, and its content.
    let messages = std::iter::from_fn(|| {
        let (kind, message) = rest.split_first()?;
        let length = u32::from_be_bytes(*message.first_chunk()?) as usize;
        let content = message.get(4..length)?;
        rest = &message[length..];
        Some((*kind, content))
    });
    messages.into_iter().find(|(kind, content)| match kind {
        b'Z' | b'E' => true,
        b'R' => *content != ACCEPTED || !needs_database,
        _ => false,
    })
}

/// The user of a check that names none.
const MYSQL_USER: &str = "chinthe";
const MYSQL_QUIT: &[u8] = &[1, 0, 0, 0, 1];
/// `CLIENT_PROTOCOL_41` and `CLIENT_SECURE_CONNECTION`.
const MYSQL_41: u32 = 0x8200;
const MYSQL_ERROR: u8 = 0xff;

/// Logs in, because the server blocks machines whose connections end after its greeting
/// (`max_connect_errors`).
///
/// Without a configured user, a refused login is enough: the server works.
async fn mysql(
    conversation: &mut Conversation,
    user: Option<&str>,
    database: Option<&str>,
    tls: Option<&Session<'_>>,
) -> Outcome {
    const GREETING: u8 = 10;
    /// `CLIENT_LONG_PASSWORD` and `CLIENT_PLUGIN_AUTH`.
    const USUAL: u32 = 0x8_0001;
    const WITH_DATABASE: u32 = 0x8;
    const WITH_TLS: u32 = 0x800;
    const LARGEST_PACKET: u32 = 1 << 24;
    let [GREETING, greeting @ ..] = receive_mysql_packet(conversation).await? else {
        return Err(mysql_failure(conversation.answer()));
    };
    // The version ends with a zero byte. The capabilities follow the connection's id and the start
    // of the challenge.
    let offered = greeting
        .splitn(2, |byte| *byte == 0)
        .nth(1)
        .and_then(|rest| rest.get(13..)?.first_chunk());
    let offers_tls =
        offered.is_some_and(|bytes| u32::from(u16::from_le_bytes(*bytes)) & WITH_TLS != 0);
    let capabilities =
        MYSQL_41 | USUAL | database.map_or(0, |_| WITH_DATABASE) | tls.map_or(0, |_| WITH_TLS);
    let mut login = mysql_login_start(capabilities, LARGEST_PACKET);
    let mut number = 1;
    if let Some(session) = tls {
        if !offers_tls {
            return Err(CheckFailure::Tls("the server does not offer it".into()));
        }
        conversation.send(&mysql_frame(number, &login)).await?;
        conversation.encrypt(|plain| session.encrypt(plain)).await?;
        number += 1;
    }
    // The empty text is the length of the password.
    for text in [user.unwrap_or(MYSQL_USER), ""]
        .into_iter()
        .chain(database)
        .chain(["mysql_native_password"])
    {
        login.extend(text.as_bytes());
        login.push(0);
    }
    conversation.send(&mysql_frame(number, &login)).await?;
    finish_mysql_login(conversation, number, user.is_some()).await
}

/// Answers the server's methods of authentication with no password, until its verdict. `number` is that
/// of the last packet that was sent.
///
/// For an unknown user, `MariaDB` imitates one of its accounts. An answer that doesn't have the form of
/// that account's method counts towards `max_connect_errors`.
async fn finish_mysql_login(
    conversation: &mut Conversation,
    mut number: u8,
    has_user: bool,
) -> Outcome {
    const ANOTHER_METHOD: u8 = 0xfe;
    /// An account can have several methods, and PAM several prompts.
    const MOST_ANSWERS: usize = 16;
    /// PAM delays a refusal by seconds. Its prompt has shown that the server works.
    const PAM_WAIT: std::time::Duration = std::time::Duration::from_millis(300);
    /// The errors for an account whose method is too old, or is not loaded.
    const UNUSABLE_METHOD: [u16; 3] = [1251, 1275, 1524];
    let mut method = Vec::new();
    for _ in 0..MOST_ANSWERS {
        if !has_user
            && method == b"dialog"
            && tokio::time::timeout(PAM_WAIT, receive_mysql_packet(conversation))
                .await
                .is_err()
        {
            return Ok(());
        }
        let is_new_method = match receive_mysql_packet(conversation).await? {
            [0, ..] => return conversation.send(MYSQL_QUIT).await,
            // 28000 is the SQL state for a refused login.
            [MYSQL_ERROR, low, high, state @ ..]
                if !has_user
                    && (state.starts_with(b"#28000")
                        || UNUSABLE_METHOD.contains(&u16::from_le_bytes([*low, *high]))) =>
            {
                return Ok(());
            }
            [ANOTHER_METHOD, request @ ..] => {
                method = request
                    .split(|byte| *byte == 0)
                    .next()
                    .unwrap_or_default()
                    .to_vec();
                true
            }
            [1..ANOTHER_METHOD, ..] if !method.is_empty() => false,
            _ => break,
        };
        let length = match &method[..] {
            b"client_ed25519" => 64,
            // The first answer asks for the salt.
            b"parsec" if !is_new_method => 96,
            // An empty text with its terminator.
            b"dialog" | b"mysql_clear_password" => 1,
            _ => 0,
        };
        number += 2;
        conversation
            .send(&mysql_frame(number, &vec![0; length]))
            .await?;
    }
    Err(mysql_failure(conversation.answer()))
}

/// Sends a login and its end without waiting for the greeting. Every packet but an error is a
/// success.
async fn mysql_as_haproxy(
    conversation: &mut Conversation,
    user: &str,
    login: MysqlLogin,
) -> Outcome {
    let start = match login {
        MysqlLogin::None => None,
        // `HandshakeResponse320`: two bytes of capabilities, and three of the largest packet.
        MysqlLogin::Pre41 => Some(vec![0, 0x80, 0, 0, 1]),
        MysqlLogin::Post41 => Some(mysql_login_start(MYSQL_41, 0x0100_8000)),
    };
    if let Some(start) = &start {
        let login = mysql_frame(1, &[start, user.as_bytes(), &[0, 0]].concat());
        // A server that refuses this machine has already sent the reason, and closed the
        // connection.
        let _ = conversation.send(&[&login, MYSQL_QUIT].concat()).await;
    }
    let mut offset = 0;
    for _ in 0..=usize::from(start.is_some()) {
        let answer = &conversation
            .receive(|answer| mysql_packet(&answer[offset..]).is_some())
            .await?[offset..];
        match mysql_packet(answer).unwrap_or_default() {
            [MYSQL_ERROR, ..] => return Err(mysql_failure(answer)),
            packet => offset += 4 + packet.len(),
        }
    }
    Ok(())
}

/// The part of `HandshakeResponse41` before the user's name. Alone it is the request for TLS.
fn mysql_login_start(capabilities: u32, largest_packet: u32) -> Vec<u8> {
    const UTF8: u8 = 33;
    [
        &capabilities.to_le_bytes()[..],
        &largest_packet.to_le_bytes(),
        &[UTF8],
        &[0; 23],
    ]
    .concat()
}

fn mysql_frame(number: u8, content: &[u8]) -> Vec<u8> {
    let [length @ .., _] = (content.len() as u32).to_le_bytes();
    [&length[..], &[number], content].concat()
}

/// Returns the content of the first packet: before it are its length in three bytes, and its
/// number.
async fn receive_mysql_packet(conversation: &mut Conversation) -> Result<&[u8], CheckFailure> {
    let answer = conversation
        .receive(|answer| mysql_packet(answer).is_some())
        .await?;
    Ok(mysql_packet(answer).unwrap_or_default())
}

fn mysql_packet(answer: &[u8]) -> Option<&[u8]> {
    let [low, middle, high, _, content @ ..] = answer else {
        return None;
    };
    content.get(..u32::from_le_bytes([*low, *middle, *high, 0]) as usize)
}

/// The text of an error, or the whole answer if it is none.
fn mysql_failure(answer: &[u8]) -> CheckFailure {
    match mysql_packet(answer) {
        Some([0xff, _, _, b'#', _, _, _, _, _, text @ ..] | [0xff, _, _, text @ ..]) => {
            wrong_answer(text)
        }
        _ => wrong_answer(answer),
    }
}

/// The fuzzing target: reads the bytes as the answer of a server in each protocol, and of an agent.
pub fn fuzz(answer: &[u8]) {
    Agent::default().apply(&String::from_utf8_lossy(answer));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime starts");
    let check = &HealthCheck::default();
    let session = Session {
        check,
        address: Ipv4Addr::LOCALHOST.into(),
        host: "",
        drain_status: None,
        started_at: Instant::now(),
        timeout: Duration::from_secs(1),
    };
    for protocol in [
        Protocol::Steps(vec![Expected::Body(Pattern::exactly(b"ready")).into()]),
        Protocol::TlsHello,
        Protocol::Redis,
        Protocol::Smtp,
        Protocol::Mysql {
            user: None,
            database: None,
            login: None,
        },
        Protocol::Mysql {
            user: None,
            database: None,
            login: Some(MysqlLogin::Post41),
        },
        Protocol::Postgres {
            user: "user".into(),
            database: Some("database".into()),
        },
    ] {
        let stream = tokio::io::join(Cursor::new(answer.to_vec()), tokio::io::sink());
        let mut conversation =
            Conversation::new(Box::new(stream), Instant::now() + Duration::from_secs(1));
        let _ = runtime
            .block_on(run(&protocol, false, &session, &mut conversation))
            .map_err(|failure| failure.to_string());
    }
}

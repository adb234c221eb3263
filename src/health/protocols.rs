//! What health checks send and expect: the steps of the configuration, or the protocol of a database or mail server.

use std::io::Cursor;
use std::time::Duration;

use tokio::time::Instant;

use super::HealthCheckFailure;
use super::agent::Agent;
use super::conversation::Conversation;
use chinthe_config::{Protocol, Step};

type Outcome = Result<(), HealthCheckFailure>;

pub(super) async fn check_protocol(protocol: &Protocol, conversation: &mut Conversation) -> Outcome {
    match protocol {
        Protocol::Steps(steps) => run_steps(conversation, steps).await,
        Protocol::Redis => redis(conversation).await,
        Protocol::Smtp => smtp(conversation).await,
        Protocol::Mysql(user) => mysql(conversation, user.as_deref()).await,
        Protocol::Postgres(user) => postgres(conversation, user).await,
    }
}

async fn run_steps(conversation: &mut Conversation, steps: &[Step]) -> Outcome {
    for step in steps {
        match step {
            Step::Send(bytes) => conversation.send(bytes).await?,
            Step::Expect(pattern) => {
                conversation.receive(|answer| pattern.is_match(answer)).await?;
            }
        }
    }
    Ok(())
}

/// Sends `PING`. A server that needs a password refuses it.
async fn redis(conversation: &mut Conversation) -> Outcome {
    conversation.send(b"PING\r\n").await?;
    let answer = conversation.receive(|answer| answer.ends_with(b"\n")).await?;
    if answer.starts_with(b"+PONG") { Ok(()) } else { Err(conversation.unexpected()) }
}

/// Greets a mail server and leaves (RFC 5321).
async fn smtp(conversation: &mut Conversation) -> Outcome {
    receive_smtp_reply(conversation, "220").await?;
    conversation.send(b"EHLO localhost\r\n").await?;
    receive_smtp_reply(conversation, "250").await?;
    conversation.send(b"QUIT\r\n").await?;
    receive_smtp_reply(conversation, "221").await
}

async fn receive_smtp_reply(conversation: &mut Conversation, code: &str) -> Outcome {
    // All lines of a reply but the last one have a hyphen after the code.
    let is_complete = |answer: &[u8]| {
        let lines = answer.strip_suffix(b"\n").map(|lines| lines.rsplit(|byte| *byte == b'\n'));
        lines.and_then(|mut lines| lines.next()).is_some_and(|last| last.get(3) != Some(&b'-'))
    };
    let answer = conversation.receive(is_complete).await?;
    if answer.starts_with(code.as_bytes()) { Ok(()) } else { Err(conversation.unexpected()) }
}

/// Begins a session (protocol 3.0), which the server accepts or asks a password for.
async fn postgres(conversation: &mut Conversation, user: &str) -> Outcome {
    const PROTOCOL: u32 = 3 << 16;
    const TERMINATE: &[u8] = b"X\0\0\0\x04";
    let mut startup = PROTOCOL.to_be_bytes().to_vec();
    for text in ["user", user, "database", "postgres", "application_name", "chinthe", ""] {
        startup.extend(text.as_bytes());
        startup.push(0);
    }
    let length = startup.len() as u32 + 4;
    conversation.send(&[&length.to_be_bytes(), &startup[..]].concat()).await?;
    let answer = conversation.receive(|answer| postgres_verdict(answer).is_some()).await?;
    match postgres_verdict(answer) {
        Some((b'Z', _)) => conversation.send(TERMINATE).await,
        // The fields of an error are a letter and a text each; `M` is the message.
        Some((b'E', fields)) => {
            let message = fields.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
            Err(HealthCheckFailure::answer(message.unwrap_or(fields)))
        }
        // The server waits for a password, and accepts an end of stream in its place.
        _ => Ok(()),
    }
}

/// The first message that decides: the server is ready, reports an error, or asks for a password.
fn postgres_verdict(answer: &[u8]) -> Option<(u8, &[u8])> {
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
        b'R' => *content != ACCEPTED,
        _ => false,
    })
}

/// Logs in, because the server blocks machines whose connections end after its greeting (`max_connect_errors`).
///
/// Without a configured user, a refused login is enough: the server works.
async fn mysql(conversation: &mut Conversation, user: Option<&str>) -> Outcome {
    const GREETING: u8 = 10;
    const ANOTHER_METHOD: u8 = 0xfe;
    const EMPTY_PASSWORD: &[u8] = &[0, 0, 0, 3];
    const QUIT: &[u8] = &[1, 0, 0, 0, 1];
    if receive_mysql_packet(conversation).await?.first() != Some(&GREETING) {
        return Err(mysql_failure(conversation));
    }
    conversation.send(&mysql_login(user.unwrap_or("chinthe"))).await?;
    if receive_mysql_packet(conversation).await?.first() == Some(&ANOTHER_METHOD) {
        conversation.send(EMPTY_PASSWORD).await?;
    }
    match receive_mysql_packet(conversation).await? {
        [0, ..] => conversation.send(QUIT).await,
        // An error with the SQL state for a refused login.
        [0xff, _, _, b'#', b'2', b'8', b'0', b'0', b'0', ..] if user.is_none() => Ok(()),
        _ => Err(mysql_failure(conversation)),
    }
}

/// A login without a password (`HandshakeResponse41`).
fn mysql_login(user: &str) -> Vec<u8> {
    /// `CLIENT_LONG_PASSWORD`, `CLIENT_PROTOCOL_41`, `CLIENT_SECURE_CONNECTION` and `CLIENT_PLUGIN_AUTH`.
    const CAPABILITIES: u32 = 0x8_8201;
    const LARGEST_PACKET: u32 = 1 << 24;
    const UTF8: u8 = 33;
    let mut login = [CAPABILITIES.to_le_bytes(), LARGEST_PACKET.to_le_bytes()].concat();
    login.push(UTF8);
    login.extend([0; 23]);
    login.extend(user.as_bytes());
    // The end of the name, and the length of the password.
    login.extend([0, 0]);
    login.extend(b"mysql_native_password\0");
    let [length @ .., _] = (login.len() as u32).to_le_bytes();
    [&length[..], &[1], &login].concat()
}

/// Returns the content of the first packet: before it are its length in three bytes, and its number.
async fn receive_mysql_packet(conversation: &mut Conversation) -> Result<&[u8], HealthCheckFailure> {
    let answer = conversation.receive(|answer| mysql_packet(answer).is_some()).await?;
    Ok(mysql_packet(answer).unwrap_or_default())
}

fn mysql_packet(answer: &[u8]) -> Option<&[u8]> {
    let [low, middle, high, _, content @ ..] = answer else { return None };
    content.get(..u32::from_le_bytes([*low, *middle, *high, 0]) as usize)
}

/// The text of an error, or the whole answer if it is none.
fn mysql_failure(conversation: &Conversation) -> HealthCheckFailure {
    match mysql_packet(conversation.answer()) {
        Some([0xff, _, _, b'#', _, _, _, _, _, text @ ..] | [0xff, _, _, text @ ..]) => {
            HealthCheckFailure::answer(text)
        }
        _ => conversation.unexpected(),
    }
}

/// The fuzzing target: reads the bytes as the answer of a server in each protocol, and of an agent.
pub fn fuzz(answer: &[u8]) {
    Agent::default().apply(&String::from_utf8_lossy(answer));
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime starts");
    for protocol in
        [Protocol::Redis, Protocol::Smtp, Protocol::Mysql(None), Protocol::Postgres("user".into())]
    {
        let stream = tokio::io::join(Cursor::new(answer.to_vec()), tokio::io::sink());
        let mut conversation = Conversation::new(Box::new(stream), Instant::now() + Duration::from_secs(1));
        let _ = runtime
            .block_on(check_protocol(&protocol, &mut conversation))
            .map_err(|failure| failure.to_string());
    }
}

//! Health checks by HTTP.

use std::net::SocketAddr;

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;

use super::connection::{close_later, open};
use super::{HealthCheckFailure, Task};
use chinthe_config::{HttpCheck, ProxyHeader};

/// The part of the body that is compared, in bytes.
const LONGEST_BODY: usize = 64 * 1024;
/// The longest header of an answer, in bytes.
const LONGEST_HEADER: usize = 64 * 1024;

/// Sends the request and compares the answer. `backend` is the backend's name or address, for a check without a host.
pub(super) async fn request(
    check: &HttpCheck,
    header: Option<ProxyHeader>,
    address: SocketAddr,
    backend: &str,
) -> Result<(), HealthCheckFailure> {
    let host = check.host.clone().unwrap_or_else(|| host(backend, address.port(), check.tls));
    let stream = open(address, header, check.tls.then(|| without_port(&host))).await?;
    let mut builder = http1::Builder::new();
    let handshake = builder.max_buf_size(LONGEST_HEADER).handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| failure(&error))?;
    let connection = Task::spawn(async { drop(connection.await) });
    let request = Request::builder()
        .method(check.method.as_str())
        .uri(&check.path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, "chinthe")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|_| HealthCheckFailure::Other)?;
    let answer = sender.send_request(request).await.map_err(|error| failure(&error))?;
    let status = answer.status().as_u16();
    let mut body = answer.into_body();
    let outcome = if !check.status.iter().any(|accepted| accepted.contains(&status)) {
        Err(HealthCheckFailure::Status(status))
    } else if let Some(pattern) = &check.body {
        let read = read_beginning(&mut body).await?;
        if pattern.is_match(&read) { Ok(()) } else { Err(HealthCheckFailure::answer(&read)) }
    } else {
        Ok(())
    };
    close_later(async move {
        // Closing a socket with unread data would send a reset, which some servers log.
        let _ = read_beginning(&mut body).await;
        drop(connection);
    });
    outcome
}

/// The `Host` header for a backend: with brackets around an IPv6 address, and without the usual port.
fn host(backend: &str, port: u16, tls: bool) -> String {
    let name = if backend.contains(':') { format!("[{backend}]") } else { backend.to_owned() };
    if port == if tls { 443 } else { 80 } { name } else { format!("{name}:{port}") }
}

fn without_port(host: &str) -> &str {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _port)) => address,
        None => host.split_once(':').map_or(host, |(name, _port)| name),
    }
}

async fn read_beginning(body: &mut Incoming) -> Result<Vec<u8>, HealthCheckFailure> {
    let mut read = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(|error| failure(&error))?.into_data() {
            read.extend_from_slice(&data[..data.len().min(LONGEST_BODY - read.len())]);
        }
        if read.len() == LONGEST_BODY {
            break;
        }
    }
    Ok(read)
}

fn failure(error: &hyper::Error) -> HealthCheckFailure {
    if error.is_parse() { HealthCheckFailure::Answer("not HTTP".into()) } else { HealthCheckFailure::Closed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_header_has_the_port_unless_it_is_the_usual_one() {
        for (backend, port, tls, expected, name) in [
            ("web1.example", 80, false, "web1.example", "web1.example"),
            ("web1.example", 443, false, "web1.example:443", "web1.example"),
            ("192.0.2.1", 8443, true, "192.0.2.1:8443", "192.0.2.1"),
            ("2001:db8::1", 443, true, "[2001:db8::1]", "2001:db8::1"),
            ("2001:db8::1", 8008, true, "[2001:db8::1]:8008", "2001:db8::1"),
        ] {
            let host = host(backend, port, tls);
            assert_eq!((host.as_str(), without_port(&host)), (expected, name));
        }
    }
}

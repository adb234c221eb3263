//! A real Prometheus on the lab's hub.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{fs, io};

use serde_json::Value;

use crate::support::cluster::WAIT_TIMEOUT;

/// The address of Prometheus on the loopback interface of the lab's hub.
pub(crate) const PORT: u16 = 9090;

/// A configuration with a short scrape interval.
pub(crate) const QUICK: &str =
    "global:\n  scrape_interval: 1s\n  scrape_timeout: 1s\n  evaluation_interval: 1s\n";

/// Makes the nodes' admin servers reachable from the hub.
pub(crate) const ADMIN: &str = "\n[admin]\nlisten = \"0.0.0.0:7781\"\n";

/// A running Prometheus, which ends on drop.
pub(crate) struct Prometheus(Child);

impl Prometheus {
    /// Starts Prometheus in the lab's hub. All its files are in `directory`.
    pub(crate) fn start(
        directory: &Path,
        configuration: &str,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        fs::create_dir(directory)?;
        let config = directory.join("prometheus.yml");
        fs::write(&config, configuration)?;
        let log = fs::File::create(directory.join("log"))?;
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!(
                "--storage.tsdb.path={}",
                directory.join("data").display()
            ))
            .arg(format!("--web.listen-address=127.0.0.1:{PORT}"))
            .arg("--enable-feature=exemplar-storage")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self(child))
    }

    /// The result of a query with a single value.
    pub(crate) fn number(query: &str) -> Option<f64> {
        let answer = Self::api("query", &[("query", query)]).ok()?;
        answer["result"][0]["value"][1].as_str()?.parse().ok()
    }

    /// The answer of `/api/v1/…` to these parameters.
    pub(crate) fn api(path: &str, parameters: &[(&str, &str)]) -> io::Result<Value> {
        let parameters: Vec<String> = parameters
            .iter()
            .map(|(name, value)| format!("{name}={}", encoded(value)))
            .collect();
        let answer = ask(&format!("/api/v1/{path}?{}", parameters.join("&")))?;
        let (_, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
        let mut answer: Value = serde_json::from_str(body)?;
        match answer["status"].as_str() {
            Some("success") => Ok(answer["data"].take()),
            _ => Err(io::Error::other(format!("{path}: {answer}"))),
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Prometheus' response, with its head.
pub(crate) fn ask(path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    // With HTTP/1.0 the response ends with the connection and isn't chunked.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Encodes a query for a URL.
pub(crate) fn encoded(query: &str) -> String {
    query
        .bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' => char::from(byte).to_string(),
            other => format!("%{other:02X}"),
        })
        .collect()
}

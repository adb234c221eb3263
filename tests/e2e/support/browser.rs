//! Chromium, controlled through `WebDriver` (JSON over HTTP).

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::holds_within;
use serde_json::{Value, json};

use crate::support::cluster::WAIT_TIMEOUT;

/// The port of chromedriver on the loopback interface of the lab's hub.
const PORT: u16 = 9515;
/// Enough for the first start on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

/// The programs that the tests need.
pub(crate) const PROGRAMS: [&str; 2] = ["chromium", "chromedriver"];

/// A browser with one page. It ends on drop.
pub(crate) struct Browser {
    driver: Child,
    session: String,
}

impl Browser {
    /// Starts chromedriver and Chromium in the lab's hub. All their files are in `directory`.
    pub(crate) fn start(directory: &Path) -> Result<Self, Box<dyn Error>> {
        fs::create_dir(directory)?;
        let log = File::create(directory.join("log"))?;
        let driver = Command::new("chromedriver")
            .arg(format!("--port={PORT}"))
            .env("HOME", directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let mut browser = Self {
            driver,
            session: String::new(),
        };
        if !holds_within(TIMEOUT, || send("GET", "/status", &Value::Null).is_ok()) {
            return Err("chromedriver does not answer".into());
        }
        // Chromium cancels its requests when the host gets a new address.
        if !holds_within(WAIT_TIMEOUT, addresses_are_ready) {
            return Err("an IPv6 address is still tentative".into());
        }
        let options = json!({
            "binary": "/usr/bin/chromium",
            "args": [
                "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--disable-quic",
                "--no-first-run", "--disable-background-networking", "--disable-component-update",
                "--disable-sync", "--window-size=1280,900",
                format!("--user-data-dir={}", directory.join("profile").display()),
            ],
            "perfLoggingPrefs": { "enableNetwork": true },
        });
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome",
            "goog:chromeOptions": options,
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" },
        }}});
        let answer = send("POST", "/session", &capabilities)?;
        answer["sessionId"]
            .as_str()
            .ok_or("no session")?
            .clone_into(&mut browser.session);
        Ok(browser)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value, Box<dyn Error>> {
        send("POST", &format!("/session/{}{path}", self.session), body)
    }

    /// Loads a page.
    pub(crate) fn open(&self, url: &str) -> Result<(), Box<dyn Error>> {
        self.post("/url", &json!({ "url": url })).map(drop)
    }

    /// Runs the body of a JavaScript function in the page, and returns its result.
    pub(crate) fn run(&self, script: &str) -> Result<Value, Box<dyn Error>> {
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until a JavaScript expression is true in the page.
    pub(crate) fn wait_for(&self, what: &str, expression: &str) -> Result<(), Box<dyn Error>> {
        let mut last = Value::Null;
        let is_true = holds_within(WAIT_TIMEOUT, || {
            last = self
                .run(&format!("return {expression}"))
                .unwrap_or_else(|e| e.to_string().into());
            last == true
        });
        if is_true {
            Ok(())
        } else {
            Err(format!("waited for {what}; `{expression}` is {last}").into())
        }
    }

    /// Clicks on an element. It must be visible and not covered.
    pub(crate) fn click(&self, selector: &str) -> Result<(), Box<dyn Error>> {
        let element = self.find(selector)?;
        // The edges of the window have the verdict and the result of an action.
        let selector = json!(selector);
        self.run(&format!(
            "document.querySelector({selector}).scrollIntoView({{ block: 'center' }})"
        ))?;
        self.post(&format!("/element/{element}/click"), &json!({}))
            .map(drop)
    }

    /// Types into an element.
    pub(crate) fn write(&self, selector: &str, text: &str) -> Result<(), Box<dyn Error>> {
        let element = self.find(selector)?;
        self.post(
            &format!("/element/{element}/value"),
            &json!({ "text": text }),
        )
        .map(drop)
    }

    fn find(&self, selector: &str) -> Result<String, Box<dyn Error>> {
        let found = self.post(
            "/element",
            &json!({ "using": "css selector", "value": selector }),
        )?;
        let element = found
            .as_object()
            .and_then(|found| found.values().next())
            .and_then(Value::as_str);
        Ok(element.ok_or("no element")?.to_owned())
    }

    /// Level and text of each new console message. Messages about changes of the network are left
    /// out, because the lab's addresses still change when the browser starts.
    pub(crate) fn console(&self) -> Result<Vec<String>, Box<dyn Error>> {
        let log = self.post("/se/log", &json!({ "type": "browser" }))?;
        let entries = log.as_array().cloned().unwrap_or_default();
        let lines = entries
            .iter()
            .map(|entry| format!("{} {}", entry["level"], entry["message"]));
        Ok(lines
            .filter(|line| !line.contains("net::ERR_NETWORK_CHANGED"))
            .collect())
    }

    /// The URLs that the browser has requested since the last call.
    pub(crate) fn requests(&self) -> Result<Vec<String>, Box<dyn Error>> {
        let log = self.post("/se/log", &json!({ "type": "performance" }))?;
        let messages = log.as_array().into_iter().flatten().filter_map(|entry| {
            let message: Value = serde_json::from_str(entry["message"].as_str()?).ok()?;
            (message["message"]["method"] == "Network.requestWillBeSent").then(|| {
                message["message"]["params"]["request"]["url"]
                    .as_str()
                    .map(str::to_owned)
            })?
        });
        Ok(messages.collect())
    }

    /// Runs a command of Chromium's debugging protocol.
    pub(crate) fn devtools(
        &self,
        command: &str,
        parameters: &Value,
    ) -> Result<Value, Box<dyn Error>> {
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": command, "params": parameters }),
        )
    }

    /// Lets the page run for some time.
    pub(crate) fn wait(&self, duration: Duration) -> Result<(), Box<dyn Error>> {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            self.run("return true")?;
            #[expect(clippy::disallowed_methods, reason = "the page runs for a fixed time")]
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Saves the whole page as a PNG file.
    pub(crate) fn screenshot(&self, file: &Path) -> Result<(), Box<dyn Error>> {
        let screenshot = self.devtools(
            "Page.captureScreenshot",
            &json!({ "format": "png", "captureBeyondViewport": true }),
        )?;
        Ok(fs::write(
            file,
            decode_base64(screenshot["data"].as_str().ok_or("no screenshot")?),
        )?)
    }
}

/// Whether duplicate address detection has finished for all IPv6 addresses (RFC 4862, section 5.4).
/// The kernel's fields are address, interface, prefix length, scope, flags and name; numbers are
/// hexadecimal.
fn addresses_are_ready() -> bool {
    const TENTATIVE: u32 = 0x40;
    let Ok(addresses) = fs::read_to_string("/proc/thread-self/net/if_inet6") else {
        return true;
    };
    addresses.lines().all(|line| {
        let flags = line
            .split_whitespace()
            .nth(4)
            .and_then(|flags| u32::from_str_radix(flags, 16).ok());
        flags.is_some_and(|flags| flags & TENTATIVE == 0)
    })
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ends Chromium, which would survive chromedriver.
        let _ = send(
            "DELETE",
            &format!("/session/{}", self.session),
            &Value::Null,
        );
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

/// Sends a request to chromedriver, and returns the value of its reply.
fn send(method: &str, path: &str, body: &Value) -> Result<Value, Box<dyn Error>> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost:{PORT}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    )?;
    let mut reply = Vec::new();
    // It may keep the connection open.
    while complete_body(&reply).is_none() {
        let mut portion = [0; 8 << 10];
        match stream.read(&mut portion)? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            length => reply.extend_from_slice(&portion[..length]),
        }
    }
    let document: Value = serde_json::from_slice(complete_body(&reply).unwrap_or_default())?;
    match document["value"]["error"].as_str() {
        Some(error) => Err(format!("{path}: {error}: {}", document["value"]["message"]).into()),
        None => Ok(document["value"].clone()),
    }
}

/// The body of a reply, if it has arrived completely.
fn complete_body(reply: &[u8]) -> Option<&[u8]> {
    let end = reply.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let head = std::str::from_utf8(&reply[..end])
        .ok()?
        .to_ascii_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok())?;
    reply.get(end..).filter(|body| body.len() >= length)
}

fn decode_base64(text: &str) -> Vec<u8> {
    let digit = |byte: u8| match byte {
        b'A'..=b'Z' => Some(byte - b'A'),
        b'a'..=b'z' => Some(byte - b'a' + 26),
        b'0'..=b'9' => Some(byte - b'0' + 52),
        b'+' => Some(62),
        b'/' => Some(63),
        _ => None,
    };
    let digits: Vec<u8> = text.bytes().filter_map(digit).collect();
    let bytes = digits.chunks(4).flat_map(|four| {
        let word = four
            .iter()
            .fold(0, |word, digit| word << 6 | u32::from(*digit))
            << (6 * (4 - four.len()));
        word.to_be_bytes().into_iter().skip(1).take(four.len() - 1)
    });
    bytes.collect()
}

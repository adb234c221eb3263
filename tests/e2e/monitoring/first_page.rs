//! The output of `chinthe status` in the README, and the screenshots of the same cluster.
//!
//! `CHINTHE_UPDATE_SNAPSHOTS=1 cargo e2e -- first_page` writes the output into the README.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use std::{env, fs};

use chinthe_lab::{ClientPlan, Lab, Node, Sandbox, TARGET, holds_within};

use super::page::{self, PAGE, PICTURES};
use crate::support::browser::Browser;
use crate::support::cluster::{self, Cluster, LONG_HANG_TIMEOUT, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_listed, await_none};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[test_fn!(the_readme_shows_the_status_after_a_power_loss)];

const README: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");

/// The number of requests that the new holder serves.
const REQUESTS: usize = 100;

/// The columns whose cells differ between runs or versions.
const VARYING_COLUMNS: [&str; 3] = ["SINCE", "VERSION", "CONFIG"];

fn the_readme_shows_the_status_after_a_power_loss(sandbox: Sandbox) -> Outcome {
    let readme = fs::read_to_string(README)?;
    let config = guide::block(&readme, "## Install", "toml")
        .with_options("cluster.nodes", "ha3 = '192.168.56.23'")
        .with_options("vip.0.priority", "ha3 = 99")
        + "[admin]\nnode_port = 7781\nnode_access = 'read'\n";
    let builder = cluster::with_file(sandbox, config).nodes(3);
    let lab = builder.hang_timeout(LONG_HANG_TIMEOUT).start()?;
    // The usual client would make the numbers of connections depend on the time.
    let cluster = Cluster { parts: (), lab };
    cluster.await_reported_holder("ha1")?;
    await_none(&cluster.lab, &["ha1", "ha2", "ha3"])?;

    cluster.node("ha1")?.power_off()?;
    let ha3 = cluster.node("ha3")?;
    await_listed(&cluster.lab, "ha3", "member_lost", &["ha1"])?;
    cluster.wait_for("ha2 to hold the VIP", || {
        cluster::holder(ha3).as_deref() == Some("ha2")
    })?;
    for _ in 0..REQUESTS {
        request(&cluster.lab)?;
    }
    cluster.wait_for("ha3 to count the connections of ha2", || {
        status(ha3).is_ok_and(|text| {
            let service = text.lines().find(|line| line.starts_with("myweb "));
            let counts = service.unwrap_or_default().split_whitespace().skip(2);
            counts.eq(["0", &REQUESTS.to_string()])
        })
    })?;

    let shown = guide::block(&readme, "## What a cluster gives you", "text");
    let mut printed = String::new();
    let is_current = holds_within(WAIT_TIMEOUT, || {
        printed = status(ha3).unwrap_or_default();
        stable_words(&printed) == stable_words(shown)
    });
    if env::var_os("CHINTHE_UPDATE_SNAPSHOTS").is_some() {
        fs::write(README, readme.replacen(shown, &printed, 1))?;
    } else {
        assert!(
            is_current,
            "README.md shows another status than this:\n{printed}\n\
             hint: CHINTHE_UPDATE_SNAPSHOTS=1 cargo e2e -- first_page"
        );
    }
    match env::var_os(PICTURES) {
        Some(_) if page::is_installed() => take_pictures(&cluster.lab),
        _ => Ok(()),
    }
}

/// Sends a request to the VIP, and reads the reply. Returns the connection, which the client hasn't
/// closed yet.
fn request(lab: &Lab) -> Result<TcpStream, Box<dyn Error>> {
    let client = lab.machine("client")?.namespace();
    let mut stream = client.within(|| TcpStream::connect_timeout(&TARGET.into(), WAIT_TIMEOUT))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
    Ok(stream)
}

/// The command and its output, without the note `node_late`, which a busy machine causes.
fn status(node: &Node) -> Result<String, Box<dyn Error>> {
    let output = node.command().arg("status").exit_with(&[3])?;
    let mut is_in_note = false;
    let lines = output.split_inclusive('\n').filter(|line| {
        if !line.starts_with("  ") {
            is_in_note = line.starts_with("note: ") && line.contains(" was paused");
        }
        !is_in_note
    });
    Ok(format!(
        "$ sudo chinthe status\n{}",
        lines.collect::<String>()
    ))
}

/// The words of each line of a status, with `*` for the cells of [`VARYING_COLUMNS`].
fn stable_words(status: &str) -> Vec<Vec<&str>> {
    let mut lines = Vec::new();
    for paragraph in status.split("\n\n") {
        // A cell begins at the same offset as the title of its column.
        let titles = paragraph.lines().next().unwrap_or_default();
        let varying = VARYING_COLUMNS.map(|title| titles.find(title));
        for (row, line) in paragraph.lines().enumerate() {
            // The times of a backend differ between runs, too.
            let times = titles.find("FIRST BYTE").filter(|_| line.ends_with(" ms"));
            let line = &line[..times.unwrap_or(line.len())];
            let mut words = Vec::new();
            let mut offset = 0;
            for word in line.split(' ') {
                if row > 0 && varying.contains(&Some(offset)) {
                    words.push("*");
                } else if !word.is_empty() {
                    words.push(word);
                }
                offset += word.len() + 1;
            }
            lines.push(words);
        }
    }
    lines
}

/// Takes the screenshots of the guide, while clients use the VIP.
fn take_pictures(lab: &Lab) -> Outcome {
    let browser = Browser::start(&lab.logs().with_file_name("browser"))?;
    let _client = lab.client(ClientPlan::of(TARGET))?;
    let open_connections: Result<Vec<_>, _> = (0..12).map(|_| request(lab)).collect();
    let _open_connections = open_connections?;
    browser.open(PAGE)?;
    // The plots need some data.
    browser.wait(Duration::from_secs(40))?;
    page::take_pictures(&browser, "page")
}

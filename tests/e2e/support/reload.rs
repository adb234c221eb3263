//! Changes of a running node: another configuration file, another program, a command.

use std::error::Error;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use chinthe_lab::{Lab, LabError, Node};

use crate::support::cluster::{Cluster, backend};
use crate::support::host;
use crate::support::program::Program;

/// Runs `chinthe reload` on `node`. Returns its exit status and output.
pub(crate) fn reload(node: &Node) -> Result<(Option<i32>, String), Box<dyn Error>> {
    let output = node
        .command()
        .arg("reload")
        .arg("--config")
        .arg(node.config())
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

/// Replaces the file of `node` and reloads it. Returns the output.
pub(crate) fn change(node: &Node, config: &str) -> Result<String, Box<dyn Error>> {
    fs::write(node.config(), config)?;
    host::prepare(node)?;
    match reload(node)? {
        (Some(0), said) => Ok(said),
        (status, said) => Err(format!("{status:?}: {said}").into()),
    }
}

/// Replaces the file of `node` by one that causes an outage or cuts clients off, and reloads it with `--force`.
pub(crate) fn force(node: &Node, config: &str) -> Result<String, Box<dyn Error>> {
    fs::write(node.config(), config)?;
    host::prepare(node)?;
    Ok(node.command().args(["reload", "--force"]).succeed()?)
}

/// The text of the configuration file of `node`.
pub(crate) fn file(node: &Node) -> Result<String, Box<dyn Error>> {
    Ok(fs::read_to_string(node.config())?)
}

/// The configuration digest in the status of `node`.
pub(crate) fn digest(node: &Node) -> Result<String, LabError> {
    let status = node.status()?;
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let own = members.iter().find(|member| member["self"] == true);
    Ok(own
        .and_then(|own| own["config"].as_str())
        .unwrap_or_default()
        .to_owned())
}

pub(crate) fn term(node: &Node) -> Result<u64, LabError> {
    let status = node.status()?;
    let vip = status["vips"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|vip| vip["name"] == "vi_1");
    Ok(vip
        .and_then(|vip| vip["term"].as_u64())
        .expect("the status has the term of vi_1"))
}

pub(crate) fn shows(node: &Node, web: &str, health: &str) -> bool {
    backend(node, web).is_ok_and(|backend| backend["health"] == health)
}

/// Waits until both backends are up and ha1 serves them.
pub(crate) fn ready(cluster: &Cluster) -> Result<(), LabError> {
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("both backends to be up", || {
        ["web1", "web2"]
            .into_iter()
            .all(|web| shows(ha1, web, "up"))
    })
}

/// Waits for so many answers to requests after `since`. No request may fail.
pub(crate) fn answers(
    cluster: &Cluster,
    since: Instant,
    enough: u64,
) -> Result<[u64; 2], LabError> {
    let tally = || cluster.client.tally(since);
    cluster.wait_for("the client's answers", || tally().answered() >= enough)?;
    let tally = tally();
    assert_eq!(tally.failed(), 0, "{tally:?}");
    Ok(["web1", "web2"].map(|web| tally.answers.get(web).copied().unwrap_or_default()))
}

/// The path by which the nodes are started: a link in the sandbox.
pub(crate) const INSTALLED: &str = "/run/installed";

pub(crate) fn install(program: impl AsRef<Path>) -> std::io::Result<()> {
    symlink(program, "/run/installed.new")?;
    fs::rename("/run/installed.new", INSTALLED)
}

/// Runs a command on ha1, which must succeed.
pub(crate) fn tell(lab: &Lab, words: &[&str]) -> Result<(), LabError> {
    lab.node("ha1")?.command().args(words).succeed().map(drop)
}

/// The binary of the previous release. Without one, the test is reported as skipped.
pub(crate) fn previous_release() -> Option<std::ffi::OsString> {
    let previous = std::env::var_os("CHINTHE_PREVIOUS");
    if previous.is_none() {
        println!("skipped: CHINTHE_PREVIOUS names no binary; `tests/run --long` sets it");
    }
    previous
}

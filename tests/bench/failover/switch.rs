//! Drops all or some packets between the nodes, with nft(8) in the network namespace of the switch.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use chinthe_lab::LabError;

/// Drops all packets between `node` and `others`. Other machines are not affected.
pub(crate) fn cut_off(node: &str, others: &[&str]) -> Result<(), LabError> {
    let others = set(others);
    apply(&format!(
        "iifname \"{node}\" oifname {others} drop; iifname {others} oifname \"{node}\" drop"
    ))
}

/// Drops so many per cent of the packets between `nodes`, independently for each receiver.
pub(crate) fn lose(nodes: &[&str], percent: u8) -> Result<(), LabError> {
    let nodes = set(nodes);
    apply(&format!(
        "iifname {nodes} oifname {nodes} numgen random mod 100 < {percent} drop"
    ))
}

/// Removes all rules.
pub(crate) fn heal() -> Result<(), LabError> {
    nft("delete table bridge faults\n")
}

fn apply(rules: &str) -> Result<(), LabError> {
    nft(&format!(
        "table bridge faults {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}\n"
    ))
}

fn set(names: &[&str]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("\"{name}\"")).collect();
    format!("{{ {} }}", names.join(", "))
}

fn nft(script: &str) -> Result<(), LabError> {
    let failed = |source| LabError::System {
        doing: "change the switch's rules by nft".into(),
        source,
    };
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(script.as_bytes()).map_err(failed)?;
    }
    let status = child.wait().map_err(failed)?;
    if status.success() {
        Ok(())
    } else {
        Err(failed(io::Error::other(format!("nft: {status}\n{script}"))))
    }
}

//! Lists and changes the nftables rules of a machine.

use std::error::Error;
use std::fs;

use chinthe_lab::{Lab, Machine, Node};

use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::scene::{Scene, WAIT_TIMEOUT};

/// Runs nft(8), which has to succeed. Returns its output.
pub(crate) fn nft(machine: &Machine, words: &[&str]) -> Result<String, Box<dyn Error>> {
    let output = machine.command("nft").args(words).output()?;
    assert!(
        output.status.success(),
        "{words:?}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

pub(crate) fn await_table(scene: &Scene, node: &Node, table: &str) -> Outcome {
    let is_listed =
        || nft(node.machine(), &["list", "tables"]).is_ok_and(|all| all.contains(table));
    Ok(scene.lab.wait_for(table, WAIT_TIMEOUT, is_listed)?)
}

/// Lists the node's rules in both formats, and saves them as a firewall file. nft(8) has to accept
/// that on the node, and on a machine where chinthe does not run. Returns the path.
pub(crate) fn save_rules(lab: &Lab, node: &Node) -> Result<String, Box<dyn Error>> {
    // nft 1.0.6 frees the name of a table's only flag before it prints it. With this setting, the
    // next string gets that memory.
    let mut json = node.machine().command("nft");
    json.env("GLIBC_TUNABLES", "glibc.malloc.tcache_count=65535")
        .args(["--json", "list", "ruleset"]);
    serde_json::from_str::<serde_json::Value>(&json.succeed()?)?;
    let listing = nft(node.machine(), &["list", "ruleset"])?;
    let path = node.config().with_extension("nft").display().to_string();
    for text in [listing.clone(), format!("flush ruleset\n{listing}")] {
        fs::write(&path, text)?;
        for machine in [node.machine(), lab.machine("web1")?] {
            nft(machine, &["--check", "--file", &path])?;
        }
    }
    Ok(path)
}

/// Lets a machine drop the packets that `condition` describes, at a hook of its firewall.
pub(crate) fn drop_packets(machine: &Machine, hook: &str, condition: &str) -> Outcome {
    let chain =
        format!("chain drops {{ type filter hook {hook} priority -10; {condition} drop; }}");
    machine
        .command("nft")
        .arg(format!("table inet fault {{ {chain}; }}"))
        .succeed()?;
    Ok(())
}

/// Undoes [`drop_packets`].
pub(crate) fn accept_packets(machine: &Machine) -> Outcome {
    machine
        .command("nft")
        .arg("delete table inet fault")
        .succeed()?;
    Ok(())
}

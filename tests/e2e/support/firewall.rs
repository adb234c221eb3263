//! Lists and changes the nftables rules of a machine.

use std::error::Error;
use std::fs;

use chinthe_core::Mac;
use chinthe_lab::{Lab, Machine, Node};

use crate::support::cluster::{Cluster, WAIT_TIMEOUT, holder};
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;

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

pub(crate) fn await_table(cluster: &Cluster, node: &Node, table: &str) -> Outcome {
    let is_listed =
        || nft(node.machine(), &["list", "tables"]).is_ok_and(|all| all.contains(table));
    Ok(cluster.wait_for(table, is_listed)?)
}

/// Waits until the holder's kernel spreads new connections over exactly these nodes, which are in
/// the lab's order. The status has the shares earlier, because the guard installs them afterwards.
pub(crate) fn await_spreading(lab: &Lab, names: &[impl AsRef<str>]) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    let observer = lab.node(names[0])?;
    let is_spreading = || {
        let holder = holder(observer).and_then(|name| lab.node(&name).ok());
        holder.is_some_and(|holder| spreading_targets(lab, holder).as_ref() == Some(&names))
    };
    let what = format!("the holder to spread over {names:?}");
    Ok(lab.wait_for(&what, WAIT_TIMEOUT, is_spreading)?)
}

/// The nodes that have buckets in the holder's spreading rule. `None` if nft(8) fails.
fn spreading_targets<'a>(lab: &'a Lab, holder: &'a Node) -> Option<Vec<&'a str>> {
    let mut list = holder.machine().command("nft");
    let ruleset = list.args(["list", "ruleset", "netdev"]).succeed().ok()?;
    let Some(rule) = ruleset.lines().find(|line| line.contains("jhash")) else {
        return Some(vec![holder.name()]);
    };
    let mut words = rule.split(' ').skip_while(|word| *word != "mod");
    let buckets: usize = words.nth(1)?.parse().ok()?;
    // The rule's map leaves the holder's own buckets out.
    let has_own_bucket = rule.matches(" : ").count() < buckets;
    let has_bucket = |node: &&Node| {
        let is_in_map = rule.contains(&Mac(node.machine().mac()).to_string());
        is_in_map || node.name() == holder.name() && has_own_bucket
    };
    let targets = lab.nodes().iter().filter(has_bucket);
    Some(targets.map(Node::name).collect())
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

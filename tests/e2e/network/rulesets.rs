//! Compares the nftables rules of each mode with the listings in `rulesets/`, so that a diff shows
//! each change.
//!
//! `CHINTHE_UPDATE_SNAPSHOTS=1 cargo e2e -- rulesets --include-ignored` writes the files.

use std::path::Path;
use std::{env, fs};

use chinthe_lab::{ConfigSource, Lab, Node, Sandbox, holds_within};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::racks::Speaker;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_holder_has_the_listed_rules_at_rest_and_while_it_drains).rewrites_packets(),
    test_fn!(active_all_has_the_listed_rules).rewrites_packets(),
    test_fn!(a_routed_vip_has_the_listed_rules)
        .rewrites_packets()
        .long(),
    test_fn!(kernel_forwarding_has_the_listed_rules),
    test_fn!(a_shared_port_has_the_listed_rules).long(),
];

const GUIDE: &str = include_str!("../../../config/guide/host.md");

fn active_all_has_the_listed_rules(sandbox: Sandbox) -> Outcome {
    all_nodes(sandbox, None, "active-all")
}

fn a_routed_vip_has_the_listed_rules(sandbox: Sandbox) -> Outcome {
    all_nodes(sandbox, Some(Speaker::Bird), "routed")
}

/// The version of nft(8) that has written the files: Debian 12's. Others print some expressions
/// differently.
const NFT_VERSION: &str = "v1.0.6";

/// The listing of chinthe's tables, without set elements and without what depends on the kernel. A
/// spare table has only its head, because its rules are those of the table before it.
fn listing(node: &Node) -> String {
    let text = node
        .machine()
        .command("nft")
        .args(["--terse", "list", "ruleset"])
        .succeed()
        .expect("nft works");
    let mut tables: Vec<&str> = text.split_terminator("\n}\n").collect();
    tables.retain(|table| {
        table
            .split(' ')
            .nth(2)
            .is_some_and(|name| name.starts_with("chinthe"))
    });
    tables.sort_unstable();
    tables.into_iter().map(normalize).collect()
}

fn normalize(table: &str) -> String {
    // The head, and then each set and each chain.
    let mut blocks = vec![String::new()];
    for line in table
        .lines()
        .filter(|line| !["", "size 65535"].contains(&line.trim()))
    {
        if line.starts_with('\t') && line.ends_with(" {") {
            blocks.push(String::new());
        }
        let last = blocks.len() - 1;
        blocks[last] += &(without_host_details(line) + "\n");
    }
    if table.contains("_spare ") {
        blocks.truncate(1);
    }
    // The order of the sets depends on earlier states of the table.
    blocks[1..].sort_by_key(|block| {
        if block.starts_with("\tchain") {
            (1, String::new())
        } else {
            (0, block.clone())
        }
    });
    blocks.concat() + "}\n"
}

/// Shortens the list of all interfaces, the maps with their indexes, and the buckets of
/// `active = "all"`.
fn without_host_details(line: &str) -> String {
    let mut line = line.to_owned();
    for (before, after) in [
        ("gress device", " priority"),
        ("daddr map {", "}"),
        ("seed 0x1e64 map {", "}"),
    ] {
        if let Some((start, rest)) = line.split_once(before)
            && let Some((_, end)) = rest.split_once(after)
        {
            line = format!("{start}{before} … {}{end}", after.trim_start());
        }
    }
    line
}

fn check(lab: &Lab, node: &str, name: &str) -> Outcome {
    let node = lab.node(node)?;
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/e2e/network/rulesets/{name}.nft"));
    let expected = fs::read_to_string(&path).unwrap_or_default();
    // The rules follow the status after a moment.
    holds_within(WAIT_TIMEOUT / 2, || listing(node) == expected);
    let found = listing(node);
    let lines: Vec<&str> = found.lines().map(str::trim).collect();
    assert!(!lines.is_empty(), "the node has no tables");
    for (at, line) in lines
        .iter()
        .enumerate()
        .filter(|(_, line)| line.starts_with("table ") || line.starts_with("chain "))
    {
        assert!(
            lines[at..]
                .iter()
                .take(3)
                .any(|line| line.starts_with("comment ")),
            "`{line}` has no comment"
        );
    }
    if env::var_os("CHINTHE_UPDATE_SNAPSHOTS").is_some() {
        return Ok(fs::write(path, found)?);
    }
    if !node
        .machine()
        .command("nft")
        .arg("--version")
        .succeed()?
        .contains(NFT_VERSION)
    {
        println!("skipped: the comparison with {name}.nft needs nft {NFT_VERSION}");
        return Ok(());
    }
    let difference = found
        .lines()
        .zip(expected.lines())
        .find(|(found, expected)| found != expected);
    assert!(
        found == expected,
        "the rules differ from {name}.nft: {difference:?}"
    );
    Ok(())
}

fn the_holder_has_the_listed_rules_at_rest_and_while_it_drains(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let Some(cluster) = Cluster::behind_router(sandbox, 2, None, 1500, "")? else {
        return Ok(());
    };
    cluster.lab.nodes().iter().try_for_each(Node::start)?;
    cluster.await_holder(1)?;
    cluster.await_well()?;
    cluster.wait_for("the end of the draining", || {
        !listing(cluster.ha(1)).contains("the ring")
    })?;
    check(&cluster.lab, "ha1", "holder")?;
    let example = |language| guide::block(GUIDE, "## See what chinthe has added", language);
    let output = guide::run(cluster.ha(1).machine(), example("sh"))?;
    guide::assert_printed(example("text"), &output);
    let _open = cluster.connect(2)?;
    cluster.tell(1, "move vi_1 ha2")?;
    cluster.await_holder(2)?;
    cluster.wait_for("the ring", || listing(cluster.ha(1)).contains("the ring"))?;
    check(&cluster.lab, "ha1", "draining")
}

fn all_nodes(sandbox: Sandbox, speaker: Option<Speaker>, name: &str) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let Some(cluster) = Cluster::start_active(sandbox, speaker)? else {
        return Ok(());
    };
    check(&cluster.lab, "ha1", name)
}

fn kernel_forwarding_has_the_listed_rules(sandbox: Sandbox) -> Outcome {
    one_node(sandbox, ConfigSource::Kernel, "kernel")
}

fn a_shared_port_has_the_listed_rules(sandbox: Sandbox) -> Outcome {
    let text = DEFAULT_CONFIG.with_options("service.0", "share_port = true");
    one_node(sandbox, ConfigSource::Text(text), "shared-port")
}

fn one_node(sandbox: Sandbox, config: ConfigSource, name: &str) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1).config(config))?;
    check(&cluster.lab, "ha1", name)
}

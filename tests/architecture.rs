//! Rules for the structure of `src/` that the compiler doesn't check. `src/README.md` has the map.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Libraries for HTTP, TLS, DNS and gossip.
const NETWORK_LIBRARIES: [&str; 6] = [
    "chitchat",
    "hickory-resolver",
    "http",
    "hyper",
    "ring",
    "rustls",
];

/// File names without a meaning.
const NAMELESS: [&str; 6] = ["utils", "util", "common", "helpers", "helper", "types"];

/// The names of the crates in the program that `package` needs, down to `depth` levels.
fn dependencies(package: &str, depth: u8) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--offline",
            "--edges",
            "normal",
            "--prefix",
            "none",
            "--package",
            package,
        ])
        .args(["--depth", &depth.to_string()])
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines()
        .skip(1)
        .filter_map(|line| line.split(' ').next().map(str::to_owned))
        .collect()
}

/// All Rust files below `directory`.
fn sources(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .expect("a directory")
        .map(|entry| entry.expect("an entry").path());
    let files = paths.flat_map(|path| {
        if path.is_dir() {
            sources(&path)
        } else {
            vec![path]
        }
    });
    files
        .filter(|path| path.extension().is_some_and(|ending| ending == "rs"))
        .collect()
}

#[test]
fn the_crate_with_privileges_depends_on_no_http_tls_or_gossip() {
    let privileged = dependencies("chinthe-privileged", u8::MAX);
    let daemon = dependencies("chinthe-node", u8::MAX);
    for library in NETWORK_LIBRARIES {
        assert!(
            daemon.contains(library),
            "the program no longer has `{library}`: update this test"
        );
        assert!(
            !privileged.contains(library),
            "the crate with privileges depends on `{library}`"
        );
    }
}

#[test]
fn the_core_depends_only_on_libraries_without_io() {
    let allowed = ["serde", "strum"].map(str::to_owned).into();
    let used = dependencies("chinthe-core", 1);
    assert!(!used.is_empty() && used.is_subset(&allowed), "{used:?}");
}

#[test]
fn every_file_has_a_description_and_a_name_with_a_meaning() {
    let files = sources(Path::new("src"));
    assert!(!files.is_empty());
    for path in files {
        let text = fs::read_to_string(&path).expect("source is UTF-8 text");
        assert!(
            text.starts_with("//! "),
            "{} doesn't begin with a `//!` line that describes it",
            path.display()
        );
        let name = path.with_extension("");
        let is_nameless = name
            .iter()
            .any(|part| NAMELESS.iter().any(|word| part == *word));
        assert!(
            !is_nameless,
            "{}: put the code where it is used",
            path.display()
        );
    }
}

#[test]
fn the_modules_of_the_node_import_only_from_earlier_ones() {
    assert_imports_point_one_way("src/node/lib.rs", "crate::");
}

#[test]
fn the_modules_of_the_core_import_only_from_earlier_ones() {
    assert_imports_point_one_way("src/core/lib.rs", "crate::");
}

#[test]
fn the_modules_of_the_proxy_import_only_from_earlier_ones() {
    assert_imports_point_one_way("src/proxy/lib.rs", "crate::");
}

#[test]
fn the_modules_of_the_guard_import_only_from_earlier_ones() {
    assert_imports_point_one_way("src/privileged/guard/mod.rs", "crate::guard::");
}

/// The order of the modules is that of their root file, and their paths begin with `prefix`. Tests
/// and links in comments don't count.
fn assert_imports_point_one_way(root_file: &str, prefix: &str) {
    let root_file = Path::new(root_file);
    let directory = root_file.parent().expect("a file in a directory");
    let root = fs::read_to_string(root_file).expect("the root file");
    let lines = root.lines().map(|line| {
        line.trim_start_matches("pub ")
            .trim_start_matches("pub(crate) ")
    });
    let order: Vec<&str> = lines
        .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'))
        .collect();
    for path in sources(directory) {
        let name = path.with_extension("");
        if path == root_file || name.iter().any(|part| part == "tests") {
            continue;
        }
        let name = name.strip_prefix(directory).expect("a path below the root");
        let module = name.iter().next().expect("a path below the root");
        let rank = order
            .iter()
            .position(|known| module == *known)
            .expect("a module of the root file");
        let text = fs::read_to_string(&path).expect("source is UTF-8 text");
        let depth = name.iter().count() - usize::from(name.ends_with("mod"));
        assert!(
            !(depth == 1 && text.contains("\nuse super::")),
            "{} imports from the root file",
            path.display()
        );
        let code = text.lines().take_while(|line| *line != "mod tests {");
        let code = code.filter(|line| !line.trim_start().starts_with("//"));
        for rest in code.flat_map(|line| line.split(prefix).skip(1)) {
            let used = rest
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .next()
                .unwrap_or_default();
            assert!(
                order[..=rank].contains(&used),
                "{} imports `{prefix}{used}`",
                path.display()
            );
        }
    }
}

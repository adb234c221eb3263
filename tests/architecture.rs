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
    let daemon = dependencies("chinthe-daemon", u8::MAX);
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
fn the_core_and_the_election_depend_only_on_libraries_without_io() {
    let allowed = [
        "chinthe-election",
        "chinthe-model",
        "ipnet",
        "serde",
        "strum",
    ]
    .map(str::to_owned)
    .into();
    for package in ["chinthe-core", "chinthe-election", "chinthe-model"] {
        let used = dependencies(package, 1);
        assert!(!used.is_empty() && used.is_subset(&allowed), "{used:?}");
    }
}

#[test]
fn the_crates_that_carry_out_decisions_do_not_depend_on_the_core() {
    for name in ["config", "wire", "proxy", "health", "privileged"] {
        let used = dependencies(&format!("chinthe-{name}"), u8::MAX);
        assert!(used.contains("chinthe-model"), "{name}: {used:?}");
        assert!(!used.contains("chinthe-core"), "{name} depends on the core");
    }
}

#[test]
fn the_reload_depends_on_no_crate_that_waits_or_logs() {
    let used = dependencies("chinthe-reload", u8::MAX);
    assert!(used.contains("chinthe-config"), "{used:?}");
    for name in ["tokio", "mio", "tracing"] {
        assert!(!used.contains(name), "the reload depends on `{name}`");
    }
}

#[test]
fn the_election_knows_no_backend() {
    for path in sources(Path::new("src/election")) {
        let text = fs::read_to_string(&path).expect("source is UTF-8 text");
        let knows = text.to_lowercase().contains("backend");
        assert!(!knows, "{} names a backend", path.display());
    }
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
fn each_path_on_the_map_and_in_the_pages_of_the_crates_can_be_opened_from_the_top_of_the_repository()
 {
    let directories = sources(Path::new("src")).into_iter();
    let pages: BTreeSet<_> = directories
        .map(|file| file.with_file_name("README.md"))
        .collect();
    let pages = pages.into_iter().chain(["src/TERMS.md".into()]);
    let map: String = pages
        .filter_map(|page| fs::read_to_string(page).ok())
        .collect();
    let inline_code = map
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    let paths: Vec<&str> = inline_code
        .filter(|code| is_repository_path(code))
        .collect();
    assert!(paths.len() > 100, "only {} found", paths.len());
    let missing: Vec<&str> = paths
        .into_iter()
        .filter(|path| !Path::new(path).exists())
        .collect();
    assert!(missing.is_empty(), "the pages name {missing:#?}");
}

/// Whether inline code is a path from the top of the repository.
fn is_repository_path(code: &str) -> bool {
    let tops = ["src/", "tests/", "config/", "dashboards/"];
    tops.iter().any(|top| code.starts_with(top)) && !code.contains(' ')
}

#[test]
fn the_modules_of_each_crate_with_directories_import_only_from_earlier_ones() {
    let is_root = |path: &PathBuf| path.ends_with("lib.rs");
    let has_directories = |root: &PathBuf| {
        let mut modules = declared_modules(root).into_iter();
        modules.any(|module| root.with_file_name(module).is_dir())
    };
    let files = sources(Path::new("src")).into_iter();
    let roots: Vec<PathBuf> = files.filter(is_root).filter(has_directories).collect();
    assert!(roots.contains(&"src/core/lib.rs".into()), "{roots:?}");
    let wrong = roots.iter().flat_map(|root| wrong_imports(root, &[]));
    assert_none(&wrong.collect::<Vec<_>>());
}

#[test]
fn the_modules_of_the_guard_import_only_from_earlier_ones() {
    let root = Path::new("src/privileged/guard/mod.rs");
    assert_none(&wrong_imports(root, &["guard"]));
}

#[test]
fn the_modules_of_the_status_import_only_from_earlier_ones() {
    for root in [
        &["status"][..],
        &["status", "problems"],
        &["status", "search"],
    ] {
        let file = format!("src/report/{}/mod.rs", root.join("/"));
        assert_none(&wrong_imports(Path::new(&file), root));
    }
}

#[test]
fn an_import_is_found_in_each_of_its_spellings() {
    for (code, expected) in [
        ("use crate::{a, b::{C, d as e}};", "a b::C b::d"),
        ("use crate::{\n    a::*,\n    b,\n};", "a::* b"),
        ("let value = crate::ReExport::new();", "ReExport::new"),
        ("for x in super::super::a::all() {}", "a::all"),
        ("use super::{B, super::a};", "directory::B a"),
        ("use self::super::super::a;", "a"),
        ("use crate as root; use crate::a;", " a"),
        ("pub(crate) struct A(pub(in super::super) u8);", ""),
        ("/// [`crate::A`]\nmod tests {\n    use crate::A;\n}", ""),
    ] {
        let paths = imports(code, &["directory", "file"]);
        let paths: Vec<String> = paths.iter().map(|path| path.join("::")).collect();
        assert_eq!(paths.join(" "), expected, "{code}");
    }
}

fn assert_none(wrong_imports: &[String]) {
    assert!(
        wrong_imports.is_empty(),
        "a module may import only from those that its root file declares before it, and not from that file:\n{}",
        wrong_imports.join("\n")
    );
}

/// The modules with files of their own that `root_file` declares, in its order, without tests.
fn declared_modules(root_file: &Path) -> Vec<String> {
    let text = fs::read_to_string(root_file).expect("the root file");
    let words = tokens(&text);
    let names = words.windows(3).filter_map(|words| match words {
        ["mod", name, ";"] if *name != "tests" => Some((*name).to_owned()),
        _ => None,
    });
    names.collect()
}

/// Describes each import by which a module of `root_file` uses a later module, or that file itself.
/// `root` is the path of that file's module in its crate.
fn wrong_imports(root_file: &Path, root: &[&str]) -> Vec<String> {
    let directory = root_file.parent().expect("a file in a directory");
    let order = declared_modules(root_file);
    let mut wrong = Vec::new();
    for file in sources(directory) {
        let name = file.with_extension("");
        let name = name.strip_prefix(directory).expect("a path below the root");
        let parts = name.iter().filter_map(|part| part.to_str());
        let parts: Vec<&str> = parts.filter(|part| *part != "mod").collect();
        let is_own = |module: &String| parts.first() == Some(&module.as_str());
        let rank = order.iter().position(is_own);
        // The root file, tests and the files of other crates have no place in the order.
        let mut between = file.ancestors().take_while(|above| *above != directory);
        let is_other_crate = between.any(|above| above.join("Cargo.toml").exists());
        let Some(rank) = rank.filter(|_| !is_other_crate && !parts.contains(&"tests")) else {
            continue;
        };
        let is_allowed = |used: &&str| order[..=rank].iter().any(|module| module == used);
        let text = fs::read_to_string(&file).expect("source is UTF-8 text");
        for path in imports(&text, &[root, &parts].concat()) {
            let below_root = path.strip_prefix(root);
            if below_root.is_some_and(|path| !path.first().is_some_and(is_allowed)) {
                wrong.push(format!("{}: crate::{}", file.display(), path.join("::")));
            }
        }
    }
    wrong
}

/// The words and punctuation marks of a file, without comment lines and without its unit tests.
fn tokens(text: &str) -> Vec<&str> {
    let is_letter = |c: char| c.is_alphanumeric() || c == '_';
    let code = text
        .lines()
        .take_while(|line| !line.ends_with("mod tests {"))
        .map(str::trim)
        .filter(|line| !line.starts_with("//"));
    let mut tokens = Vec::new();
    for mut rest in code {
        while let Some(first) = rest.chars().next() {
            let length = match first {
                _ if rest.starts_with("::") => 2,
                _ if is_letter(first) => rest.find(|c| !is_letter(c)).unwrap_or(rest.len()),
                _ => first.len_utf8(),
            };
            tokens.push(&rest[..length]);
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

/// The paths into its own crate that the file of `module` has, each from the root of the crate.
fn imports<'a>(text: &'a str, module: &[&'a str]) -> Vec<Vec<&'a str>> {
    let tokens = tokens(text);
    let mut paths = Vec::new();
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        rest = match rest {
            ["pub", "(", ..] => {
                let end = rest.iter().position(|token| *token == ")");
                &rest[end.unwrap_or(rest.len())..]
            }
            ["crate" | "super" | "self", "::", ..] | ["crate" | "super", "as", ..] => {
                read_paths(rest, module.to_vec(), &mut paths)
            }
            _ => &rest[1..],
        };
    }
    paths
}

/// Continues `path` with the first of `tokens`, and adds the result to `paths`: one for each item
/// in braces. Returns the remaining tokens.
fn read_paths<'t, 'a>(
    tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    paths: &mut Vec<Vec<&'a str>>,
) -> &'t [&'a str] {
    let (first, mut rest) = tokens.split_first().expect("a complete path");
    match *first {
        "{" => loop {
            rest = match rest {
                ["}", after @ ..] => return after,
                [",", after @ ..] | ["as", _, after @ ..] => after,
                _ => read_paths(rest, path.clone(), paths),
            };
        },
        "crate" => path.clear(),
        "super" => path.truncate(path.len().saturating_sub(1)),
        "self" => {}
        name => path.push(name),
    }
    if let ["::", after @ ..] = rest {
        return read_paths(after, path, paths);
    }
    paths.push(path);
    rest
}

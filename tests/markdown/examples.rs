//! The examples that tests take from the pages. Most of these tests are long, so they would notice
//! a renamed heading late.

use std::fs;
use std::path::{Path, PathBuf};

/// A code block that a test takes.
#[derive(Debug)]
pub(crate) struct Example {
    /// The pages that the test reads.
    pages: Vec<String>,
    /// The heading or other text before the block.
    after: String,
    /// The block's language; empty for any.
    language: String,
}

impl Example {
    /// The examples of `tests/scripts/package`, `tests/scripts/ansible.sh` and the end-to-end tests.
    pub(crate) fn all() -> Vec<Self> {
        let read = |path: &Path| fs::read_to_string(path).expect("the test is text");
        let scripts =
            ["tests/scripts/package", "tests/scripts/ansible.sh"].map(|path| read(Path::new(path)));
        let mut examples: Vec<Self> = scripts.iter().flat_map(|text| of_script(text)).collect();
        let mut paths = vec![PathBuf::from("tests/e2e")];
        while let Some(path) = paths.pop() {
            if let Ok(entries) = fs::read_dir(&path) {
                paths.extend(entries.map(|entry| entry.expect("it is readable").path()));
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                examples.extend(of_rust(&read(&path)));
            }
        }
        examples
    }

    /// Whether one of the pages has the block, before the next heading.
    pub(crate) fn exists(&self) -> bool {
        self.pages.iter().any(|path| {
            let page = fs::read_to_string(path).unwrap_or_default();
            let rest = page.split_once(&self.after).unwrap_or_default().1;
            let section = rest.split("\n##").next().unwrap_or_default();
            section.contains(&format!("```{}", self.language))
        })
    }
}

/// Finds `follow PAGE HEADING`, `sh_blocks PAGE HEADING` and `task HEADING`. A variable stands for
/// the page that was last assigned to `guide` or `GUIDE`.
fn of_script(script: &str) -> Vec<Example> {
    let mut examples = Vec::new();
    let mut guide = "";
    for line in script.lines().filter(|line| !line.trim().starts_with('#')) {
        let assigned = ["guide=", "GUIDE=$PWD/"].map(|name| line.split_once(name));
        if let Some((_, rest)) = assigned.into_iter().flatten().next() {
            guide = rest.split(' ').next().unwrap_or_default();
        }
        let calls = ["follow ", "sh_blocks "].map(|name| line.split_once(name)?.1.split_once(' '));
        let task = line.trim().strip_prefix("task ").map(|rest| ("$", rest));
        for (page, rest) in calls.into_iter().chain([task]).flatten() {
            let heading = match rest.strip_prefix('\'') {
                Some(quoted) => quoted.split('\'').next(),
                None => rest.split([' ', ')']).next(),
            };
            // The definitions of these functions pass their own arguments on.
            if let Some(heading) = heading.filter(|heading| !heading.contains('$')) {
                examples.push(Example {
                    pages: vec![if page.contains('$') { guide } else { page }.to_owned()],
                    after: format!("## {heading}\n"),
                    language: "sh".into(),
                });
            }
        }
    }
    examples
}

/// Finds `guide::block(PAGE, AFTER, LANGUAGE)`, and the calls that name a heading of a script.
fn of_rust(source: &str) -> Vec<Example> {
    if !source.contains("guide::block(") {
        return Vec::new();
    }
    let is_page = |text: &&str| Path::new(text).extension().is_some_and(|end| end == "md");
    let pages = source.split('"').filter(is_page);
    let pages: Vec<String> = pages
        .map(|path| path.trim_start_matches(['.', '/']).to_owned())
        .collect();
    let section = source.split("const SECTION: &str = ").nth(1);
    let section = section.and_then(|rest| rest.split(';').next());
    let source = source.replace("SECTION", section.unwrap_or_default());
    let mut examples = Vec::new();
    for line in source.lines() {
        let strings = |call: &str| -> Vec<&str> {
            let arguments = line.split_once(call).unwrap_or_default().1;
            let strings = arguments.split('"').skip(1).step_by(2);
            strings.filter(|text| !is_page(text)).collect()
        };
        let headings = [strings("follow(lab, "), strings(" commands(")].concat();
        let (after, language) = match (&strings("guide::block(")[..], &headings[..]) {
            ([after, rest @ ..], _) if !after.contains('{') => (
                (*after).to_owned(),
                rest.first().copied().unwrap_or_default(),
            ),
            (_, [heading]) => (format!("# {heading}\n"), "sh"),
            _ => continue,
        };
        examples.push(Example {
            pages: pages.clone(),
            after,
            language: language.to_owned(),
        });
    }
    examples
}

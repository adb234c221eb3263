//! The Markdown files of the repository, and their parts: code, links and headings.

pub(crate) mod examples;
pub(crate) mod shell;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A Markdown file.
pub(crate) struct Page {
    /// From the top directory.
    pub(crate) path: PathBuf,
    /// The text outside of code blocks.
    prose: String,
    /// The language and the text of each code block, without its indentation.
    blocks: Vec<(String, String)>,
}

impl Page {
    /// All pages, except those in the directories of builds and of other programs.
    pub(crate) fn all() -> Vec<Self> {
        let mut pages = Vec::new();
        let mut directories = vec![PathBuf::from(".")];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).expect("the directory is readable") {
                let entry = entry.expect("the directory is readable");
                let path = entry.path();
                let name = entry.file_name().to_string_lossy().into_owned();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    let is_hidden = name.starts_with('.') && name != ".github";
                    let is_built = name == "target" || path.join("CACHEDIR.TAG").exists();
                    if !is_hidden && !is_built && name != "node_modules" {
                        directories.push(path);
                    }
                } else if path.extension().is_some_and(|ending| ending == "md") {
                    let text = fs::read_to_string(&path).expect("the page is text");
                    pages.push(Self::new(
                        path.strip_prefix(".").expect("it is below the top"),
                        &text,
                    ));
                }
            }
        }
        pages
    }

    pub(crate) fn new(path: &Path, text: &str) -> Self {
        let mut page = Self {
            path: path.to_owned(),
            prose: String::new(),
            blocks: Vec::new(),
        };
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            match line.trim_start().strip_prefix("```") {
                Some(language) => {
                    let block = lines
                        .by_ref()
                        .map(str::trim)
                        .take_while(|line| *line != "```");
                    page.blocks
                        .push((language.to_owned(), block.collect::<Vec<_>>().join("\n")));
                }
                None => page.prose.push_str(line),
            }
            page.prose.push('\n');
        }
        page
    }

    /// The code blocks in one of these languages.
    pub(crate) fn blocks(&self, languages: &[&str]) -> Vec<&str> {
        let blocks = self
            .blocks
            .iter()
            .filter(|(language, _)| languages.contains(&&**language));
        blocks.map(|(_, text)| &**text).collect()
    }

    /// The code within sentences and tables, each on one line.
    pub(crate) fn inline_code(&self) -> impl Iterator<Item = String> {
        let pieces = self
            .prose
            .split("\n\n")
            .flat_map(|paragraph| paragraph.split('`').skip(1).step_by(2));
        pieces.map(|code| code.replace('\n', " ").replace("\\|", "|"))
    }

    /// The targets of links and pictures, in the notations of Markdown and of HTML.
    pub(crate) fn links(&self) -> Vec<String> {
        let text: String = self
            .prose
            .split("\n\n")
            .flat_map(|paragraph| paragraph.split('`').step_by(2))
            .collect();
        let mut links = Vec::new();
        for begin in ["](", "src=\"", "srcset=\"", "href=\""] {
            links.extend(
                text.split(begin)
                    .skip(1)
                    .filter_map(|rest| rest.split([')', '"', ' ']).next()),
            );
        }
        let definitions = self
            .prose
            .lines()
            .filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
        links
            .into_iter()
            .chain(definitions.map(|(_, target)| target))
            .map(str::to_owned)
            .collect()
    }

    /// The anchors of the headings, and those written in HTML.
    pub(crate) fn anchors(&self) -> BTreeSet<String> {
        let written = self.prose.split("<a id=\"").skip(1);
        let written = written.filter_map(|rest| rest.split('"').next());
        let mut anchors: BTreeSet<String> = written.map(str::to_owned).collect();
        for heading in self.prose.lines().filter(|line| line.starts_with('#')) {
            let first = anchor(heading.trim_start_matches('#').trim());
            let mut anchor = first.clone();
            let mut repetition = 0;
            while !anchors.insert(anchor) {
                repetition += 1;
                anchor = format!("{first}-{repetition}");
            }
        }
        anchors
    }
}

/// The anchor of a heading, as GitHub makes it.
pub(crate) fn anchor(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
    anchor
}

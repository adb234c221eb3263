//! Takes the examples from a page of the guide, and runs them.

use std::error::Error;

use chinthe_lab::Machine;

use crate::support::program::Program;

/// The first code block in this language that follows the text `after`.
pub(crate) fn block<'a>(page: &'a str, after: &str, language: &str) -> &'a str {
    let block = page
        .split_once(after)
        .and_then(|(_, rest)| rest.split_once(&format!("```{language}\n")))
        .and_then(|(_, rest)| rest.split_once("```"));
    block.expect("the page has this example").0
}

/// Runs shell commands, which have to succeed, and returns their output. The test is root on the
/// machine already, so `sudo` only runs its arguments.
pub(crate) fn run(machine: &Machine, commands: &str) -> Result<String, Box<dyn Error>> {
    let script = format!("sudo() {{ \"$@\"; }}\n{commands}");
    Ok(machine.command("sh").args(["-ec", &script]).succeed()?)
}

/// Asserts that a program has printed each line that the page shows. A `…` there stands for any
/// text.
pub(crate) fn assert_printed(shown: &str, output: &str) {
    for expected in shown.lines() {
        let fits = |line: &str| expected.split('…').all(|part| line.contains(part.trim()));
        assert!(output.lines().any(fits), "no `{expected}` in:\n{output}");
    }
}

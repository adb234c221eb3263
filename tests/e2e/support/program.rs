//! Runs a program to its end. A test fails if the program has another exit status than the test
//! expects.

use std::io;
use std::process::Command;

use chinthe_lab::LabError;

/// The exit statuses of `chinthe status` if the node answers: all is well, or degraded.
pub(crate) const WELL_OR_DEGRADED: &[i32] = &[0, 3];

/// The ways for a test to run a command. An error has the command, its exit status and its output.
pub(crate) trait Program {
    /// Runs a command that has to exit with 0. Returns its standard output.
    fn succeed(&mut self) -> Result<String, LabError>;

    /// Runs a command that has to exit with one of `statuses`. Returns its standard output,
    /// followed by its standard error.
    fn exit_with(&mut self, statuses: &[i32]) -> Result<String, LabError>;
}

impl Program for Command {
    fn succeed(&mut self) -> Result<String, LabError> {
        run(self, &[0]).map(|[output, _]| output)
    }

    fn exit_with(&mut self, statuses: &[i32]) -> Result<String, LabError> {
        run(self, statuses).map(|texts| texts.concat())
    }
}

/// Returns standard output and standard error.
fn run(command: &mut Command, statuses: &[i32]) -> Result<[String; 2], LabError> {
    let result = command.output().and_then(|output| {
        let texts =
            [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        if output
            .status
            .code()
            .is_some_and(|code| statuses.contains(&code))
        {
            return Ok(texts);
        }
        Err(io::Error::other(format!(
            "{}, expected {statuses:?}\n{}",
            output.status,
            texts.concat()
        )))
    });
    result.map_err(|source| LabError::System {
        doing: format!("run {command:?}"),
        source,
    })
}

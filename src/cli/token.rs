//! `chinthe token`: a new token, and its table for the configuration file.

use super::arguments::TokenArguments;
use crate::output::{print, print_error};
use chinthe_config::{ErrorReport, Failure, Token, hex, new_secret};
use chinthe_report::status::list;

pub(super) fn run(arguments: &TokenArguments) -> Result<(), ErrorReport> {
    let random = new_secret().map_err(|error| {
        Failure::new(
            format!("cannot read random bytes: {error}"),
            "check that /dev/urandom exists",
        )
    })?;
    // The prefix tells the token from its hash.
    let token = format!("chinthe_{random}");
    let quoted = |words: &[String]| list("", words.iter().map(|word| format!("\"{word}\"")), ", ");
    let services = match &arguments.services[..] {
        [] => String::new(),
        names => format!("services = [{}]\n", quoted(names)),
    };
    print(&format!(
        "{token}\n\n[[admin.token]]\nname = \"{}\"\nsha256 = \"{}\"\nmay = [{}]\n{services}",
        arguments.name,
        hex(&Token::hash(token.as_bytes())),
        quoted(&arguments.may),
    ))?;
    print_error(
        "note: the first line is the token, and is shown only now; add the table to the configuration with `chinthe edit`\n",
    );
    Ok(())
}

//! The messages and hints for the problems of `[[check]]`.

use super::message::{RESTRICTIONS, Wording};
use super::vip::describe_interface;
use crate::status::phrases::list;
use crate::status::problem_details::{Checked, InterfaceFault};
use chinthe_core::{CheckFailure, CommandFailure};

/// What to do about [`CommandFailure::Hidden`].
pub const HIDDEN_PROCESS_HINT: &str = "the program may be running. Mount /proc with `gid=` and a group of the daemon's user, or let the check connect to the program's port";

pub(crate) fn check_fails(
    node: &str,
    check: &str,
    checked: &Checked,
    failure: &Option<CommandFailure>,
    passes_only_on_holder: &bool,
) -> Wording {
    let mut hint = match checked {
                    _ if matches!(failure, Some(CommandFailure::Hidden(_))) => HIDDEN_PROCESS_HINT.to_owned(),
                    Checked::Command => {
                        format!("try its command on that node; {RESTRICTIONS}")
                    }
                    Checked::Server => {
                        "look at the server that it checks, and try it from that node; without `address` that is 127.0.0.1, so a program must not listen only at the VIP".to_owned()
                    }
                    Checked::ProgramAtVip => {
                        "the program listens only at the VIP, and the check connects to the loopback address; let it listen on all addresses".to_owned()
                    }
                    Checked::Process(process) => format!("start `{process}` on that node"),
                    Checked::Interface(interface) => {
                        describe_interface(interface, InterfaceFault::Down).1
                    }
                    Checked::File => {
                        "the check passes only while its file contains the number 0; look at what writes the file"
                            .to_owned()
                    }
                };
    if *passes_only_on_holder {
        hint = format!(
            "the check passes only on the holder of its VIP; if it is meant to pass only on the primary, set `passes_on = \"one\"` in it; otherwise {hint}"
        );
    }
    Wording::of_node(
        format!(
            "check `{check}` fails on `{node}`{}",
            list(": ", failure, "")
        ),
        &hint,
    )
}

pub(crate) fn number_missing(node: &str, check: &str, is_empty: &bool) -> Wording {
    let fault = if *is_empty {
        "is empty, so its last result stays"
    } else {
        "doesn't begin with a number, so it counts as 0"
    };
    Wording::of_node(
        format!("the file of check `{check}` on `{node}` {fault}"),
        "write a whole number into it: 0 lets the check pass, and 1 lets it fail",
    )
}

pub(crate) fn replica_silent(node: &str, check: &str, failure: &CheckFailure) -> Wording {
    Wording::of_node(
        format!("check `{check}` gets no reply on `{node}`: {failure}"),
        "the check passes on another node, which has the primary. If a replica should run on this node, start it: a stopped replica can't become the primary",
    )
}

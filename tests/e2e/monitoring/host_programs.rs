//! Programs on the node that chinthe can't see, or that can't see a VIP.

use std::fs;
use std::process::Command;

use chinthe_lab::Sandbox;

use crate::support::cluster::{self, DEFAULT_CONFIG};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_listed;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] =
    &[test_fn!(the_status_and_doctor_name_ntpd_and_a_process_that_hidepid_hides).long()];

fn the_status_and_doctor_name_ntpd_and_a_process_that_hidepid_hides(sandbox: Sandbox) -> Outcome {
    if sandbox.user_namespace() {
        println!("skipped: hiding a process needs a second user, which only root can provide");
        return Ok(());
    }
    let program = sandbox.directory().join("ntpd");
    fs::copy("/bin/sleep", &program)?;
    let mut ntpd = Command::new(program).arg("100").spawn()?;
    let text =
        format!("{DEFAULT_CONFIG}[[check]]\nname = 'time'\nprocess = 'ntpd'\ninterval = '100ms'\n")
            + "[[check]]\nname = 'search'\ncommand = ['pgrep', '-x', 'ntpd']\ninterval = '100ms'\n";
    let lab = cluster::with_file(sandbox, text).start()?;
    let doctor = || {
        let node = lab.node("ha2")?;
        let mut command = node.command();
        command
            .args(["doctor", "--node", "ha2", "--config"])
            .arg(node.config())
            .exit_with(&[0, 1])
    };
    await_listed(
        &lab,
        "ha2",
        "program_misses_addresses",
        &["`ntpd` on `ha1`"],
    )?;
    let said = doctor()?;
    assert!(said.contains("`ntpd` on `ha2`"), "{said}");

    Command::new("mount")
        .args(["-o", "remount,hidepid=2", "/proc"])
        .succeed()?;
    for search in ["`process = \"ntpd\"`", "`pgrep`"] {
        await_listed(&lab, "ha1", "check_fails", &["`hidepid`", search])?;
    }
    let said = doctor()?;
    assert!(
        said.contains("`gid=`")
            && said.contains("`pgrep` can't find")
            && !said.contains("no process has"),
        "{said}"
    );
    ntpd.kill()?;
    Ok(ntpd.wait().map(drop)?)
}

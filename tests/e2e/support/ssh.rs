//! The way of `chinthe apply` to the nodes of a lab: a script that stands for `ssh`.

use std::error::Error;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use chinthe_lab::{Lab, Machine};

use crate::support::cluster::CHINTHE;
use crate::support::harness::Outcome;
use crate::support::program::Program;

/// The scripts, and a file for each host with the commands that run before a login there.
pub(crate) const DIRECTORY: &str = "/run/ssh";
/// On each node, a link to its configuration file.
pub(crate) const FILE: &str = "/run/ssh/etc/chinthe.toml";
/// Each login appends its host to this file.
pub(crate) const LOGINS: &str = "/run/ssh/logins";

/// With `-G` the real `ssh` reads the operator's settings, which are in the file `config`.
const SSH: &str = r#"#!/bin/bash
if [ "$1" = -G ]; then
    [ -e /run/ssh/config ] && exec ssh -F /run/ssh/config "$@"
    exit 255
fi
echo "${*:1:$#-1}" >>/run/ssh/logins
host=$1
[ ! -e /run/ssh/config ] || host=$(ssh -F /run/ssh/config -G "$@" | sed -n 's/^hostname //p')
export PATH=/run/ssh/bin:$PATH
. "/run/ssh/$host" && kill -0 "$process" || exit 255
exec nsenter --target "$process" --net --mount setsid --wait sh -c "${!#}"
"#;

/// Lets `apply` log in to each node as root, until the node is powered off.
pub(crate) fn start_servers(lab: &Lab) -> Outcome {
    fs::create_dir_all(format!("{DIRECTORY}/etc"))?;
    fs::create_dir(format!("{DIRECTORY}/bin"))?;
    symlink(CHINTHE, format!("{DIRECTORY}/bin/chinthe"))?;
    write_script("ssh", SSH)?;
    for node in lab.nodes() {
        let script = format!("mount -t tmpfs -o mode=755 none {DIRECTORY}/etc; ln -s $0 {FILE}");
        let mut shell = node.machine().command("sh");
        shell.args(["-ec", &script]).arg(node.config()).succeed()?;
        // The process keeps the machine's namespaces, and ends with the sandbox.
        let process = node.machine().command("sleep").arg("600").spawn()?.id();
        let secret = node.secret().display();
        fs::write(
            format!("{DIRECTORY}/{}", node.machine().address()),
            format!("process={process}\nexport CHINTHE_SECRET_FILE={secret}\n"),
        )?;
    }
    Ok(())
}

/// Adds shell commands that run before each login to `machine`.
pub(crate) fn before_login(machine: &Machine, commands: &str) -> Outcome {
    let path = format!("{DIRECTORY}/{}", machine.address());
    Ok(fs::write(
        &path,
        fs::read_to_string(&path)? + commands + "\n",
    )?)
}

/// Writes an executable file below [`DIRECTORY`], and returns its path.
pub(crate) fn write_script(name: &str, text: &str) -> Result<String, Box<dyn Error>> {
    let path = format!("{DIRECTORY}/{name}");
    fs::write(&path, text)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Gives the command `chinthe apply` or `chinthe edit` the way to the nodes.
pub(crate) fn connect(command: &mut Command) -> &mut Command {
    command
        .env("CHINTHE_SSH", format!("{DIRECTORY}/ssh"))
        .args(["--config", FILE])
}

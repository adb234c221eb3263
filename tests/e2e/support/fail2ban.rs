//! A real fail2ban on a node, with the action and the jail of the guide.

use std::error::Error;
use std::fs;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use chinthe_lab::{Lab, Node};

use crate::support::cluster::{CHINTHE, WAIT_TIMEOUT};
use crate::support::guide;
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::servers::run;

const GUIDE: &str = include_str!("../../../config/guide/tasks.md");

pub(crate) struct Fail2ban<'a> {
    lab: &'a Lab,
    node: &'a Node,
    directory: PathBuf,
    jails: &'a [(&'a str, &'a str)],
}

impl<'a> Fail2ban<'a> {
    /// Writes the files. Each of the `jails` has a name and a `bantime`.
    pub(crate) fn install(
        lab: &'a Lab,
        node: &'a Node,
        jails: &'a [(&'a str, &'a str)],
    ) -> Result<Self, Box<dyn Error>> {
        let directory = lab.logs().with_file_name("fail2ban");
        fs::create_dir_all(directory.join("action.d"))?;
        symlink(CHINTHE, directory.join("chinthe"))?;
        let shown = directory.display();
        let server = format!(
            "[Definition]\nloglevel = INFO\nlogtarget = STDERR\nsyslogsocket = auto\nsocket = {shown}/socket\n\
             pidfile = {shown}/pid\ndbfile = None\nallowipv6 = auto\n"
        );
        fs::write(directory.join("fail2ban.conf"), server)?;
        let example = guide::block(GUIDE, "Then name it in a jail", "ini");
        let mut text = String::new();
        for (name, bantime) in jails {
            fs::write(directory.join(format!("{name}.log")), "")?;
            text += &example.replace("myweb", name).replace("1h", bantime);
            // `ignoreself` would look the host's name up, which takes 20 s without a name server.
            let reading = format!(
                "backend = polling\nfilter =\nlogpath = {shown}/{name}.log\nfailregex = wrong password from <HOST>\n\
                 datepattern = {{NONE}}\nmaxretry = 1\nignoreself = false\n"
            );
            text += &reading;
        }
        fs::write(directory.join("jail.conf"), text)?;
        let action = guide::block(GUIDE, "## fail2ban", "ini");
        fs::write(directory.join("action.d/chinthe.conf"), action)?;
        Ok(Self {
            lab,
            node,
            directory,
            jails,
        })
    }

    fn command(&self, program: &str) -> Command {
        let mut command = self.node.machine().command(program);
        let path = format!("{}:/usr/bin:/bin", self.directory.display());
        command.arg("-c").arg(&self.directory).env("PATH", path);
        command
    }

    /// Starts the server, also after a reboot, and waits for its jails.
    pub(crate) fn start(&self) -> Outcome {
        let log = self.lab.logs().join("fail2ban.log");
        run(self.command("fail2ban-server").args(["-xf", "start"]), &log)?;
        let has_jails = || (self.jails.iter()).all(|(name, _)| self.ask(&["status", name]).is_ok());
        Ok(self
            .lab
            .wait_for("the jails", 3 * WAIT_TIMEOUT, has_jails)?)
    }

    /// Runs `fail2ban-client`.
    pub(crate) fn ask(&self, words: &[&str]) -> Result<String, Box<dyn Error>> {
        Ok(self.command("fail2ban-client").args(words).succeed()?)
    }

    /// Writes a failed login of `client` to the log that `jail` reads.
    pub(crate) fn log_failure(&self, jail: &str, client: Ipv4Addr) -> Outcome {
        let path = self.directory.join(format!("{jail}.log"));
        let mut log = fs::File::options().append(true).open(path)?;
        Ok(log.write_all(format!("wrong password from {client}\n").as_bytes())?)
    }
}

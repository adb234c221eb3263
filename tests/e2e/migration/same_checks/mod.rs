//! The real haproxy or keepalived runs on `ha2`, and chinthe on `ha1` with the import of the same
//! file. Both check the same servers. They must send the same bytes, and reach the same verdicts.

mod real_servers;
mod rows;
mod script;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use chinthe_import::{Host, Severity};
use chinthe_lab::{ConfigSource, Lab, Sandbox, holds_within};

use crate::support::cluster::{CHINTHE, Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::servers::run;
use rows::{HAPROXY, KEEPALIVED, Row};
use script::Server;

/// A part of the line that `import` has for each script.
const OF_EACH_SCRIPT: &str = "only its exit status counts";

pub(super) const TESTS: &[Test] = &[
    test_fn!(outside every_keyword_of_a_check_that_the_importer_accepts_has_a_row),
    test_fn!(haproxy_sends_the_same_bytes_and_has_the_same_verdicts),
    test_fn!(keepalived_sends_the_same_bytes_and_has_the_same_verdicts).long(),
    test_fn!(real_servers::nginx_gets_the_same_verdicts).long(),
    test_fn!(real_servers::postgres_gets_the_same_verdicts).long(),
    test_fn!(real_servers::mariadb_gets_the_same_verdicts).long(),
    test_fn!(real_servers::redis_gets_the_same_verdicts).long(),
    test_fn!(real_servers::postfix_gets_the_same_verdicts).long(),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Up,
    /// Up, but without new connections.
    Drained,
    Down,
}

/// The verdict of each row that has one, by the row's name. Beside it is the weight of a server
/// that is up, or the priority of a script's VIP.
type Verdicts = BTreeMap<String, (Verdict, u64)>;

#[expect(clippy::unnecessary_wraps, reason = "all tests have this type")]
fn every_keyword_of_a_check_that_the_importer_accepts_has_a_row() -> Outcome {
    for (rows, keywords) in [KEEPALIVED, HAPROXY]
        .iter()
        .zip(chinthe_import::check_keywords())
    {
        let lines = || rows.iter().flat_map(|(text, ..)| text.split(" | "));
        let has_row = |keyword: &&String| {
            lines().any(|line| {
                let mut words = line.split([' ', '(']);
                keyword
                    .split(' ')
                    .all(|wanted| words.any(|word| word == wanted))
            })
        };
        let missing: Vec<&String> = keywords
            .iter()
            .filter(|keyword| !has_row(keyword))
            .collect();
        assert!(
            keywords.len() > 20 && missing.is_empty(),
            "add rows to rows.rs for {missing:#?}"
        );
    }
    Ok(())
}

/// Sends its arguments and haproxy's variables to the server at the port in its name, which answers
/// with the exit status.
const COMMAND: &str = r#"#!/bin/bash
exec 3<>"/dev/tcp/192.168.56.11/${0##*-}"
echo "$* ${HAPROXY_SERVER_ID:+$HAPROXY_PROXY_NAME $HAPROXY_PROXY_ADDR $HAPROXY_PROXY_PORT $HAPROXY_SERVER_NAME $HAPROXY_SERVER_ID
$HAPROXY_SERVER_ADDR $HAPROXY_SERVER_PORT $HAPROXY_SERVER_MAXCONN $HAPROXY_SERVER_SSL $HAPROXY_SERVER_PROTO $PATH}" >&3
read -r status <&3
exit "$status"
"#;

/// The parts of a cluster that compares health checks. It starts without daemons.
struct Checks {
    /// It has the file `tls.pem`, with a key and its certificate.
    directory: PathBuf,
}

impl Cluster<Checks> {
    fn for_checks(sandbox: Sandbox) -> Result<Self, Box<dyn Error>> {
        let empty = ConfigSource::Text("[cluster]\nname = \"checks\"\nseeds = []\n".into());
        let lab = Lab::builder(sandbox)
            .program(CHINTHE)
            .backends(2)
            .config(empty)
            .without_daemons()
            .start()?;
        let directory = lab.machine("web1")?.run_directory().to_owned();
        let pem = Command::new("openssl")
            .args([
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:prime256v1",
                "-nodes",
                "-subj",
                "/CN=a.example",
            ])
            .args([
                "-addext",
                "basicConstraints=critical,CA:FALSE",
                "-addext",
                "subjectAltName=DNS:a.example",
                "-keyout",
                "-",
            ])
            .succeed()?;
        write(&directory.join("tls.pem"), &pem, 0o600)?;
        let parts = Checks { directory };
        Ok(Self { parts, lab })
    }

    /// The lines of a row, with the values of its placeholders.
    fn lines(&self, text: &str, port: u16) -> Result<Vec<String>, Box<dyn Error>> {
        let command = self.directory.join(format!("command-{port}"));
        if text.contains("COMMAND") {
            write(&command, COMMAND, 0o755)?;
        }
        let text = text
            .replace("PORT2", &(port + 1).to_string())
            .replace("PORT", &port.to_string())
            .replace("ADDRESS2", "192.168.56.12");
        let text = text
            .replace("COMMAND", &command.to_string_lossy())
            .replace("PEM", &self.directory.join("tls.pem").to_string_lossy());
        Ok(text.split(" | ").map(str::to_owned).collect())
    }

    /// Starts haproxy and chinthe with one section for each text and port. `defaults` has the
    /// intervals.
    fn start_haproxy(&self, defaults: &str, sections: &[(&str, u16)]) -> Outcome {
        let socket = self.directory.join("stats.sock");
        let mut file = format!(
            "global\n stats socket {}\n max-spread-checks 500ms\n external-check\n insecure-fork-wanted\n nbthread 1\n",
            socket.display()
        );
        for (number, (text, port)) in sections.iter().enumerate() {
            write!(
                file,
                "defaults\n mode tcp\n timeout connect 10s\n timeout client 10s\n timeout server 10s\n {defaults}\n"
            )?;
            let mut own = format!("listen r{number}\n bind 127.0.0.1:{}\n", 30_000 + number);
            let mut lines = self.lines(text, *port)?;
            lines.extend(
                (!lines.iter().any(|line| line.starts_with("server")))
                    .then(|| "server check".to_owned()),
            );
            for line in lines {
                match line.split_once(' ') {
                    Some(("defaults", line)) => writeln!(file, " {line}")?,
                    Some(("server", parameters)) => {
                        writeln!(own, " server s 192.168.56.11:{port} {parameters}")?;
                    }
                    _ => writeln!(own, " {line}")?,
                }
            }
            file.push_str(&own);
        }
        let imported = chinthe_import::import(
            &[],
            &[("haproxy.cfg".into(), file.clone())],
            Host::this("ha1"),
        )?;
        let differences: Vec<_> = imported
            .report
            .iter()
            .filter(|line| !matches!(line.severity, Severity::Note | Severity::ToDo))
            .filter(|line| !line.text.contains(OF_EACH_SCRIPT))
            .collect();
        assert!(differences.is_empty(), "{differences:#?}");
        fs::write(self.directory.join("haproxy.cfg"), file)?;
        let mut haproxy = self.lab.machine("ha2")?.command("haproxy");
        run(
            haproxy
                .args(["-db", "-f"])
                .arg(self.directory.join("haproxy.cfg")),
            &self.directory.join("original.log"),
        )?;
        self.start_chinthe(&imported.toml)
    }

    fn start_chinthe(&self, config: &str) -> Outcome {
        let node = self.lab.node("ha1")?;
        fs::write(node.config(), config)?;
        Ok(node.start()?)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.join("original.log")).unwrap_or_default()
    }

    fn verdicts_of_haproxy(&self) -> Verdicts {
        let mut table = String::new();
        // Fails while haproxy starts.
        let _ = UnixStream::connect(self.directory.join("stats.sock")).and_then(|mut stream| {
            stream.write_all(b"show stat\n")?;
            stream.read_to_string(&mut table)
        });
        let mut rows = table
            .lines()
            .map(|line| line.split(',').collect::<Vec<_>>());
        let titles = rows.next().unwrap_or_default();
        let verdict = |row: Vec<&str>| {
            let cell = |name| {
                row.get(titles.iter().position(|title| *title == name)?)
                    .copied()
            };
            let verdict = match cell("status")?.split(' ').next()? {
                _ if cell("svname")? != "s" || cell("check_status")?.ends_with("INI") => {
                    return None;
                }
                "UP" | "no" if cell("weight")? == "0" => (Verdict::Drained, 0),
                "UP" | "no" => (Verdict::Up, cell("weight")?.parse().ok()?),
                "DRAIN" | "NOLB" | "MAINT" => (Verdict::Drained, 0),
                _ => (Verdict::Down, 0),
            };
            Some((row[0].to_owned(), verdict))
        };
        rows.filter_map(verdict).collect()
    }

    fn verdicts_of_keepalived(&self) -> Verdicts {
        let mut verdicts = Verdicts::new();
        let mut priorities = BTreeMap::new();
        for line in self.log().lines() {
            let words: Vec<&str> = line
                .split([' ', '(', ')'])
                .filter(|word| !word.is_empty())
                .collect();
            match words[words
                .iter()
                .position(|word| word.ends_with(':'))
                .map_or(0, |time| time + 1)..]
            {
                [action @ ("Gained" | "Lost"), "quorum", .., virtual_server] => {
                    let name = format!(
                        "r{}",
                        virtual_server
                            .rsplit(':')
                            .next()
                            .and_then(|port| port.parse::<usize>().ok())
                            .unwrap_or_default()
                            % 1000
                    );
                    verdicts.insert(
                        name,
                        if action == "Gained" {
                            (Verdict::Up, 1)
                        } else {
                            (Verdict::Down, 0)
                        },
                    );
                }
                [
                    "VRRP_Script",
                    name,
                    result @ ("succeeded" | "failed" | "timed_out"),
                    ..,
                ] => {
                    verdicts.insert(
                        name.to_owned(),
                        (
                            if result == "succeeded" {
                                Verdict::Up
                            } else {
                                Verdict::Down
                            },
                            100,
                        ),
                    );
                }
                [name, "Changing", "effective", "priority", .., priority] => {
                    _ = priorities.insert(name.to_owned(), priority.parse().unwrap_or_default());
                }
                _ => {}
            }
        }
        for (name, priority) in priorities {
            verdicts
                .entry(name)
                .and_modify(|verdict| verdict.1 = priority);
        }
        verdicts
    }

    fn verdicts_of_chinthe(&self) -> Verdicts {
        let status = self
            .lab
            .node("ha1")
            .and_then(chinthe_lab::Node::status)
            .unwrap_or_default();
        let list = |name: &str| status[name].as_array().into_iter().flatten();
        let mut verdicts = Verdicts::new();
        for service in list("services") {
            let name = service["name"].as_str().unwrap_or_default();
            let backend = &service["backends"][0];
            // The name of a virtual server has its port.
            let number = name
                .split('-')
                .nth(2)
                .and_then(|port| port.parse::<usize>().ok());
            let verdict = match backend["health"].as_str() {
                Some("up") if backend["reason"].is_string() => (Verdict::Drained, 0),
                Some("up") => (Verdict::Up, backend["weight"].as_u64().unwrap_or_default()),
                Some("down") => (Verdict::Down, 0),
                _ => continue,
            };
            verdicts.insert(
                number.map_or(name.to_owned(), |port| format!("r{}", port % 1000)),
                verdict,
            );
        }
        for check in list("checks").filter(|check| check["health"] != "unknown") {
            let priority = list("vips")
                .find(|vip| vip["name"] == check["name"])
                .and_then(|vip| vip["effective_priority"].as_u64());
            let verdict = if check["health"] == "up" {
                Verdict::Up
            } else {
                Verdict::Down
            };
            verdicts.insert(
                check["name"].as_str().unwrap_or_default().to_owned(),
                (verdict, priority.unwrap_or_default()),
            );
        }
        verdicts
    }

    /// Waits until both programs have the expected verdicts and `other_difference` finds nothing,
    /// and requires that this stays so.
    fn await_agreement(
        &self,
        expected: &[(&str, Verdict)],
        original: fn(&Self) -> Verdicts,
        other_difference: impl Fn(usize) -> Option<String>,
    ) {
        let mut differences = Vec::new();
        let mut agree = || {
            let ours = self.verdicts_of_chinthe();
            let theirs = original(self);
            differences.clear();
            for (number, (text, verdict)) in expected.iter().enumerate() {
                let ours = ours.get(&format!("r{number}"));
                let theirs = theirs.get(&format!("r{number}"));
                let is_right = ours == theirs && ours.is_some_and(|(found, _)| found == verdict);
                let difference = (!is_right).then(|| {
                    format!("expected {verdict:?}: chinthe {ours:?}, original {theirs:?}")
                });
                differences.extend(
                    difference
                        .or_else(|| other_difference(number))
                        .map(|difference| format!("r{number} {text}\n  {difference}")),
                );
            }
            differences.is_empty()
        };
        let is_lasting = holds_within(WAIT_TIMEOUT, &mut agree)
            && !holds_within(Duration::from_millis(500), || !agree());
        assert!(is_lasting, "{}\n{}", self.log(), differences.join("\n"));
    }

    /// Starts the server of each row, calls `start`, and compares the programs.
    fn compare(
        &self,
        rows: &[Row],
        original: fn(&Self) -> Verdicts,
        start: impl FnOnce(&[(&str, u16)]) -> Outcome,
    ) -> Outcome {
        let machine = |name| self.lab.machine(name);
        let web1 = machine("web1")?;
        let web2 = machine("web2")?;
        let clients = [machine("ha1")?, machine("ha2")?];
        let tls = script::tls_config(&self.directory.join("tls.pem"))?;
        let sections: Vec<(&str, u16)> = rows
            .iter()
            .map(|(text, ..)| *text)
            .zip((10_000..).step_by(2))
            .collect();
        let mut servers = Vec::new();
        for ((_, script, _), (_, port)) in rows.iter().zip(&sections) {
            servers.push(
                script
                    .map(|script| {
                        Server::start(
                            script,
                            &tls,
                            [(web1, *port), (web1, port + 1), (web2, *port)],
                        )
                    })
                    .transpose()?,
            );
        }
        start(&sections)?;
        let expected: Vec<_> = rows
            .iter()
            .map(|(text, _, verdict)| (*text, *verdict))
            .collect();
        self.await_agreement(&expected, original, |number| {
            let server = servers[number].as_ref()?;
            let [ours, theirs] = clients.map(|client| server.records(client));
            (ours.is_none() || ours != theirs)
                .then(|| format!("chinthe  {ours:?}\n  original {theirs:?}"))
        });
        eprintln!("{} rows", rows.len());
        Ok(())
    }
}

fn write(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    fs::write(path, text)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn haproxy_sends_the_same_bytes_and_has_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") || !is_installed("openssl", "openssl") {
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    // Each server is checked once, unless its row has another interval. `inter` also limits the
    // time to connect, so no row has a short one.
    let defaults = "timeout check 1m\n default-server inter 1h agent-inter 1h";
    cluster.compare(HAPROXY, Cluster::verdicts_of_haproxy, |sections| {
        cluster.start_haproxy(defaults, sections)
    })
}

/// keepalived checks servers only if it can fill the kernel's table of virtual servers (IPVS),
/// which many kernels for containers lack. This library lets the requests for that table succeed.
/// The checks themselves are keepalived's own.
const WITHOUT_IPVS: &str = "
#include <sys/syscall.h>
#include <unistd.h>
static int is_ipvs(int level, int name) { return level == 0 && name >= 0x480 && name < 0x4a0; }
int getsockopt(int socket, int level, int name, void *value, unsigned *length) {
    return is_ipvs(level, name) ? 0 : syscall(SYS_getsockopt, socket, level, name, value, length);
}
int setsockopt(int socket, int level, int name, const void *value, unsigned length) {
    return is_ipvs(level, name) ? 0 : syscall(SYS_setsockopt, socket, level, name, value, length);
}
";

fn keepalived_sends_the_same_bytes_and_has_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    if !is_installed("keepalived", "keepalived")
        || !is_installed("openssl", "openssl")
        || !is_installed("cc", "build-essential")
    {
        return Ok(());
    }
    if sandbox.user_namespace() {
        println!(
            "skipped: keepalived needs root to run a script, because it sets the script's groups"
        );
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    cluster.compare(KEEPALIVED, Cluster::verdicts_of_keepalived, |sections| {
        let mut file = "global_defs {\n router_id ha1\n script_user root\n}\n".to_owned();
        for (number, (text, port)) in sections.iter().enumerate() {
            // keepalived needs each brace at the end of a line.
            let text = cluster.lines(text, *port)?.join("\n").replace("{ ", "{\n").replace(" }", "\n}").replace("; ", "\n");
            // One failure is enough, unless the row has its own number.
            let text = if text.starts_with("vrrp_script") { text } else { text.replacen("{\n", "{\nretry 0\n", 1) };
            let block = match text.strip_prefix("vrrp_script {") {
                Some(settings) => format!(
                    "vrrp_script r{number} {{\ninterval 3600\n{settings}\nvrrp_instance r{number} {{\ninterface eth1\npriority 100\n\
                     virtual_router_id {number}\nvirtual_ipaddress {{\n192.168.56.1{number:02}\n}}\ntrack_script {{\nr{number}\n}}\n}}\n"
                ),
                None => format!(
                    "virtual_server 127.0.0.1 30{number:03} {{\nlb_algo rr\nlb_kind NAT\nprotocol TCP\ndelay_loop 3600\nwarmup 0\n\
                     connect_timeout 60\nreal_server 192.168.56.11 {port} {{\n{text}\n}}\n}}\n"
                ),
            };
            file.push_str(&block);
        }
        let imported = chinthe_import::import(&[("keepalived.conf".into(), file.clone())], &[], Host::this("ha1"))?;
        // These are reported for every virtual server and every single file, and don't concern the
        // checks.
        let is_general = |text: &str| text.contains("the node's address") || text.contains("priority of the other nodes") || text.contains(OF_EACH_SCRIPT);
        let differences = imported.report.iter().filter(|line| !matches!(line.severity, Severity::Note | Severity::ToDo | Severity::Chosen) && !is_general(&line.text));
        assert_eq!(differences.collect::<Vec<_>>(), [] as [&chinthe_import::ReportLine; 0]);
        let directory = &cluster.directory;
        write(&directory.join("keepalived.conf"), &file, 0o644)?;
        fs::write(directory.join("ipvs.c"), WITHOUT_IPVS)?;
        Command::new("cc").args(["-shared", "-fPIC", "-o", "ipvs.so", "ipvs.c"]).current_dir(directory).succeed()?;
        let mut keepalived = cluster.lab.machine("ha2")?.command("keepalived");
        keepalived.args(["--dont-fork", "--log-console", "--log-detail", "--no-syslog"]).env("LD_PRELOAD", directory.join("ipvs.so"));
        for (option, name) in [("-f", "keepalived.conf"), ("-p", "main.pid"), ("-r", "vrrp.pid"), ("-c", "checkers.pid")] {
            keepalived.arg(option).arg(directory.join(name));
        }
        run(&mut keepalived, &directory.join("original.log"))?;
        cluster.start_chinthe(&imported.toml)
    })
}

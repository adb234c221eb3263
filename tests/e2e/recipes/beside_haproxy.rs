//! A database behind haproxy, and behind the import of the same file. Clients write a counter
//! through the VIP while the primary refuses connections, restarts, and loses its power.

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use chinthe_lab::{Lab, Node};

use super::client::{Client, work_through};
use super::{move_vip, serve, wait_for};
use crate::support::cluster::{CHINTHE, VIP};
use crate::support::firewall::accept_packets;
use crate::support::harness::Outcome;
use crate::support::host;
use crate::support::program::Program;

/// The answer of a check may take much longer than its connect, as in many public files.
const DEFAULTS: &str = "defaults
  mode tcp
  timeout connect 4s
  timeout client 30m
  timeout server 30m
  timeout check 10s
  default-server inter 2s fall 3 rise 2 on-marked-down shutdown-sessions
";

/// The two programs check at different moments, so either one can notice a fault this much earlier.
const INTERVAL: Duration = Duration::from_secs(2);

/// The time between two new clients after the power-off.
const CLIENT_PAUSE: Duration = Duration::from_millis(500);

const OUR_PORT: u16 = 5002;
const HAPROXY_PORT: u16 = 5003;

/// What differs between the databases.
pub(super) struct Database<'d> {
    /// The lines of haproxy's `listen` section after `bind`.
    pub(super) section: &'d str,
    /// The name of the recipe's VIP.
    pub(super) vip: &'d str,
    /// The port of the servers.
    pub(super) port: u16,
    /// The command of a client for a host and a port. It reads statements from its standard input.
    pub(super) client: &'d dyn Fn(&str, u16) -> String,
    /// The expression for the server's address.
    pub(super) server: &'d str,
    /// The function that waits for some seconds.
    pub(super) sleep: &'d str,
    /// The statement that creates the table `writes`. Its column `at` has the time of each row.
    pub(super) table: &'d str,
}

impl Database<'_> {
    fn haproxy_file(&self, port: u16) -> String {
        format!(
            "{DEFAULTS}listen imported\n  bind *:{port}\n{}",
            self.section
        )
    }

    /// Adds the import of haproxy's file to the recipe's services, and starts the nodes.
    pub(super) fn start_nodes(&self, lab: &Lab) -> Outcome {
        let [original, output] = ["haproxy.cfg", "imported.toml"].map(|name| lab.logs().join(name));
        fs::write(&original, self.haproxy_file(OUR_PORT))?;
        Command::new(CHINTHE)
            .args(["import", "--haproxy"])
            .arg(original)
            .arg("--output")
            .arg(&output)
            .succeed()?;
        let imported = fs::read_to_string(output)?;
        let (_, service) = imported
            .split_once("[[service]]")
            .ok_or("the import has no service")?;
        let config = format!(
            "{}\n[[service]]{service}",
            fs::read_to_string(lab.nodes()[0].config())?
        );
        for node in lab.nodes() {
            fs::write(node.config(), &config)?;
            node.start()?;
        }
        Ok(())
    }

    fn script(&self, port: u16, statements: &str) -> String {
        format!(
            "echo \"{statements}\" | {}",
            (self.client)(&VIP.to_string(), port)
        )
    }

    fn command(&self, lab: &Lab, port: u16, statements: &str) -> Result<Command, Box<dyn Error>> {
        let mut command = lab.machine("client")?.command("timeout");
        command.args(["120", "sh", "-c", &self.script(port, statements)]);
        Ok(command)
    }

    /// Opens a session that waits for its server. The thread returns when the session has ended.
    fn open_session(
        &self,
        lab: &Lab,
        port: u16,
    ) -> Result<thread::JoinHandle<Instant>, Box<dyn Error>> {
        wait_for("a session", || {
            let mut command = self.command(
                lab,
                port,
                &format!("SELECT 1;\nSELECT {}(110);", self.sleep),
            )?;
            let mut session = command
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?;
            let mut lines = BufReader::new(session.stdout.take().ok_or("no output")?).lines();
            lines.next().ok_or("no answer")??;
            Ok(thread::spawn(move || {
                let _ = session.wait();
                Instant::now()
            }))
        })
    }

    /// Starts a new client for each port again and again, until each port has served one.
    fn connect_until_served(&self, lab: &Lab, ports: &mut [(u16, Vec<Child>)]) -> Outcome {
        const MOST_CLIENTS: usize = 200;

        let is_served = |client: &mut Child| {
            client
                .try_wait()
                .is_ok_and(|status| status.is_some_and(|status| status.success()))
        };
        for _ in 0..MOST_CLIENTS {
            if ports
                .iter_mut()
                .all(|(_, clients)| clients.iter_mut().any(is_served))
            {
                return Ok(());
            }
            for (port, clients) in &mut *ports {
                let mut command = self.command(lab, *port, "SELECT 1;")?;
                clients.push(
                    command
                        .stdout(Stdio::null())
                        .stderr(Stdio::null())
                        .spawn()?,
                );
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "this sets the rate of the clients"
            )]
            thread::sleep(CLIENT_PAUSE);
        }
        Err("no server has replaced the primary".into())
    }

    /// Causes the three faults on `primary`. `holder` has the VIP and haproxy. `restart` returns
    /// when the server is back.
    ///
    /// Returns the servers in the order of their writes. Two that accept writes at the same time
    /// appear again and again.
    pub(super) fn work_through_faults(
        &self,
        lab: &Lab,
        [primary, holder]: [&Node; 2],
        restart: impl FnOnce(&Client) -> Outcome,
    ) -> Result<Vec<String>, Box<dyn Error>> {
        move_vip(lab, self.vip, holder)?;
        let file = holder.machine().run_directory().join("haproxy.cfg");
        fs::write(&file, self.haproxy_file(HAPROXY_PORT))?;
        host::open(holder, &[format!("tcp dport {HAPROXY_PORT}")])?;
        serve(
            lab,
            holder,
            "haproxy",
            holder
                .machine()
                .command("haproxy")
                .args(["-db", "-f"])
                .arg(file),
        )?;
        wait_for("the table", || {
            Ok(self.command(lab, OUR_PORT, self.table)?.succeed()?)
        })?;
        // Each session writes for 1.5 s, so one at a wrong server writes between the others.
        let Self { server, sleep, .. } = self;
        let write = format!(
            "INSERT INTO writes (n, server) VALUES ($NUMBER, {server}); SELECT {sleep}(0.3);\n"
        );
        let statements = format!("{}SELECT {server};", write.repeat(5));
        let script = format!(
            "answers=$({}) && echo \"$answers\" | tail -n 1",
            self.script(OUR_PORT, &statements)
        );
        let writer = Client::start(lab, "writer", &script)?;

        work_through(&[&writer], "the primary refuses for 1 s", || {
            let rule = format!(
                "tcp dport {} tcp flags syn reject with tcp reset",
                self.port
            );
            let chain =
                format!("chain refusals {{ type filter hook input priority -10; {rule}; }}");
            primary
                .machine()
                .command("nft")
                .arg(format!("table inet fault {{ {chain}; }}"))
                .succeed()?;
            #[expect(
                clippy::disallowed_methods,
                reason = "the fault lasts for a fixed time"
            )]
            thread::sleep(Duration::from_secs(1));
            accept_packets(primary.machine())
        })?;
        work_through(&[&writer], "the primary restarts", || restart(&writer))?;

        let is_up = || {
            Ok(self
                .command(lab, HAPROXY_PORT, &format!("SELECT {server};"))?
                .succeed()?)
        };
        let address = primary.machine().address().to_string();
        writer.await_answers([address.clone()])?;
        wait_for("haproxy to use the primary", || {
            is_up()
                .and_then(|used: String| (used.trim() == address).then_some(()).ok_or(used.into()))
        })?;
        let sessions = [
            self.open_session(lab, OUR_PORT)?,
            self.open_session(lab, HAPROXY_PORT)?,
        ];
        let began = Instant::now();
        let mut new_clients = [OUR_PORT, HAPROXY_PORT].map(|port| (port, Vec::new()));
        work_through(&[&writer], "the primary loses its power", || {
            primary.power_off()?;
            self.connect_until_served(lab, &mut new_clients)
        })?;
        let [ours, theirs] = new_clients.map(|(_, clients)| {
            let results = clients.into_iter().map(|mut client| client.wait());
            results
                .filter(|result| !result.as_ref().is_ok_and(ExitStatus::success))
                .count()
        });
        println!("{ours} new clients have failed, with haproxy {theirs}");
        assert!(ours <= theirs + INTERVAL.div_duration_f64(CLIENT_PAUSE) as usize);
        let [ours, theirs] =
            sessions.map(|session| session.join().expect("the thread only waits") - began);
        println!(
            "a session to the dead primary ends after {ours:.1?}, with haproxy after {theirs:.1?}"
        );
        assert!(ours <= theirs + INTERVAL);

        let read = |statement| Ok(self.command(lab, OUR_PORT, statement)?.succeed()?);
        writer.assert_nothing_lost(|| read("SELECT n FROM writes;"))?;
        let servers = wait_for("the writers", || {
            read("SELECT server FROM writes ORDER BY at;")
        })?;
        let mut servers: Vec<String> = servers.lines().map(str::to_owned).collect();
        servers.dedup();
        println!("the writers, in their order: {servers:?}");
        Ok(servers)
    }
}

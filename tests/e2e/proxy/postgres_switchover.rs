//! A cluster of two `PostgreSQL` servers as Patroni runs it: an HTTP endpoint beside each server
//! reports its role, and clients reach the primary through chinthe.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use chinthe_lab::{ConfigSource, Lab, Machine, Sandbox};

use crate::support::cluster::{CHINTHE, WAIT_TIMEOUT};
use crate::support::echo::listen_on;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::servers::{as_postgres, postgres_programs, run};

pub(super) const TESTS: &[Test] =
    &[test_fn!(every_acknowledged_write_reaches_the_primary_through_a_switchover).long()];

const CONFIG: &str = r#"
[cluster]
name = "databases"
seeds = []
secret_file = "/etc/chinthe/secret"

[[service]]
name = "primary"
listen = ["0.0.0.0:5000"]
when_backend_down = "close"
check = { type = "http", path = "/primary", port = 8008, tests_role = true, interval = "200ms", fall = 2, rise = 1 }

[[service.backend]]
name = "pg1"
address = "192.168.56.11:5432"

[[service.backend]]
name = "pg2"
address = "192.168.56.12:5432"

[[service]]
name = "replicas"
listen = ["0.0.0.0:5001"]
when_backend_down = "close"
check = { type = "http", path = "/replica", port = 8008, tests_role = true, interval = "200ms", fall = 2, rise = 1 }

[[service.backend]]
name = "pg1"
address = "192.168.56.11:5432"

[[service.backend]]
name = "pg2"
address = "192.168.56.12:5432"
"#;

/// The longest time in which a replica that was the primary a moment ago gets writes: two checks,
/// on a busy machine.
const NOTICED: Duration = Duration::from_secs(1);

/// A `PostgreSQL` server.
struct Server<'a> {
    machine: &'a Machine,
    programs: PathBuf,
    data: PathBuf,
}

impl<'a> Server<'a> {
    /// Also starts the endpoint that reports the role.
    fn new(machine: &'a Machine, programs: &Path) -> Result<Self, Box<dyn Error>> {
        let directory = machine.run_directory().join("postgres");
        fs::create_dir(&directory)?;
        Command::new("chown")
            .arg("postgres")
            .arg(&directory)
            .succeed()?;
        let data = directory.join("data");
        let listener = listen_on(machine, (Ipv4Addr::UNSPECIFIED, 8008))?;
        let own = data.clone();
        thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|client| report_role(client, &own));
        });
        Ok(Self {
            machine,
            programs: programs.to_owned(),
            data,
        })
    }

    fn program(&self, name: &str) -> Command {
        let mut command = as_postgres(self.machine, &self.programs.join(name));
        command
            .current_dir(self.machine.run_directory())
            .env("PGDATA", &self.data);
        command
    }

    fn create(&self) -> Outcome {
        self.program("initdb")
            .args(["--no-sync", "--wal-segsize=1", "--locale=C", "--auth=trust"])
            .succeed()?;
        fs::write(
            self.data.join("pg_hba.conf"),
            "local all all trust\nhost all all all trust\nhost replication all all trust\n",
        )?;
        let settings = "listen_addresses = '*'\nunix_socket_directories = ''\nfsync = off\nwal_keep_size = 32\n\
                        max_wal_size = 32\nmin_wal_size = 2\nshared_buffers = 4MB\n";
        Ok(fs::write(self.data.join("postgresql.conf"), settings)?)
    }

    fn copy(&self, primary: &Server<'_>) -> Outcome {
        let host = primary.machine.address().to_string();
        self.program("pg_basebackup")
            .args([
                "-R", "-N", "-c", "fast", "-U", "postgres", "-h", &host, "-D",
            ])
            .arg(&self.data)
            .succeed()?;
        Ok(())
    }

    /// Makes a stopped primary follow another one.
    fn follow(&self, primary: &Server<'_>) -> Outcome {
        let source = format!(
            "primary_conninfo = 'user=postgres host={}'\n",
            primary.machine.address()
        );
        fs::File::options()
            .append(true)
            .open(self.data.join("postgresql.auto.conf"))?
            .write_all(source.as_bytes())?;
        Ok(fs::write(self.data.join("standby.signal"), "")?)
    }

    /// Starts the server, and waits for its role.
    fn start(&self, lab: &Lab, role: &str) -> Outcome {
        run(
            &mut self.program("postgres"),
            &self.machine.run_directory().join("postgres.log"),
        )?;
        Ok(lab.wait_for(
            &format!("{} to be {role}", self.machine.name()),
            WAIT_TIMEOUT,
            || has_role(&self.data, role),
        )?)
    }

    /// The numbers in the table, in order.
    fn numbers(&self) -> Result<Vec<u32>, Box<dyn Error>> {
        let text = psql(self.machine, "SELECT n FROM numbers ORDER BY n").succeed()?;
        Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
    }
}

/// Whether the server accepts sessions as `primary` or `replica`. `standby.signal` disappears with
/// the promotion.
fn has_role(data: &Path, role: &str) -> bool {
    let accepts = fs::read_to_string(data.join("postmaster.pid"))
        .is_ok_and(|text| text.trim_end().ends_with("ready"));
    accepts && data.join("standby.signal").exists() == (role == "replica")
}

fn report_role(mut client: TcpStream, data: &Path) {
    let mut request = [0; 1024];
    let length = client.read(&mut request).unwrap_or_default();
    let role = if request[..length].starts_with(b"GET /primary ") {
        "primary"
    } else {
        "replica"
    };
    let status = if has_role(data, role) {
        "200 OK"
    } else {
        "503 Service Unavailable"
    };
    // The node may have given up.
    let _ = write!(client, "HTTP/1.0 {status}\r\n\r\n");
}

/// Runs a statement on the machine of the server.
fn psql(machine: &Machine, statement: &str) -> Command {
    let mut command = machine.command("psql");
    command.args([
        "-XAtq",
        "-v",
        "ON_ERROR_STOP=1",
        "-c",
        statement,
        "user=postgres host=127.0.0.1",
    ]);
    command
}

/// Writes one number after the other, each through a new connection to the service `primary`.
/// Prints the time in seconds, the number, and the error if the write was not acknowledged.
const WRITER: &str = r#"
number=0
while :; do
    error=$(psql -XAtq -v ON_ERROR_STOP=1 -c "INSERT INTO numbers VALUES ($number)" \
        "user=postgres host=192.168.56.21 port=5000 connect_timeout=5" 2>&1) && error= || error=${error:-unknown}
    echo "$EPOCHREALTIME $number ${error//$'\n'/ }"
    number=$((number + 1))
done
"#;

/// An attempt to write a number.
struct Attempt {
    seconds: f64,
    number: u32,
    /// Empty if the write was acknowledged.
    error: String,
}

fn attempts(log: &Path) -> Result<Vec<Attempt>, Box<dyn Error>> {
    let text = fs::read_to_string(log)?;
    // The last line may be incomplete.
    let lines = text
        .split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'));
    let attempt = |line: &str| -> Result<Attempt, Box<dyn Error>> {
        let mut words = line.splitn(3, ' ');
        let mut next = || words.next().ok_or("an incomplete line");
        Ok(Attempt {
            seconds: next()?.parse()?,
            number: next()?.parse()?,
            error: next()?.trim().to_owned(),
        })
    };
    lines.map(attempt).collect()
}

/// Opens a session at a replica, and returns its connection.
fn open_session(client: &Machine) -> Result<TcpStream, Box<dyn Error>> {
    let service = SocketAddr::from(([192, 168, 56, 21], 5001));
    let mut session = client
        .namespace()
        .within(move || TcpStream::connect(service))?;
    session.set_read_timeout(Some(WAIT_TIMEOUT))?;
    session.write_all(b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0")?;
    // The server's first message accepts the user.
    let mut accepted = [0; 9];
    session.read_exact(&mut accepted)?;
    assert_eq!(&accepted, b"R\0\0\0\x08\0\0\0\0");
    Ok(session)
}

fn every_acknowledged_write_reaches_the_primary_through_a_switchover(sandbox: Sandbox) -> Outcome {
    let Some(programs) =
        postgres_programs().filter(|_| is_installed("pg_ctlcluster", "postgresql"))
    else {
        return Ok(());
    };
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(());
    }
    let config = ConfigSource::Text(CONFIG.into());
    let lab = Lab::builder(sandbox)
        .program(CHINTHE)
        .nodes(1)
        .config(config)
        .start()?;
    let pg1 = Server::new(lab.machine("web1")?, &programs)?;
    let pg2 = Server::new(lab.machine("web2")?, &programs)?;
    pg1.create()?;
    pg1.start(&lab, "primary")?;
    psql(pg1.machine, "CREATE TABLE numbers (n integer)").succeed()?;
    pg2.copy(&pg1)?;
    pg2.start(&lab, "replica")?;
    let node = lab.node("ha1")?;
    let is_served = |primary: usize| {
        let status = node.status().unwrap_or_default();
        let is_up = |service: usize, backend: usize| {
            status["services"][service]["backends"][backend]["health"] == "up"
        };
        is_up(0, primary) && !is_up(0, 1 - primary) && is_up(1, 1 - primary) && !is_up(1, primary)
    };
    lab.wait_for("pg1 to be the primary", WAIT_TIMEOUT, || is_served(0))?;

    let client = lab.machine("client")?;
    let mut session = open_session(client)?;
    let log = client.run_directory().join("writes.log");
    let mut writer = run(client.command("bash").args(["-c", WRITER]), &log)?;
    lab.wait_for("some writes", WAIT_TIMEOUT, || {
        pg1.numbers().is_ok_and(|numbers| numbers.len() > 5)
    })?;

    // As Patroni does it: the old primary stops after the replica has received everything, and
    // follows it afterwards.
    pg1.program("pg_ctl")
        .args(["stop", "-m", "fast"])
        .succeed()?;
    pg2.program("pg_ctl").arg("promote").succeed()?;
    pg1.follow(&pg2)?;
    pg1.start(&lab, "replica")?;
    lab.wait_for("pg2 to be the primary", WAIT_TIMEOUT, || is_served(1))?;
    let before = pg2.numbers()?.len();
    lab.wait_for("more writes", WAIT_TIMEOUT, || {
        pg2.numbers()
            .is_ok_and(|numbers| numbers.len() > before + 5)
    })?;
    writer.kill()?;
    writer.wait()?;

    let attempts = attempts(&log)?;
    let numbers = pg2.numbers()?;
    let failed: Vec<&Attempt> = attempts
        .iter()
        .filter(|attempt| !attempt.error.is_empty())
        .collect();
    for attempt in &failed {
        eprintln!(
            "{:.3} {}: {}",
            attempt.seconds, attempt.number, attempt.error
        );
    }
    let answered = attempts.iter().filter(|attempt| attempt.error.is_empty());
    let gaps = answered
        .clone()
        .zip(answered.clone().skip(1))
        .map(|(one, next)| next.seconds - one.seconds);
    eprintln!(
        "{} writes, {} failed, longest gap {:.1} s",
        attempts.len(),
        failed.len(),
        gaps.fold(0.0, f64::max)
    );
    let lost: Vec<u32> = answered
        .map(|attempt| attempt.number)
        .filter(|number| !numbers.contains(number))
        .collect();
    assert!(lost.is_empty(), "acknowledged, but not there: {lost:?}");
    let refused: Vec<f64> = failed
        .iter()
        .filter(|attempt| attempt.error.contains("read-only"))
        .map(|attempt| attempt.seconds)
        .collect();
    if let (Some(first), Some(last)) = (refused.first(), refused.last()) {
        assert!(
            last - first < NOTICED.as_secs_f64(),
            "a replica got writes for {:.1} s",
            last - first
        );
    }
    // PostgreSQL keeps the session at the former replica, so its end comes from chinthe.
    let end = session
        .read_to_end(&mut Vec::new())
        .map_err(|error| error.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
    Ok(())
}

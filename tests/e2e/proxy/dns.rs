//! Real DNS through the VIP: dnsmasq as backends, dnsperf as client.

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use chinthe_lab::{Lab, Sandbox};

use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, backend, holder};
use crate::support::harness::{Outcome, Test, endurance, is_installed, test_fn};
use crate::support::problems::await_none;
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] =
    &[
        test_fn!(the_proxy_loses_queries_only_until_a_dead_backend_is_noticed)
            .heavy()
            .within(Duration::from_secs(3600)),
    ];

/// Queries per second, unless `CHINTHE_DNS_RATE` sets another number.
const RATE: u64 = 5000;
/// The seconds with a killed backend. The default check notices it within 7 s.
const SECONDS_WITH_FAULT: u64 = 14;
/// A query without an answer for this time is lost.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A program that ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The lines of dnsperf, each with the time at which it was printed.
struct Output(Vec<(Instant, String)>);

impl Output {
    fn count(&self, name: &str) -> Option<u64> {
        let rest = self
            .0
            .iter()
            .find_map(|(_, line)| line.trim().strip_prefix(name))?;
        rest.split_whitespace().next()?.parse().ok()
    }

    /// When the last query that was lost had been sent.
    fn last_loss(&self) -> Option<Instant> {
        self.0
            .iter()
            .rfind(|(_, line)| line.starts_with("[Timeout]"))?
            .0
            .checked_sub(TIMEOUT)
    }
}

/// Sends queries from 200 ports for so many `seconds`. `meanwhile` gets a function that waits until
/// a share of this time is over.
///
/// dnsperf has at most 100 open queries. They fit into the receive buffer of one dnsmasq, also when
/// dnsperf catches up after a pause.
fn send_queries(
    lab: &Lab,
    [rate, seconds]: [u64; 2],
    meanwhile: impl FnOnce(&dyn Fn(f64)) -> Outcome,
) -> Result<Output, Box<dyn Error>> {
    let client = lab.machine("client")?;
    let names = client.run_directory().join("names");
    fs::write(&names, "www.test A\n")?;
    let options = format!(
        "-oL dnsperf -s {VIP} -c 200 -Q {rate} -l {seconds} -t {} -d",
        TIMEOUT.as_secs()
    );
    let mut command = client.command("stdbuf");
    let mut dnsperf = Running(
        command
            .args(options.split(' '))
            .arg(names)
            .stdout(Stdio::piped())
            .spawn()?,
    );
    let began = Instant::now();
    let lines = BufReader::new(dnsperf.0.stdout.take().ok_or("no output")?).lines();
    let reader = thread::spawn(|| {
        lines
            .map_while(Result::ok)
            .map(|line| (Instant::now(), line))
            .collect()
    });
    meanwhile(&|share| {
        let end = began + Duration::from_secs(seconds).mul_f64(share);
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            #[expect(
                clippy::disallowed_methods,
                reason = "a fault begins at a fixed time of the run"
            )]
            thread::sleep(left);
        }
    })?;
    let output = Output(reader.join().map_err(|_| "the reader has panicked")?);
    for (_, line) in output
        .0
        .iter()
        .filter(|(_, line)| line.contains("Queries") || line.contains("Latency"))
    {
        eprintln!("{line}");
    }
    Ok(output)
}

fn the_proxy_loses_queries_only_until_a_dead_backend_is_noticed(sandbox: Sandbox) -> Outcome {
    if !is_installed("dnsmasq", "dnsmasq-base") || !is_installed("dnsperf", "dnsperf") {
        return Ok(());
    }
    let rate = env::var("CHINTHE_DNS_RATE").map_or(Ok(RATE), |text| text.parse())?;
    let seconds = endurance()?.as_secs();
    let (cluster, _) = DEFAULT_CONFIG.split_once("track =").ok_or("no track")?;
    let config = format!(
        "{cluster}[[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nprotocol = 'udp'\n\
         backend = [{{ name = 'web1', address = '192.168.56.11:53' }}, {{ name = 'web2', address = '192.168.56.12:53' }}]"
    );
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let serve = |machine| -> Result<Running, Box<dyn Error>> {
        let options = "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --host-record=www.test,192.0.2.1";
        let mut command = lab.machine(machine)?.command("dnsmasq");
        Ok(Running(
            command
                .args(options.split(' '))
                .stderr(Stdio::null())
                .spawn()?,
        ))
    };
    let web1 = serve("web1")?;
    let _web2 = serve("web2")?;
    for node in [ha1, ha2] {
        node.start()?;
    }
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        holder(ha2).as_deref() == Some("ha1")
    })?;
    await_none(&lab, &["ha1", "ha2"])?;

    let output = send_queries(&lab, [rate, seconds], |await_share| {
        await_share(0.3);
        tell(&lab, &["upgrade"])?;
        await_share(0.6);
        Ok(tell(&lab, &["move", "vi_1", "ha2"])?)
    })?;
    assert_eq!(holder(ha1).as_deref(), Some("ha2"));
    assert_eq!(output.count("Queries lost:"), Some(0));
    assert!(
        output.count("Queries completed:") >= Some(rate * seconds * 95 / 100),
        "the rate was lower"
    );

    let mut noticed_at = None;
    let began = Instant::now();
    let output = send_queries(&lab, [rate, SECONDS_WITH_FAULT], |await_share| {
        await_share(0.1);
        drop(web1);
        let is_down = || backend(ha2, "web1").is_ok_and(|backend| backend["health"] == "down");
        lab.wait_for("the check to notice", WAIT_TIMEOUT, is_down)?;
        noticed_at = Some(Instant::now());
        Ok(())
    })?;
    let noticed_at = noticed_at.ok_or("not noticed")?;
    let [noticed, last_loss] =
        [Some(noticed_at), output.last_loss()].map(|at| at.map(|at| at - began));
    eprintln!("noticed after {noticed:?}, last lost query after {last_loss:?}");
    assert!(
        noticed < Some(Duration::from_secs(SECONDS_WITH_FAULT).saturating_sub(TIMEOUT * 2)),
        "too late to see the effect"
    );
    // dnsperf prints a loss up to a second late.
    assert!(output.last_loss() < Some(noticed_at + Duration::from_secs(1)));
    Ok(())
}

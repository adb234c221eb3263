//! `switch`, and how long it keeps new clients waiting.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chinthe_lab::{Lab, Node, TARGET};

use crate::meter::{Meter, Plan, prepare};

/// This row has the time on the clock, and not that of the processors.
const WAIT: &str = "switch, longest wait of a client (clock)";
const PORTS: [u16; 2] = [19_000, 19_001];

/// Adds a service with a writer to the running nodes' `file`, and measures its command.
pub(crate) fn measure(
    lab: &Lab,
    holder: &Node,
    file: &str,
    meter: &mut Meter<'_>,
    plan: &Plan,
) -> Result<()> {
    let web = lab.machine("web1")?;
    let ip = web.address();
    for port in PORTS {
        let listener = web.namespace().within(|| TcpListener::bind((ip, port)))?;
        thread::spawn(move || {
            // A health check may have gone already.
            (listener.incoming().flatten()).for_each(|mut client| _ = client.write_all(b"x"));
        });
    }
    let [first, second] = PORTS;
    let file = format!(
        "{file}[[service]]\nname = 'db'\nlisten = ['0.0.0.0:7001']\nbalance = 'single'\n\
         backend = [{{ name = 'db0', address = '{ip}:{first}' }}, {{ name = 'db1', address = '{ip}:{second}' }}]\n"
    );
    for node in lab.nodes() {
        fs::write(node.config(), &file)?;
    }
    let command = |words: &str| -> Command {
        let mut command = holder.command();
        command.args(words.split(' '));
        command
    };
    prepare(command("reload --cluster --force"))?;
    meter.time("switch", |_| {
        prepare(command("switch db/db0"))?;
        Ok(command("switch db/db1"))
    })?;
    if !plan.has(WAIT) {
        return Ok(());
    }
    let mut waits = Vec::new();
    for _ in 0..plan.runs {
        prepare(command("switch db/db0"))?;
        let mut switch = command("switch db/db1");
        let mut switch = switch.stdout(std::process::Stdio::null()).spawn()?;
        let mut longest = Duration::ZERO;
        while switch.try_wait()?.is_none() {
            let began = Instant::now();
            let mut client = TcpStream::connect((*TARGET.ip(), 7001))?;
            client.set_read_timeout(Some(Duration::from_secs(10)))?;
            // The switch resets a client that is connected to the former writer.
            let _ = client.read(&mut [0]);
            longest = longest.max(began.elapsed());
        }
        ensure!(switch.wait()?.success(), "the switch has failed");
        waits.push(longest);
    }
    waits.sort_unstable();
    let median = waits[waits.len() / 2].as_secs_f64() * 1000.0;
    meter.figures.insert(WAIT.into(), median);
    Ok(())
}

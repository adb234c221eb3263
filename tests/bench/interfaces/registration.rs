//! `add`, `remove` and tokens, with a group of up to 1,000 addresses.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chinthe_config::{Token, hex};
use chinthe_lab::{Lab, Node, TARGET};

use crate::meter::{Meter, Plan, prepare, run};

const TOKEN: &str = "the-token-of-the-benchmark";
/// These rows have the time on the clock, and not that of the processors.
const FIRST_CLIENT: &str = "add, until the first client (clock)";
const ALL: &str = "1,000 additions (clock)";
const FIRST: &str = "the first additions (clock)";
const LAST: &str = "the last additions (clock)";

/// Adds a service to the running nodes' `file`, and measures its commands.
pub(crate) fn measure(
    lab: &Lab,
    holder: &Node,
    file: &str,
    meter: &mut Meter<'_>,
    plan: &Plan,
) -> Result<()> {
    let file = format!(
        "{file}[[service]]\nname = 'app'\nlisten = ['0.0.0.0:7000']\ncheck = {{ interval = '1m' }}\n\
         backend = [{{ name = 'pool', register = {{ from = ['192.168.56.0/24'] }} }}]\n\
         [[admin.token]]\nname = 'servers'\nsha256 = '{}'\nmay = ['register']\n",
        hex(&Token::hash(TOKEN.as_bytes()))
    );
    let command = |words: &str| -> Command {
        let mut command = holder.command();
        command.args(words.split(' '));
        command
    };
    for node in lab.nodes() {
        fs::write(node.config(), &file)?;
    }
    prepare(command("reload --cluster --force"))?;
    let web = lab.machine("web1")?;
    let words = |verb, port: usize| format!("{verb} app/pool/{}:{}", web.address(), 20_000 + port);
    let ip = web.address();
    let listen = |port: u16| {
        web.namespace()
            .within(|| TcpListener::bind((ip, 20_000 + port)))
    };

    meter.time("token", |_| Ok(command("token servers")))?;
    let _server = listen(0)?;
    if plan.has(FIRST_CLIENT) {
        let began = Instant::now();
        run(command(&words("add", 0)))?;
        // The proxy closes a client that no server takes. The server keeps its client waiting.
        let is_served = || {
            let client = TcpStream::connect((*TARGET.ip(), 7000))?;
            client.set_read_timeout(Some(Duration::from_millis(20)))?;
            let waits = client
                .peek(&mut [0])
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            let status = holder.status()?;
            let services = status["services"].as_array().into_iter().flatten();
            let pool = services
                .filter(|one| one["name"] == "app")
                .map(|one| &one["backends"][0]);
            anyhow::Ok(
                waits
                    && pool
                        .clone()
                        .any(|one| one["connections_total"].as_u64() > Some(0)),
            )
        };
        while !is_served()? {
            ensure!(
                began.elapsed() < Duration::from_secs(30),
                "the added server gets no client"
            );
        }
        meter
            .figures
            .insert(FIRST_CLIENT.into(), began.elapsed().as_secs_f64() * 1000.0);
    }
    let with_token = format!("{} --admin 127.0.0.1", words("add", 0));
    for (row, before, words) in [
        ("add", words("remove", 0), words("add", 0)),
        ("add with a token", words("remove", 0), with_token),
        ("remove", words("add", 0), words("remove", 0)),
    ] {
        meter.time(row, |_| {
            prepare(command(&before))?;
            let mut command = command(&words);
            command.envs(row.contains("token").then_some(("CHINTHE_TOKEN", TOKEN)));
            Ok(command)
        })?;
    }
    if plan.has(ALL) {
        let mut times = Vec::new();
        let mut servers = Vec::new();
        for port in 0..if plan.is_smoke { 20 } else { 1000 } {
            // One listener for each address would exceed the usual limit of open files.
            servers.extend(
                (port > 0 && port % 2 == 0)
                    .then(|| listen(port))
                    .transpose()?,
            );
            let began = Instant::now();
            run(command(&words("add", port.into())))?;
            times.push(began.elapsed().as_secs_f64() * 1000.0);
        }
        let mean = |part: &[f64]| part.iter().sum::<f64>() / part.len() as f64;
        let rows = [
            (ALL, times.iter().sum()),
            (FIRST, mean(&times[..20])),
            (LAST, mean(&times[times.len() - 20..])),
        ];
        meter
            .figures
            .extend(rows.map(|(row, time)| (row.into(), time)));
    }
    Ok(())
}

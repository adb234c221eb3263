//! The recipe for a floating address, against a simulated provider: a router, and an API that
//! changes its route.

use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::{fs, thread};

use chinthe_lab::{Lab, Machine, Sandbox};
use serde_json::Value;

use super::client::{Client, work_through};
use super::{await_well, install, machines, read};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;

const FLOATING: &str = "203.0.113.10";

/// The machine of the provider's router and API.
const PROVIDER: &str = "web3";

/// A cloud's network carries no multicast, and no ARP request for the floating address.
const NETWORK: &str = "table netdev cloud {
    chain arrivals {
        type filter hook ingress device eth1 priority -500;
        arp operation request arp daddr ip 203.0.113.10 drop
        ip daddr 224.0.0.0/4 drop
    }
}";

pub(super) fn routes_the_floating_address_to_each_new_holder(sandbox: Sandbox) -> Outcome {
    if !is_installed("curl", "curl") || !is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = machines(sandbox, "cloud", 3)?;
    let provider = lab.machine(PROVIDER)?;
    start_provider(&lab, provider)?;
    for (number, node) in (1..).zip(lab.nodes()) {
        install(node.machine(), "cloud/assign-address")?;
        let settings = read("cloud/provider")?
            .with_text(
                "https://api.provider.example",
                &format!("http://{}:8080", provider.address()),
            )
            .with_text("SERVER_ID=1", &format!("SERVER_ID={number}"));
        fs::write(node.machine().run_directory().join("provider"), settings)?;
        node.start()?;
    }
    let client = Client::start(&lab, "HTTP", &format!("curl -fsS http://{FLOATING}/"))?;
    await_well(&lab)?;

    work_through(&[&client], "a web server stops", || {
        Ok(lab.web("web1")?.stop()?)
    })?;
    lab.web("web1")?.start()?;
    let holder = await_well(&lab)?;
    work_through(&[&client], "the holder is drained", || {
        holder
            .command()
            .args(["drain", "--node", holder.name()])
            .succeed()?;
        Ok(())
    })?;
    holder
        .command()
        .args(["ready", "--node", holder.name()])
        .succeed()?;
    let holder = await_well(&lab)?;
    work_through(&[&client], "the holder loses its power", || {
        Ok(holder.power_off()?)
    })
}

/// Makes the provider the gateway of all machines, and starts its API.
fn start_provider(lab: &Lab, provider: &Machine) -> Outcome {
    host::set(provider, "ipv4/ip_forward", "1")?;
    for interface in ["all", "eth1"] {
        host::set(
            provider,
            &format!("ipv4/conf/{interface}/send_redirects"),
            "0",
        )?;
    }
    for machine in lab.machines() {
        machine.command("nft").arg(NETWORK).succeed()?;
        if machine.name() != PROVIDER {
            let gateway = provider.address().to_string();
            machine
                .command("ip")
                .args(["route", "replace", "default", "via", &gateway])
                .succeed()?;
        }
    }
    let route = |server: &Machine| {
        let mut command = provider.command("ip");
        command.args([
            "route",
            "replace",
            FLOATING,
            "via",
            &server.address().to_string(),
        ]);
        command
    };
    let mut routes: Vec<Command> = lab
        .nodes()
        .iter()
        .map(|node| route(node.machine()))
        .collect();
    let listener = listen_on(provider, (Ipv4Addr::UNSPECIFIED, 8080))?;
    thread::spawn(move || {
        for (count, mut caller) in listener.incoming().flatten().enumerate() {
            let route = requested_server(&caller)
                .ok()
                .and_then(|number| routes.get_mut(number.checked_sub(1)?));
            let status = match route {
                // The first call fails, so no client is served unless chinthe repeats the script.
                Some(_) if count == 0 => "503 Service Unavailable",
                Some(route) => route
                    .succeed()
                    .map_or("500 Internal Server Error", |_| "201 Created"),
                None => "400 Bad Request",
            };
            // The caller may have given up.
            let _ = write!(caller, "HTTP/1.0 {status}\r\n\r\n");
        }
    });
    Ok(())
}

/// Reads a request to the API. Returns the number of the server that is to get the address.
fn requested_server(caller: &TcpStream) -> Result<usize, Box<dyn Error>> {
    let mut reader = BufReader::new(caller);
    let head: Vec<String> = reader
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("Content-Length: "))
        .ok_or("no length")?;
    let body: Value = serde_json::from_reader(reader.take(length.parse()?))?;
    let required = [
        "POST /v1/floating_ips/4711/actions/assign HTTP/1.1",
        "Authorization: Bearer change-me",
    ];
    if !required
        .iter()
        .all(|required| head.iter().any(|line| line == required))
    {
        return Err("another path or token".into());
    }
    Ok(body["server"].as_u64().ok_or("no server")?.try_into()?)
}

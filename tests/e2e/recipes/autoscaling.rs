//! The recipe for autoscaling and deployments: its unit's commands, its script with curl, and its pipeline.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use chinthe_lab::{Machine, Sandbox};

use super::{await_well, machines, read, read_for, shipped};
use crate::support::cluster::CHINTHE;
use crate::support::harness::{Outcome, is_installed};
use crate::support::pool::{Server, SteadyClient, share_of};
use crate::support::program::Program;

/// A shell command on `machine`, with the recipe's variables.
fn shell(
    machine: &Machine,
    token: &str,
    group: &str,
    line: &str,
) -> Result<Command, Box<dyn Error>> {
    let file = read_for(machine, "autoscaling/app.env")?;
    let file = file
        .replace("=THE_TOKEN", &format!("={token}"))
        .replace("blue", group);
    let variables = file.lines().filter_map(|line| line.split_once('='));
    let programs = Path::new(CHINTHE).parent().ok_or("no directory")?;
    let path = format!(
        "{}:{}:/usr/bin:/bin",
        programs.display(),
        shipped("autoscaling").display()
    );
    let mut command = machine.command("sh");
    command
        .env_clear()
        .envs(variables)
        .env("PATH", path)
        .args(["-c", line]);
    Ok(command)
}

pub(super) fn scales_and_deploys_without_a_failed_client(sandbox: Sandbox) -> Outcome {
    if !is_installed("curl", "curl") || !is_installed("jq", "jq") {
        return Ok(());
    }
    let lab = machines(sandbox, "autoscaling", 3)?;
    let mut file = read("autoscaling/chinthe.toml")?;
    let mut new_token = |name, placeholder: &str| -> Result<String, Box<dyn Error>> {
        let output = Command::new(CHINTHE).args(["token", name]).succeed()?;
        let hash = output.split('"').nth(3).ok_or("no hash")?;
        file = file.replace(&placeholder.repeat(64), hash);
        Ok(output.lines().next().ok_or("no token")?.to_owned())
    };
    let (servers, pipeline) = (new_token("servers", "1")?, new_token("pipeline", "2")?);
    for node in lab.nodes() {
        fs::write(node.config(), &file)?;
        node.start()?;
    }
    await_well(&lab)?;
    let unit = read("autoscaling/app-registered.service")?;
    let line = |key| {
        unit.lines()
            .find_map(|line| line.strip_prefix(key))
            .ok_or("no such line")
    };
    let (web1, web2, web3) = (
        lab.machine("web1")?,
        lab.machine("web2")?,
        lab.machine("web3")?,
    );
    let deploy = |step: &str, status| -> Result<String, Box<dyn Error>> {
        Ok(shell(web1, &pipeline, "", &format!("deploy {step}"))?.exit_with(&[status])?)
    };
    let _running = [
        Server::start(web1, 8080, 1)?,
        Server::start(web2, 8080, 2)?,
        Server::start(web3, 8080, 3)?,
    ];
    shell(web1, &pipeline, "blue", line("ExecStart=")?)?.exit_with(&[1])?;
    shell(web1, &servers, "blue", line("ExecStart=")?)?.succeed()?;
    shell(web2, &servers, "blue", "register true")?.succeed()?;

    let client = SteadyClient::start(80);
    assert_eq!(deploy("rolling blue true", 0)?.matches("is up").count(), 2);
    assert!(deploy("switch blue green", 1)?.contains("min_backends"));
    shell(web3, &servers, "green", "register true")?.succeed()?;
    // With both at 0 or both in use, a client would fail or reach the wrong group.
    for step in ["switch blue green", "switch green blue"].repeat(3) {
        deploy(step, 0)?;
    }
    let visits = client.finish()?;
    assert!(
        visits.iter().all(|(_, result)| result.is_ok()),
        "{visits:?}"
    );
    deploy("canary blue green 5", 0)?;
    assert!((8..=12).contains(&share_of(80, 3, 200)?));

    // The first node of `CHINTHE_ADMIN` is gone.
    lab.node("ha1")?.power_off()?;
    super::wait_for("the switch", || deploy("switch blue green", 0))?;
    shell(web1, &servers, "blue", line("ExecStop=")?)?.succeed()?;
    shell(web2, &servers, "blue", "register false")?.succeed()?;
    assert_eq!(share_of(80, 3, 10)?, 10);
    Ok(())
}

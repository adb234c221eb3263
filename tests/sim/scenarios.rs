//! Runs the scripts in `scenarios/`. Its `README.md` describes their commands.

use std::path::Path;
use std::time::Duration;

use chinthe_core::{AdminState, OverrideTarget, OverrideValue, ProbeMethod, Quorum};

use crate::ring::{Fate, follow};
use crate::takeover::cluster_of;
use crate::world::faults::{Fault, OperatorCommand};
use crate::world::machine::{Common, Node, list, member, node_name, vip_name};
use crate::world::steps::{Effect, Place, Trigger};
use crate::world::trace::Trace;
use crate::world::{CLIENTS, World};

#[test]
fn each_scenario_runs_as_its_script_says() {
    let wanted = std::env::var("SIM_SCENARIO").ok();
    let entries = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios"))
        .expect("a directory");
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.retain(|path| path.extension().is_some_and(|ending| ending == "txt"));
    paths.retain(|path| {
        wanted
            .as_ref()
            .is_none_or(|name| path.file_stem().is_some_and(|stem| stem == &**name))
    });
    assert!(!paths.is_empty());
    let failures = paths.iter().filter_map(|path| {
        let error = play(
            &std::fs::read_to_string(path).expect("a script"),
            wanted.is_some(),
        )
        .err()?;
        Some(format!("{}: {error}", path.file_name()?.display()))
    });
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

fn play(script: &str, is_traced: bool) -> Result<(), String> {
    let mut lines = (1..)
        .zip(script.lines())
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let (_, first) = lines.next().ok_or("the script is empty")?;
    let mut world = cluster(&first.split(' ').collect::<Vec<_>>())?;
    world.traps.steps = Some(Vec::new());
    if is_traced {
        world.trace = Trace::readable();
    }
    let mut expects_conflict = false;
    let result = lines.try_for_each(|(number, line)| {
        let words: Vec<&str> = line.split(' ').collect();
        expects_conflict |= matches!(*words, ["expect", "holders", ..]);
        command(&mut world, &words).map_err(|error| format!("line {number}: {error}"))
    });
    world
        .trace
        .lines()
        .iter()
        .for_each(|line| println!("{line}"));
    result?;
    let mut triggers = world.traps.set.iter().map(|(trigger, _)| trigger);
    if let Some(trigger) = triggers.find(|trigger| !matches!(trigger, Trigger::Every(..))) {
        return Err(format!("{trigger:?} has not happened"));
    }
    if !expects_conflict && !world.invariants.longest_double.is_zero() {
        return Err(format!(
            "two nodes have answered for {:?}",
            world.invariants.longest_double
        ));
    }
    world
        .invariants
        .violations
        .first()
        .map_or(Ok(()), |(at, text)| Err(format!("at {at:?}: {text}")))
}

fn cluster(words: &[&str]) -> Result<World, String> {
    let ["cluster", count, options @ ..] = words else {
        return Err("the first command is `cluster`".into());
    };
    let count: u8 = count
        .parse()
        .map_err(|_| format!("`{count}` is no number"))?;
    let mut common = Common {
        drain_time: Duration::from_secs(60),
        gossip: Some(Duration::from_millis(50)),
        ..Common::defaults(false)
    };
    let mut nodes: Vec<Node> = (0..count).map(|index| Node::plain(200 - index)).collect();
    for option in options {
        match *option {
            "majority" => common.majority = true,
            "not-quiet" => common.versions_differ = true,
            "one-seed" => common.one_seed = true,
            "no-probes" => common.probe_method = ProbeMethod::Timeout,
            "slow" => common.interval = Duration::from_millis(500),
            "no-preempt" => nodes.iter_mut().for_each(|node| node.preempt = false),
            other => return Err(format!("unknown option `{other}`")),
        }
    }
    Ok(cluster_of(&nodes, 1, &common))
}

fn command(world: &mut World, words: &[&str]) -> Result<(), String> {
    match *words {
        ["run", time] => world.run_to(world.now + duration(time)?),
        ["expect", ref rest @ ..] => expect(world, rest)?,
        ["before", name, place, what, ref effect @ ..] => {
            let place = if place == "guard" {
                Place::Guard
            } else {
                Place::Daemon
            };
            let trigger = Trigger::Next(node(name)?, place, what.trim_end_matches(':').into());
            world.traps.set.push((trigger, parse_effect(effect)?));
        }
        ["lose", amount, what, "from", from, "to", to] => {
            let trigger = if amount == "every" {
                Trigger::Every
            } else {
                Trigger::Next
            };
            world.traps.set.push((
                trigger(node(from)?, Place::Packet(node(to)?), what.into()),
                Effect::Lose,
            ));
        }
        ["delay", what, "from", from, "to", to, "by", time] => {
            let trigger = Trigger::Next(node(from)?, Place::Packet(node(to)?), what.into());
            world
                .traps
                .set
                .push((trigger, Effect::Delay(duration(time)?)));
        }
        ["voters", voters, "on", ref names @ ..] => {
            let voters = list(nodes(voters.split(','))?);
            for machine in nodes(names.iter().copied())? {
                let voters = voters.clone();
                world.inject(&Fault::ChangeVoters { machine, voters });
            }
        }
        ["heal"] => {
            world
                .traps
                .set
                .retain(|(trigger, _)| !matches!(trigger, Trigger::Every(..)));
            world.network.heal(world.now);
        }
        _ => {
            let fault = parse_fault(world, words)?;
            world.inject(&fault);
        }
    }
    Ok(())
}

fn parse_fault(world: &World, words: &[&str]) -> Result<Fault, String> {
    let command = |target, value| {
        Fault::Command(OperatorCommand {
            machine: 0,
            target,
            value,
            lasting: None,
        })
    };
    Ok(match *words {
        ["start", name] => Fault::Start(node(name)?),
        ["stop", name] => Fault::Terminate(node(name)?),
        ["power-off", name] => Fault::PowerOff(node(name)?),
        ["crash", name] => Fault::Kill {
            machine: node(name)?,
            daemon: true,
            guard: false,
        },
        ["pause", name] => Fault::Stop {
            machine: node(name)?,
            daemon: true,
            guard: false,
        },
        ["freeze", name] => Fault::Stop {
            machine: node(name)?,
            daemon: true,
            guard: true,
        },
        ["suspend", name] => Fault::Pause {
            machine: node(name)?,
            clock_stands: true,
        },
        ["resume", name] => Fault::Resume(node(name)?),
        ["continue", name] => Fault::Continue(node(name)?),
        [verb @ ("unplug" | "plug"), name] => Fault::Link {
            machine: node(name)?,
            up: verb == "plug",
        },
        ["upgrade", name] => Fault::Upgrade(node(name)?),
        ["drain", name] => command(
            OverrideTarget::Node {
                node: node_name(node(name)?),
            },
            OverrideValue::State(AdminState::Drain),
        ),
        ["ready", name] => command(
            OverrideTarget::Node {
                node: node_name(node(name)?),
            },
            OverrideValue::State(AdminState::Ready),
        ),
        ["move", name] => command(
            OverrideTarget::Vip { vip: vip_name(0) },
            OverrideValue::Holder(Some(member(node(name)?))),
        ),
        ["cut", from, "to", to] => Fault::Cut {
            from: node(from)?,
            to: node(to)?,
            cut: true,
        },
        ["isolate", ref names @ ..] => {
            let isolated = nodes(names.iter().copied())?;
            Fault::Partition(
                (0..world.machines.len() + CLIENTS)
                    .map(|station| u8::from(isolated.contains(&station)))
                    .collect(),
            )
        }
        _ => return Err(format!("unknown command {words:?}")),
    })
}

fn parse_effect(words: &[&str]) -> Result<Effect, String> {
    Ok(match *words {
        ["pause", time] => Effect::Pause(duration(time)?),
        ["freeze", time] => Effect::Freeze(duration(time)?),
        ["crash"] => Effect::Crash,
        ["restart"] => Effect::Restart,
        _ => return Err(format!("unknown effect {words:?}")),
    })
}

fn expect(world: &World, words: &[&str]) -> Result<(), String> {
    let holders: Vec<usize> = (0..world.machines.len())
        .filter(|index| world.machines[*index].answers(0))
        .collect();
    let term = || {
        world
            .machines
            .iter()
            .filter_map(|machine| Some(machine.daemon.as_ref()?.core.vips()[0].term()))
            .max()
    };
    let is_true = match *words {
        ["no", "holder"] => holders.is_empty(),
        ["holder" | "holders", ref names @ ..] => holders == nodes(names.iter().copied())?,
        ["voters", voters, "on", name] => {
            let daemon = world.machines[node(name)?].daemon.as_ref();
            let quorum = daemon.and_then(|daemon| daemon.core.quorum());
            quorum.map(Quorum::voters) == Some(&list(nodes(voters.split(','))?))
        }
        ["connections", "on", name] => {
            let owner = node(name)?;
            holders
                .first()
                .is_some_and(|holder| follow(world, 0, *holder, owner) == Fate::Delivered)
        }
        ["no", what, "from", name] => {
            let machine = node(name)?;
            !world
                .traps
                .steps
                .iter()
                .flatten()
                .any(|step| (step.machine, step.what) == (machine, what))
        }
        ["term", number] => term() == number.parse().ok(),
        _ => return Err(format!("unknown expectation {words:?}")),
    };
    let names: Vec<String> = holders.into_iter().map(node_name).collect();
    if is_true {
        Ok(())
    } else {
        Err(format!(
            "expected {}; the holders are {names:?}, in term {:?}",
            words.join(" "),
            term()
        ))
    }
}

fn nodes<'a>(names: impl Iterator<Item = &'a str>) -> Result<Vec<usize>, String> {
    names.map(node).collect()
}

fn node(name: &str) -> Result<usize, String> {
    let number = name
        .strip_prefix('n')
        .and_then(|number| number.parse::<usize>().ok());
    number
        .and_then(|number| number.checked_sub(1))
        .ok_or_else(|| format!("`{name}` is no node"))
}

fn duration(text: &str) -> Result<Duration, String> {
    let milliseconds = text
        .strip_suffix("ms")
        .and_then(|number| number.parse().ok());
    milliseconds
        .map(Duration::from_millis)
        .ok_or_else(|| format!("`{text}` is no time, such as `100ms`"))
}

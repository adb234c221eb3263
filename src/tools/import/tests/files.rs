//! Real files: where the import is complete, the result has the listeners, servers, check targets
//! and VIPs of the file.
//!
//! The files are read here in a second, simple way. `CHINTHE_CORPUS` can name a directory with
//! further `*.cfg` and `*.conf` files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use chinthe_config::{Config, HealthCheckKind};
use chinthe_import::{Imported, Severity};

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let paths = entries.map(|entry| entry.expect("the directory is readable").path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

#[test]
fn a_complete_import_has_the_listeners_servers_check_targets_and_vips_of_its_file() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures");
    let directories = [fixtures]
        .into_iter()
        .chain(std::env::var_os("CHINTHE_CORPUS").map(PathBuf::from));
    for directory in directories {
        let mut compared = 0;
        for path in files_below(&directory) {
            let text = String::from_utf8_lossy(&fs::read(&path).expect("the file is readable"))
                .into_owned();
            let file = [(path.display().to_string(), text.clone())];
            let (imported, expected) = match path.extension().and_then(|ending| ending.to_str()) {
                Some("cfg") => (chinthe_import::import(&[], &file, "n1"), of_haproxy(&text)),
                Some("conf") => (
                    chinthe_import::import(&file, &[], "n1"),
                    of_keepalived(&text),
                ),
                _ => continue,
            };
            // A single keepalived.conf never has the priorities of the other nodes.
            let is_complete = |imported: &Imported| {
                let mut open = imported
                    .report
                    .iter()
                    .filter(|line| line.severity >= Severity::LeftOut);
                open.all(|line| line.text.contains("priority of the other nodes"))
            };
            let Some(imported) = imported.ok().filter(is_complete) else {
                continue;
            };
            let (config, _) =
                chinthe_config::parse(&imported.toml, "imported").expect("the result is valid");
            assert_eq!(of_chinthe(&config), expected, "{}", path.display());
            compared += 1;
        }
        assert!(
            compared > 0,
            "no file below {} is imported completely",
            directory.display()
        );
        eprintln!("{compared} files below {}", directory.display());
    }
}

/// A line for each VIP, and for each way from a listener to a server:
/// `:80 to 10.0.0.3:80, checked at 10.0.0.3:81`.
type Facts = BTreeSet<String>;

fn way(listener: &str, server: &str, checked: Option<&str>) -> String {
    // IPv4 and IPv6 each have a listener for all addresses in chinthe, and can share one in
    // haproxy.
    let listener = ["*", "0.0.0.0", "[::]", "::"]
        .iter()
        .find_map(|any| {
            listener
                .strip_prefix(any)
                .filter(|rest| rest.starts_with(':'))
        })
        .unwrap_or(listener);
    format!(
        "{} to {server}, checked at {checked:?}",
        listener.replace("localhost", "127.0.0.1")
    )
}

fn of_chinthe(config: &Config) -> Facts {
    let mut facts: Facts = config
        .vips
        .iter()
        .flat_map(|vip| &vip.addresses)
        .map(|address| address.ip.to_string())
        .collect();
    for service in &config.services {
        for backend in &service.backends {
            let server = backend.address.to_string();
            let check = &backend.check;
            let (host, port) = server.rsplit_once(':').unwrap_or((&server, ""));
            let host = check
                .address
                .map_or(host.to_owned(), |address| address.to_string());
            let port = check.port.map_or(port.to_owned(), |port| port.to_string());
            let checked = (check.kind != HealthCheckKind::None).then(|| format!("{host}:{port}"));
            facts.extend(
                service
                    .listen
                    .iter()
                    .map(|listener| way(&listener.to_string(), &server, checked.as_deref())),
            );
        }
    }
    facts
}

fn of_keepalived(text: &str) -> Facts {
    let lines: Vec<&str> = text
        .lines()
        .filter_map(|line| line.split(['#', '!']).next())
        .collect();
    let text = lines.join("\n");
    let blocks = text
        .split("virtual_ipaddress")
        .skip(1)
        .filter_map(|rest| rest.split_once('{')?.1.split('}').next());
    let first_words = blocks
        .flat_map(str::lines)
        .filter_map(|line| line.split_whitespace().next()?.split('/').next());
    first_words
        .filter_map(|word| word.parse::<std::net::IpAddr>().ok())
        .map(|address| address.to_string())
        .collect()
}

fn of_haproxy(text: &str) -> Facts {
    // The lines of each proxy by its kind and name, after those of its `defaults`.
    let mut sections: BTreeMap<[&str; 2], Vec<Vec<&str>>> = BTreeMap::new();
    let mut current = ["", ""];
    for line in text.lines().filter_map(|line| line.split('#').next()) {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            [
                kind @ ("global" | "defaults" | "resolvers" | "userlist"),
                ..,
            ] => {
                current = [kind, ""];
                sections.insert(current, Vec::new());
            }
            [
                kind @ ("frontend" | "backend" | "listen"),
                name,
                ref address @ ..,
            ] => {
                current = [kind, name];
                let mut lines = sections.get(&["defaults", ""]).cloned().unwrap_or_default();
                lines.extend(address.first().map(|address| vec!["bind", address]));
                sections.insert(current, lines);
            }
            ref words => sections.entry(current).or_default().push(words.to_vec()),
        }
    }
    let mut facts = Facts::new();
    for (_, front) in sections
        .iter()
        .filter(|([kind, _], _)| matches!(*kind, "frontend" | "listen"))
    {
        let named = |keyword| front.iter().rfind(|line| line[0] == keyword);
        let back = named("use_backend")
            .or(named("default_backend"))
            .map_or(front, |line| {
                sections
                    .get(&["backend", line[1]])
                    .unwrap_or_else(|| &sections[&["listen", line[1]]])
            });
        for listener in front
            .iter()
            .filter(|line| line[0] == "bind")
            .flat_map(|line| line[1].split(','))
        {
            // A later parameter replaces an earlier one.
            let mut defaults: Vec<&str> = Vec::new();
            for line in back {
                match line[..] {
                    ["default-server", ref parameters @ ..] => defaults.extend(parameters),
                    ["server", _, address, ref own @ ..] if !own.contains(&"disabled") => {
                        let rule = back
                            .iter()
                            .find(|line| line[0].ends_with("-check") && line[1] == "connect");
                        let parameters =
                            [&defaults[..], own, rule.map_or(&[][..], Vec::as_slice)].concat();
                        let value = |name| {
                            parameters
                                .windows(2)
                                .rfind(|pair| pair[0] == name)
                                .map(|pair| pair[1])
                        };
                        let own_port = listener.rsplit(':').next().unwrap_or_default();
                        let (host, port) = address.rsplit_once(':').unwrap_or((address, own_port));
                        let checked = format!(
                            "{}:{}",
                            value("addr").unwrap_or(host),
                            value("port").unwrap_or(port)
                        );
                        facts.insert(way(
                            listener,
                            &format!("{host}:{port}"),
                            parameters.contains(&"check").then_some(&*checked),
                        ));
                    }
                    _ => {}
                }
            }
        }
    }
    facts
}

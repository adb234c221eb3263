//! `chinthe prometheus-config`: prints a scrape configuration for all nodes, including those that
//! join later.
//!
//! `chinthe prometheus-config >> prometheus.yml` adds it to an existing file. A YAML file can have
//! `scrape_configs` only once, so the text depends on what the file that is standard output
//! contains already.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;

use crate::output::print;
use chinthe_config::{self as config, Config, Endpoint, ErrorReport, Failure};

/// Each node lists all others, so Prometheus needs only one that answers.
const MAX_URLS: usize = 5;

pub(super) fn run(file: &Path) -> Result<(), ErrorReport> {
    let (config, _) = config::load(file)?;
    let before = text_before().map_err(|error| {
        Failure::new(
            format!("cannot read the file that is standard output: {error}"),
            "print to a new file, and name that in `scrape_config_files` of prometheus.yml",
        )
    })?;
    print(&scrape_config(&config, &before)?)
}

/// What standard output contains already. Empty unless it is a file.
fn text_before() -> io::Result<String> {
    const STDOUT: &str = "/proc/self/fd/1";
    let mut text = String::new();
    if fs::metadata(STDOUT).is_ok_and(|file| file.is_file() && file.len() > 0) {
        File::open(STDOUT)?.read_to_string(&mut text)?;
    }
    Ok(text)
}

/// How the new job continues a file.
#[derive(Debug, PartialEq, Eq)]
struct Continuation {
    /// The text between the file and the job.
    start: String,
    /// The indentation of the job.
    indent: String,
}

impl Continuation {
    fn of(before: &str) -> Result<Self, Failure> {
        let line_end = if before.is_empty() || before.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        let is_key =
            |line: &str| line.starts_with(|c: char| c.is_ascii_alphabetic()) && line.contains(':');
        let text = format!("\n{before}");
        let Some((_, jobs)) = text.split_once("\nscrape_configs:") else {
            return Ok(Self {
                start: format!("{line_end}scrape_configs:\n"),
                indent: "  ".to_owned(),
            });
        };
        let refused = |message: &str| {
            Err(Failure::new(
                message,
                "print it to a file of its own, and name that in `scrape_config_files` of prometheus.yml",
            ))
        };
        let (rest_of_line, jobs) = jobs.split_once('\n').unwrap_or((jobs, ""));
        let is_list = rest_of_line.trim().is_empty() || rest_of_line.trim().starts_with('#');
        if !is_list || jobs.lines().any(is_key) {
            return refused("`scrape_configs` is not the last part of the file");
        }
        let first = jobs
            .lines()
            .find(|line| line.trim_start().starts_with("- "));
        let indent = first.map_or("  ", |line| &line[..line.len() - line.trim_start().len()]);
        Ok(Self {
            start: line_end.to_owned(),
            indent: indent.to_owned(),
        })
    }
}

fn scrape_config(config: &Config, before: &str) -> Result<String, Failure> {
    let node_port = config.admin.node_port.as_ref();
    let listen = config
        .admin
        .listen
        .filter(|listen| !listen.ip().is_loopback());
    let Some(port) = node_port
        .map(|node| node.port)
        .or(listen.map(|listen| listen.port()))
    else {
        let message =
            "Prometheus cannot reach the admin server: `admin.listen` is a loopback address or off";
        return Err(Failure::new(
            message,
            "set `node_port = 7781` in `[admin]`: it serves only the metrics, and not on the VIPs",
        ));
    };
    let hosts = hosts(config, port);
    if hosts.is_empty() {
        return Err(Failure::new(
            "neither `cluster.nodes` nor `cluster.seeds` names a node",
            "add one node; the address of this one is enough",
        ));
    }
    let job = job_name(&config.cluster.name, before)?;
    let Continuation { start, indent } = Continuation::of(before)?;
    let has_tls = node_port.is_some_and(|node| node.tls_files.is_some());
    let scheme = if has_tls { "https" } else { "http" };
    let tls = |line: &str| {
        if has_tls {
            format!("{indent}{line}\n")
        } else {
            String::new()
        }
    };
    let job_tls = tls("  scheme: https")
        + &tls("  tls_config: { ca_file: chinthe-ca.pem }  # beside this file");
    let url_tls = tls("      tls_config: { ca_file: chinthe-ca.pem }");
    let mut text = format!(
        "{start}{indent}{} Each URL lists every node, so one that answers is enough.\n\
         {indent}- job_name: {job}\n{job_tls}{indent}  http_sd_configs:\n",
        heading(&config.cluster.name)
    );
    for host in hosts.iter().take(MAX_URLS) {
        write!(
            text,
            "{indent}    - url: {scheme}://{host}/api/v1/prometheus/targets\n{url_tls}"
        )
        .expect("writing to a String cannot fail");
    }
    Ok(text)
}

/// The comment above the job of a cluster.
fn heading(cluster: &str) -> String {
    format!("# All nodes of `{cluster}`.")
}

/// `chinthe` for the first cluster in a file, and `chinthe-NAME` for further ones. The rules know
/// both forms.
fn job_name(cluster: &str, before: &str) -> Result<String, Failure> {
    let jobs = before
        .lines()
        .filter_map(|line| line.split('#').next()?.split_once("job_name:"));
    let jobs: Vec<&str> = jobs
        .map(|(_, name)| name.trim().trim_matches(['"', '\'']))
        .collect();
    let free = ["chinthe".to_owned(), format!("chinthe-{cluster}")]
        .into_iter()
        .find(|name| !jobs.contains(&&**name));
    match free {
        Some(free) if !before.contains(&heading(cluster)) => Ok(free),
        _ => Err(Failure::new(
            format!("the file has a job for the cluster `{cluster}` already"),
            "remove that job with its comment first; two clusters need different names in `cluster.name`",
        )),
    }
}

/// The hosts of `cluster.nodes`, or of the seeds if no node is named. Each is followed by `port`.
fn hosts(config: &Config, port: u16) -> Vec<String> {
    let url_host = |ip| SocketAddr::new(ip, port).to_string();
    if !config.cluster.nodes.is_empty() {
        return config
            .cluster
            .nodes
            .values()
            .copied()
            .map(url_host)
            .collect();
    }
    let seed_host = |seed: &Endpoint| match seed {
        Endpoint::Address(address) => url_host(address.ip()),
        Endpoint::Name(name, _) | Endpoint::Service(name) => format!("{name}:{port}"),
    };
    config.cluster.seeds.iter().map(seed_host).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape_config_of(text: &str) -> Result<String, Failure> {
        scrape_config(
            &config::parse(text, "it").expect("a valid configuration").0,
            "",
        )
    }

    #[test]
    fn the_urls_are_those_of_the_named_nodes_or_of_the_seeds() {
        let admin = "[admin]\nlisten = \"0.0.0.0:7799\"\n";
        let seeds = "[cluster]\nname = \"myweb\"\nseeds = [\"ha1\", \"[2001:db8::1]:1\"]\n";
        let text = scrape_config_of(&format!("{seeds}{admin}")).expect("a scrape configuration");
        let urls: Vec<&str> = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- url: "))
            .collect();
        assert_eq!(
            urls,
            [
                "http://ha1:7799/api/v1/prometheus/targets",
                "http://[2001:db8::1]:7799/api/v1/prometheus/targets"
            ]
        );
        let named = scrape_config_of(&format!(
            "{seeds}nodes = {{ ha1 = \"192.0.2.1\" }}\n{admin}"
        ))
        .expect("a scrape configuration");
        assert!(
            named.contains("http://192.0.2.1:7799/") && !named.contains("//ha1"),
            "{named}"
        );
    }

    #[test]
    fn the_job_continues_the_file_to_which_it_is_added() {
        let continuation =
            |before: &str| Continuation::of(before).map(|c| (c.start, c.indent)).ok();
        let is = |start: &str, indent: &str| Some((start.to_owned(), indent.to_owned()));
        for (before, expected) in [
            ("", is("scrape_configs:\n", "  ")),
            (
                "global:\n  scrape_interval: 15s",
                is("\nscrape_configs:\n", "  "),
            ),
            (
                "# scrape_configs: see below\n",
                is("scrape_configs:\n", "  "),
            ),
            (
                "global:\nscrape_configs:\n  - job_name: node\n",
                is("", "  "),
            ),
            (
                "scrape_configs: # all\n- job_name: node\n  static_configs:\n    - targets: []",
                is("\n", ""),
            ),
            ("scrape_configs:\n", is("", "  ")),
            ("scrape_configs: []\n", None),
            ("scrape_configs:\n  - job_name: node\nalerting:\n", None),
        ] {
            assert_eq!(continuation(before), expected, "{before}");
        }
    }

    #[test]
    fn a_second_cluster_gets_its_own_job_and_no_cluster_gets_two() {
        let add = |cluster: &str, before: &str| {
            let text = format!(
                "[cluster]\nname = '{cluster}'\nseeds = ['ha1']\n[admin]\nnode_port = 7781\n"
            );
            let (config, _) = config::parse(&text, "it").expect("a valid configuration");
            scrape_config(&config, before).map(|job| format!("{before}{job}"))
        };
        let file = add("db", &add("web", "").expect("one job")).expect("two jobs");
        let jobs: Vec<&str> = file
            .lines()
            .filter_map(|line| line.strip_prefix("  - job_name: "))
            .collect();
        assert_eq!(
            (jobs, file.matches("scrape_configs:").count()),
            (vec!["chinthe", "chinthe-db"], 1)
        );
        assert!(add("web", &file).is_err() && add("db", &file).is_err());
    }

    #[test]
    fn an_admin_server_that_only_its_own_host_can_reach_is_an_error() {
        let seeds = "[cluster]\nname = \"myweb\"\nseeds = [\"ha1\"]\n";
        for admin in [
            "",
            "[admin]\nlisten = \"\"\n",
            "[admin]\nlisten = \"[::1]:7781\"\n",
        ] {
            assert!(
                scrape_config_of(&format!("{seeds}{admin}")).is_err(),
                "{admin}"
            );
        }
        let without_nodes =
            "[cluster]\nname = \"myweb\"\nseeds = []\n[admin]\nlisten = \"0.0.0.0:7781\"\n";
        assert!(scrape_config_of(without_nodes).is_err());
    }
}

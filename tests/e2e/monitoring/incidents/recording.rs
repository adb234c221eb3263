//! The scrapes of a cluster during an incident. Each one stands for a minute, so that a quarter of
//! an hour takes some seconds.

use std::net::TcpStream;
use std::time::{Duration, Instant};
use std::{fs, thread};

use chinthe_lab::Node;

use crate::support::alerting::{Scrape, scrape};
use crate::support::cluster::{Cluster, VIP, WAIT_TIMEOUT};
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::shop::{Behaviour, Shop};

/// The series that show the state of the cluster, as opposed to its traffic.
const STATE: [&str; 9] = [
    "chinthe_vip_active{",
    "chinthe_vip_address_present{",
    "chinthe_vip_holder_info{",
    "chinthe_vip_path_up{",
    "chinthe_vip_vacant{",
    "chinthe_outage{",
    "chinthe_member_up{",
    "chinthe_node_problems{",
    "up{",
];

pub(super) struct Recording<'a> {
    pub(super) cluster: &'a Cluster<Shop>,
    /// One for each minute, with all nodes.
    pub(super) scrapes: Vec<Scrape>,
    /// The minute in which Prometheus restarts.
    pub(super) restart: Option<usize>,
    /// What Prometheus gets instead of the true scrape.
    alter: fn(&mut Scrape),
    /// Connections that stay open until the recording ends.
    pub(super) open: Vec<TcpStream>,
}

impl<'a> Recording<'a> {
    /// Repairs the backends, and reboots all nodes at once with this configuration, so that they
    /// forget the previous incident.
    pub(super) fn begin(
        cluster: &'a Cluster<Shop>,
        config: &str,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let lab = &cluster.lab;
        cluster.set_app2(Behaviour::Healthy);
        cluster.set_spare(Behaviour::Healthy);
        for name in ["web1", "web2"] {
            lab.web(name)?.start()?;
        }
        let web2 = lab.machine("web2")?;
        web2.cut_off(false)?;
        web2.command("nft").arg("flush ruleset").succeed()?;
        // The VIP is there only after an incident with a foreign host.
        let _ = web2.remove_address(VIP);
        for node in lab.nodes().iter().filter(|node| node.launcher().is_ok()) {
            node.power_off()?;
        }
        let mut recording = Self {
            cluster,
            scrapes: Vec::new(),
            restart: None,
            alter: |_| {},
            open: Vec::new(),
        };
        recording.set_hosts("192.168.56.11 spare.test\n")?;
        for node in lab.nodes() {
            fs::write(node.config(), config)?;
            // Each incident begins without the overrides and events of the earlier ones.
            fs::remove_dir_all(node.machine().state_directory())?;
            node.machine().boot()?;
            let mut mount = node.machine().command("mount");
            mount
                .arg("--bind")
                .arg(lab.logs().with_file_name("hosts"))
                .arg("/etc/hosts")
                .succeed()?;
            node.start()?;
        }
        cluster.await_healthy()?;
        recording.record(1);
        recording.hold(1);
        Ok(recording)
    }

    /// Changes all further scrapes, for an incident on the side of Prometheus.
    #[expect(
        clippy::unnecessary_wraps,
        reason = "it is a step in the table of incidents"
    )]
    pub(super) fn alter_with(&mut self, alter: fn(&mut Scrape)) -> Outcome {
        self.alter = alter;
        Ok(())
    }

    /// Writes `/etc/hosts` of all nodes.
    pub(super) fn set_hosts(&self, text: &str) -> Outcome {
        Ok(fs::write(
            self.cluster.lab.logs().with_file_name("hosts"),
            text,
        )?)
    }

    /// Starts or stops a web server, and waits until all nodes have noticed it.
    pub(super) fn set_web(&self, name: &str, is_up: bool) -> Outcome {
        let lab = &self.cluster.lab;
        let web = self.cluster.lab.web(name)?;
        if is_up { web.start() } else { web.stop() }?;
        let verdict = if is_up { "up" } else { "down" };
        let series = format!(
            "chinthe_backend_views{{service=\"web\",backend=\"{name}\",verdict=\"{verdict}\"}}"
        );
        let agrees = |node: &Node| node.metric(&series).is_ok_and(|nodes| nodes == Some(3.0));
        Ok(lab.wait_for(&series, WAIT_TIMEOUT, || lab.nodes().iter().all(agrees))?)
    }

    /// Waits until a counter of ha1 is above 0.
    pub(super) fn await_count(&self, series: &str) -> Outcome {
        let lab = &self.cluster.lab;
        let ha1 = self.cluster.lab.node("ha1")?;
        Ok(lab.wait_for(series, WAIT_TIMEOUT, || {
            ha1.metric(series).is_ok_and(|count| count > Some(0.0))
        })?)
    }

    /// Waits until each of these nodes has found a problem itself.
    pub(super) fn await_problem(&self, nodes: &[&str], kind: &str, subject: &str) -> Outcome {
        let lab = &self.cluster.lab;
        let series = format!("chinthe_node_problems{{kind=\"{kind}\",subject=\"{subject}\"}}");
        for name in nodes {
            let node = lab.node(name)?;
            let has_problem = || node.metric(&series).is_ok_and(|count| count.is_some());
            lab.wait_for(
                &format!("{series} on {name}"),
                2 * WAIT_TIMEOUT,
                has_problem,
            )?;
        }
        Ok(())
    }

    /// Records scrapes in a row that show the same state. The replay would stretch the milliseconds
    /// of a hand-over to a minute, and likewise those in which only some nodes have noticed a fault.
    pub(super) fn record(&mut self, minutes: usize) {
        let started_at = Instant::now();
        let mut steady: Vec<Scrape> = Vec::new();
        // One further scrape confirms the state.
        while steady.len() <= minutes {
            assert!(
                started_at.elapsed() < 3 * WAIT_TIMEOUT,
                "the state changes all the time"
            );
            let latest = self.cluster.lab.nodes().iter().flat_map(scrape).collect();
            steady.retain(|earlier| state(earlier).eq(state(&latest)));
            steady.push(latest);
            // Each backend gets clients in this time.
            #[expect(
                clippy::disallowed_methods,
                reason = "each backend needs time to get clients"
            )]
            thread::sleep(Duration::from_millis(100));
        }
        steady.pop();
        steady.iter_mut().for_each(self.alter);
        self.scrapes.append(&mut steady);
    }

    /// Lets the latest scrape last for this many further minutes.
    pub(super) fn hold(&mut self, minutes: usize) {
        let latest = self.scrapes.last().cloned().unwrap_or_default();
        self.scrapes.resize(self.scrapes.len() + minutes, latest);
    }
}

fn state(scrape: &Scrape) -> impl Iterator<Item = (&String, &String)> {
    scrape
        .iter()
        .filter(|(series, _)| STATE.iter().any(|name| series.starts_with(name)))
}

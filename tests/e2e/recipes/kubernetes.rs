//! The recipe for Kubernetes, with etcd, kube-apiserver and curl. A kubelet runs chinthe on ha1 as
//! the static pod.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use chinthe_core::ConnectionList;
use chinthe_lab::{Lab, Node, Sandbox, holds_within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::client::{Client, work_through};
use super::{is_root, machines, move_vip, serve, shipped, start_etcd, wait_for};
use crate::support::cluster::{CHINTHE, WAIT_TIMEOUT, holder};
use crate::support::harness::{Outcome, is_installed, peers_are_required};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::{shows, tell};

const CONFIG_MAPS: &str = "https://192.168.56.69:6443/api/v1/namespaces/default/configmaps";

pub(super) fn keeps_its_api_and_every_acknowledged_object(sandbox: Sandbox) -> Outcome {
    if Command::new("kube-apiserver")
        .arg("--version")
        .succeed()
        .is_err()
    {
        assert!(!peers_are_required(), "kube-apiserver is missing");
        println!(
            "skipped: kube-apiserver is missing; `tests/run --recipes` installs it if it finds micromamba"
        );
        return Ok(());
    }
    let needs = [
        ("etcd", "etcd-server"),
        ("containerd", "containerd"),
        ("crun", "crun"),
        ("curl", "curl"),
        ("openssl", "openssl"),
    ];
    if !needs
        .iter()
        .all(|(program, package)| is_installed(program, package))
        || !is_root(&sandbox)
    {
        return Ok(());
    }
    let directory = sandbox.directory();
    let lab = machines(sandbox, "kubernetes", 0)?;
    let request = "req -x509 -key key.pem -subj /CN=api \
                   -addext subjectAltName=IP:192.168.56.69 -out certificate.pem";
    for arguments in [
        "ecparam -genkey -noout -name prime256v1 -out key.pem",
        request,
    ] {
        Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(directory)
            .succeed()?;
    }
    fs::write(
        directory.join("tokens.csv"),
        "secret,admin,admin,system:masters\n",
    )?;
    let mut etcd = Vec::new();
    for node in lab.nodes() {
        host::open(node, &["tcp dport { 2379, 2380 }".into()])?;
        etcd.push(start_etcd(&lab, node)?);
    }
    let [ha1, ha2, ha3] = lab.nodes() else {
        return Err("the recipe has three nodes".into());
    };
    let mut kubelet = ha1.machine().command(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/e2e/recipes/kubelet"
    ));
    kubelet
        .arg(CHINTHE)
        .args([ha1.config(), ha1.secret(), &shipped("kubernetes/pod.yaml")]);
    serve(&lab, ha1, "kubelet", &mut kubelet)?;
    ha2.start()?;
    ha3.start()?;
    wait_for("a holder without any API server", || {
        Ok(holder(ha1).ok_or("no holder")?)
    })?;
    let mut servers = Vec::new();
    for node in lab.nodes() {
        servers.push(start_api_server(&lab, node, directory)?);
    }
    move_vip(&lab, "api", ha1)?;
    let curl = format!(
        "curl -fsS --max-time 20 --cacert {}/certificate.pem --oauth2-bearer secret {CONFIG_MAPS}",
        directory.display()
    );
    let create = r#"-o /dev/null --json "{\"metadata\": {\"name\": \"$NUMBER\"}}""#;
    let client = Client::start(&lab, "writer", &format!("{curl} {create}"))?;

    let watches = Watches::start(&lab, &curl)?;
    let signal_etcd = |signal| {
        etcd.iter()
            .try_for_each(|member| kill_process(Pid::from_child(member), signal))
    };
    work_through(&[&client], "etcd pauses", || {
        signal_etcd(Signal::STOP)?;
        let are_down = || {
            ["ha1", "ha2", "ha3"]
                .iter()
                .all(|server| shows(ha1, server, "down"))
        };
        wait_for("all API servers to be down", || {
            are_down().then_some(()).ok_or("one is up".into())
        })?;
        Ok(signal_etcd(Signal::CONT)?)
    })?;
    assert_eq!(watches.finish("etcd pauses")?, [Fate::Continues; 4]);

    move_vip(&lab, "api", ha1)?;
    let watches = Watches::start(&lab, &curl)?;
    work_through(&[&client], "the holder is drained", || {
        Ok(tell(&lab, &["drain", "--node", "ha1"])?)
    })?;
    let fates = watches.finish("the holder is drained")?;
    assert!(
        fates[..2] == [Fate::Continues; 2] && !fates.contains(&Fate::Hangs),
        "{fates:?}"
    );
    tell(&lab, &["ready", "--node", "ha1"])?;
    move_vip(&lab, "api", ha1)?;

    work_through(&[&client], "an API server is killed", || {
        Ok(servers[1].kill()?)
    })?;
    // The kubelets of the control plane use the VIP, too, although their own machines have a server
    // at this port.
    for node in lab.nodes() {
        wait_for("an answer on a node", || {
            Ok(node.machine().command("sh").args(["-c", &curl]).succeed()?)
        })?;
    }
    let watches = Watches::start(&lab, &curl)?;
    // The other nodes know only the connections that the holder has listed.
    holds_within(ConnectionList::INTERVAL * 2, || false);
    work_through(&[&client], "the holder loses its power", || {
        Ok(ha1.power_off()?)
    })?;
    assert_eq!(
        watches.finish("the holder loses its power")?,
        [Fate::Ends; 4]
    );
    client.assert_nothing_lost(|| {
        let list: Value = serde_json::from_str(
            &lab.machine("client")?
                .command("sh")
                .args(["-c", &curl])
                .succeed()?,
        )?;
        let names = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|item| item["metadata"]["name"].as_str());
        Ok(names.collect::<Vec<_>>().join("\n"))
    })
}

/// A watch of the `ConfigMaps` on each of the [`WATCHERS`], with the file of its events. curl only
/// receives.
struct Watches(Vec<(Child, PathBuf)>);

const WATCHERS: [&str; 4] = ["client", "ha1", "ha2", "ha3"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Continues,
    Ends,
    Hangs,
}

impl Watches {
    /// Returns when each one has got an event.
    fn start(lab: &Lab, curl: &str) -> Result<Self, Box<dyn Error>> {
        let script = format!(
            "exec {}?watch=true --no-buffer",
            curl.replace("--max-time 20 ", "")
        );
        let mut watches = Vec::new();
        for name in WATCHERS {
            let events = lab.logs().with_file_name(format!("{name}.watch"));
            let watch = lab
                .machine(name)?
                .command("sh")
                .args(["-c", &script])
                .stdout(File::create(&events)?)
                .spawn()?;
            wait_for("the first event", || {
                (length(&events) > 0).then_some(()).ok_or("no event".into())
            })?;
            watches.push((watch, events));
        }
        Ok(Self(watches))
    }

    /// Finds out which watches get further events, prints that, and ends them.
    fn finish(self, fault: &str) -> Result<Vec<Fate>, Box<dyn Error>> {
        let mut fates = Vec::new();
        for (name, (mut watch, events)) in WATCHERS.into_iter().zip(self.0) {
            let before = length(&events);
            holds_within(WAIT_TIMEOUT, || {
                length(&events) > before || !matches!(watch.try_wait(), Ok(None))
            });
            let fate = match watch.try_wait()? {
                Some(_) => Fate::Ends,
                None if length(&events) > before => Fate::Continues,
                None => Fate::Hangs,
            };
            println!("{fault}, watch on {name}: {fate:?}");
            watch.kill()?;
            watch.wait()?;
            fates.push(fate);
        }
        Ok(fates)
    }
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |file| file.len())
}

/// Starts an API server as kubeadm does: on all addresses, and with the etcd of its own machine.
/// Waits until it is ready.
fn start_api_server(lab: &Lab, node: &Node, directory: &Path) -> Result<Child, Box<dyn Error>> {
    let address = node.machine().address();
    let directory = directory.display();
    let options = format!(
        "--etcd-servers=http://{address}:2379 --advertise-address={address} --service-cluster-ip-range=10.96.0.0/16 \
         --tls-cert-file={directory}/certificate.pem --tls-private-key-file={directory}/key.pem \
         --authorization-mode=RBAC --token-auth-file={directory}/tokens.csv --service-account-issuer=https://kubernetes.default.svc \
         --service-account-key-file={directory}/key.pem --service-account-signing-key-file={directory}/key.pem"
    );
    // An API server derives its identity from the host's name.
    let mut command = node.machine().command("unshare");
    command.args([
        "--uts",
        "sh",
        "-c",
        &format!("hostname {} && exec kube-apiserver \"$@\"", node.name()),
        "sh",
    ]);
    let server = serve(
        lab,
        node,
        "kube-apiserver",
        command.args(options.split(' ')),
    )?;
    let arguments = [
        "-fsS",
        "--max-time",
        "20",
        "--insecure",
        "https://127.0.0.1:6443/readyz",
    ];
    wait_for("the API server", || {
        Ok(node.machine().command("curl").args(arguments).succeed()?)
    })?;
    Ok(server)
}

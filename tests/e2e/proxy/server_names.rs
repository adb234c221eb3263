//! Services that are chosen by the TLS server name, with openssl's client and servers.

use std::error::Error;
use std::fs;
use std::process::{Command, Stdio};

use chinthe_lab::{Lab, Sandbox};

use crate::support::cluster::{self, CHINTHE, WAIT_TIMEOUT, holder, is_ready};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::await_none;
use crate::support::program::Program;
use crate::support::reload::{change, file, reload};
use crate::support::servers::run;

pub(super) const TESTS: &[Test] = &[
    test_fn!(an_imported_frontend_gives_each_tls_client_the_site_that_haproxy_gives_it),
    test_fn!(sites_are_added_by_a_reload_and_all_are_down_if_their_port_is_closed).long(),
];

/// Starts a TLS server on each web machine. Its certificate has the machine's name.
fn start_sites(lab: &Lab, count: usize) -> Outcome {
    for number in 1..=count {
        let machine = lab.machine(&format!("web{number}"))?;
        let script = format!(
            "cd /run/chinthe; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out crt -subj /CN=web{number}
             exec openssl s_server -quiet -www -accept 443 -key key -cert crt"
        );
        run(
            machine.command("sh").args(["-ec", &script]),
            &lab.logs().join("sites.log"),
        )?;
        let address = format!("{}:443", machine.address());
        lab.wait_for("a site", WAIT_TIMEOUT, || {
            site(lab, &address, "-noservername").is_some()
        })?;
    }
    Ok(())
}

/// The name in the certificate that a client with these options gets.
fn site(lab: &Lab, address: &str, options: &str) -> Option<String> {
    let mut client = lab.machine("client").ok()?.command("timeout");
    client
        .args(["10", "openssl", "s_client", "-brief", "-connect", address])
        .args(options.split(' '));
    let said = client.stdin(Stdio::null()).output().ok()?.stderr;
    let said = String::from_utf8_lossy(&said);
    let line = said
        .lines()
        .find(|line| line.starts_with("Peer certificate:"))?;
    line.rsplit(['=', ' ']).next().map(str::to_owned)
}

const HAPROXY: &str = "
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
frontend tls
    bind :443
    bind :8443
    tcp-request inspect-delay 5s
    tcp-request content accept if { req_ssl_hello_type 1 }
    acl git req.ssl_sni -i git.example.org code.example.org
    use_backend one if git || { req.ssl_sni -i exact.apps.example.org }
    use_backend two if { req.ssl_sni -m end -i .apps.example.org }
    use_backend one if { req.ssl_sni -i late.apps.example.org }
    default_backend three
frontend strict
    bind :444
    tcp-request inspect-delay 5s
    tcp-request content accept if { req.ssl_hello_type 1 }
    use_backend two if { req.ssl_sni,lower git.example.org }
backend one
    server s 192.168.56.11:443
backend two
    server s 192.168.56.12:443
backend three
    server s 192.168.56.13:443
";

fn import(sandbox: &Sandbox) -> Result<String, Box<dyn Error>> {
    let path = sandbox.directory().join("haproxy.cfg");
    fs::write(&path, HAPROXY)?;
    let mut import = Command::new(CHINTHE);
    let imported = import
        .args(["import", "--node", "ha1=192.168.56.21", "--haproxy"])
        .arg(path)
        .succeed()?;
    Ok(imported)
}

fn an_imported_frontend_gives_each_tls_client_the_site_that_haproxy_gives_it(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("haproxy", "haproxy") || !is_installed("openssl", "openssl") {
        return Ok(());
    }
    let imported = import(&sandbox)?;
    let lab = cluster::with_file(sandbox, imported)
        .backends(3)
        .without_daemons()
        .start()?;
    let [ours, theirs] = [lab.node("ha1")?, lab.node("ha2")?];
    fs::write(
        theirs.machine().run_directory().join("haproxy.cfg"),
        HAPROXY,
    )?;
    let mut haproxy = theirs.machine().command("haproxy");
    run(
        haproxy.args(["-db", "-n", "100", "-f", "/run/chinthe/haproxy.cfg"]),
        &lab.logs().join("haproxy.log"),
    )?;
    ours.start()?;
    start_sites(&lab, 3)?;
    let sites = |port: u16, options: &str| {
        [ours, theirs].map(|node| {
            site(
                &lab,
                &format!("{}:{port}", node.machine().address()),
                options,
            )
        })
    };
    lab.wait_for("both proxies", WAIT_TIMEOUT, || {
        sites(443, "-noservername").iter().all(Option::is_some)
    })?;
    for (port, options, expected) in [
        (443, "-servername git.example.org", Some("web1")),
        (8443, "-servername Code.Example.ORG -tls1_2", Some("web1")),
        (443, "-servername exact.apps.example.org", Some("web1")),
        (443, "-servername late.apps.example.org", Some("web2")),
        (443, "-servername a.b.apps.example.org", Some("web2")),
        (443, "-servername apps.example.org", Some("web3")),
        (443, "-servername x.git.example.org", Some("web3")),
        (8443, "-noservername", Some("web3")),
        (444, "-servername GIT.example.org", Some("web2")),
        (444, "-servername other.example.org", None),
    ] {
        assert_eq!(
            sites(port, options).each_ref().map(Option::as_deref),
            [expected; 2],
            "{port} {options}"
        );
    }
    Ok(())
}

const DEFAULT_SITE: &str = "
[cluster]
name = 'sites'
nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22' }

[[vip]]
name = 'vi_1'
address = '192.168.56.69'
priority = { ha1 = 101 }

[[service]]
name = 'web'
listen = ['443']
backend = [{ name = 'web1', address = '192.168.56.11:443' }]
";

const NAMED_SITE: &str = "
[[service]]
name = 'git'
listen = ['443']
server_names = ['git.example.org']
backend = [{ name = 'web2', address = '192.168.56.12:443' }]
";

fn sites_are_added_by_a_reload_and_all_are_down_if_their_port_is_closed(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("openssl", "openssl") || !is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = cluster::with_file(sandbox, DEFAULT_SITE)
        .backends(2)
        .start()?;
    start_sites(&lab, 2)?;
    let ha1 = lab.node("ha1")?;
    let await_site = |expected: &str| {
        let git = || site(&lab, "192.168.56.69:443", "-servername git.example.org");
        lab.wait_for(expected, WAIT_TIMEOUT, || {
            git().as_deref() == Some(expected)
        })
    };
    await_site("web1")?;
    lab.wait_for("ready nodes", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(is_ready)
    })?;
    for node in lab.nodes() {
        change(node, &(file(node)? + NAMED_SITE))?;
    }
    await_site("web2")?;
    await_none(&lab, &["ha1", "ha2"])?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        holder(ha1).as_deref() == Some("ha1")
    })?;
    await_site("web2")?;

    let right = file(ha1)?;
    fs::write(
        ha1.config(),
        right.replace("git.example.org", "git.example.ogr"),
    )?;
    let (status, said) = reload(ha1)?;
    assert!(
        status == Some(1) && said.contains("`git.example.org`"),
        "{said}"
    );
    fs::write(ha1.config(), right)?;

    for node in lab.nodes() {
        let rules = "add table inet t; add chain inet t c { type filter hook input priority 0; }; add rule inet t c tcp dport 443 drop";
        node.machine().command("nft").arg(rules).succeed()?;
    }
    lab.wait_for("an outage of both services", 3 * WAIT_TIMEOUT, || {
        let status = ha1.status().unwrap_or_default();
        (0..2).all(|service| status["services"][service]["outage"] == "port_closed")
    })?;
    Ok(())
}

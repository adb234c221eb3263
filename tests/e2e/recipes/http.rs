//! The recipe for HTTP and TLS, with haproxy or nginx, beside keepalived and through each fault.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use chinthe_lab::{Lab, Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, Socket, Type};

use super::client::{Client, work_through};
use super::{await_well, machines, read, serve, start_keepalived, stop_keepalived, wait_for};
use crate::support::cluster::{self, VIP};
use crate::support::edit::Edit;
use crate::support::firewall::{accept_packets, nft};
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::problems::await_problem;
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::servers::run;
use crate::support::tls::{Connector, Stream};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// In place of the distribution's main file, which includes that of the recipe. One process is
/// easier to kill.
const NGINX: &str = "
user root;
daemon off;
master_process off;
pid nginx.pid;
events { worker_connections 60; }
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    include nginx.conf;
}
";

const KEEPALIVED: &str = "
vrrp_instance web {
    interface eth1
    virtual_router_id 51
    priority PRIORITY
    virtual_ipaddress {
        192.168.56.69
    }
}
";

/// The last bytes of the clients' addresses. One address would reach only one node.
const HOSTS: std::ops::Range<u8> = 200..208;

pub(super) fn with_an_unchanged_haproxy_answers_through_each_fault(sandbox: Sandbox) -> Outcome {
    test(sandbox, "haproxy", "-db -f /run/chinthe/haproxy.cfg")
}

pub(super) fn with_an_unchanged_nginx_answers_through_each_fault(sandbox: Sandbox) -> Outcome {
    test(sandbox, "nginx", "-p /run/chinthe -c main.conf -e stderr")
}

/// The machines of the recipe, with a proxy on each node.
struct Site<'a> {
    lab: &'a Lab,
    program: &'a str,
    options: &'a str,
    proxies: BTreeMap<&'a str, Child>,
    pem: PathBuf,
    tls: Connector,
}

impl<'a> Site<'a> {
    fn start_proxy(&mut self, node: &'a Node) -> Outcome {
        let mut command = node.machine().command(self.program);
        let proxy = serve(
            self.lab,
            node,
            self.program,
            command.args(self.options.split(' ')),
        )?;
        self.proxies.insert(node.name(), proxy);
        Ok(())
    }

    fn kill_proxy(&mut self, node: &Node) -> Outcome {
        let mut proxy = self
            .proxies
            .remove(node.name())
            .ok_or("each node has a proxy")?;
        proxy.kill()?;
        proxy.wait()?;
        Ok(())
    }

    fn on_client(&self, script: &str) -> Result<String> {
        Ok(self
            .lab
            .machine("client")?
            .command("sh")
            .args(["-ec", script])
            .succeed()?)
    }

    fn curl(&self, host: impl Display) -> String {
        let pem = self.pem.display();
        format!(
            "curl -fsS -m 5 --interface 192.168.56.{host} --cacert {pem} --resolve www.example.test:443:{VIP} https://www.example.test/"
        )
    }

    fn await_clients(&self) -> Outcome {
        wait_for("all clients", || {
            HOSTS
                .into_iter()
                .try_for_each(|host| self.on_client(&self.curl(host)).map(drop))
        })
    }

    /// An HTTPS connection with the first half of a request.
    fn begin_request(&self) -> Result<Stream> {
        let tls = &self.tls;
        let mut open = self
            .lab
            .machine("client")?
            .namespace()
            .within(|| tls.connect((VIP, 443).into()))?;
        open.write_all(b"GET / HTTP/1.0\r\n")?;
        Ok(open)
    }

    /// How many clients succeed in each situation. `await_report` waits until a monitor, if there is
    /// one, reports an outage.
    fn count_successes(
        &mut self,
        await_report: impl Fn() -> Outcome,
    ) -> Result<BTreeMap<&'static str, usize>> {
        self.await_clients()?;
        let count = |script: &dyn Fn(u8) -> String| {
            HOSTS
                .filter(|host| self.on_client(&script(*host)).is_ok())
                .count()
        };
        let sticks = |host| {
            format!(
                "for _ in 1 2 3 4; do {} >/run/chinthe/reply; grep -om1 'web[12]' /run/chinthe/reply; done | uniq | wc -l | grep -qx 1",
                self.curl(host)
            )
        };
        let resumes = |host| {
            let connect = format!(
                "openssl s_client -tls1_2 -bind 192.168.56.{host}:0 -connect {VIP}:443 </dev/null"
            );
            format!(
                "{connect} -sess_out /run/chinthe/tls; {connect} -sess_in /run/chinthe/tls | grep ^Reused"
            )
        };
        let mut counts = BTreeMap::from([
            ("keep their server", count(&sticks)),
            ("resume TLS", count(&resumes)),
        ]);
        counts.insert("get a certificate", self.order_certificates()?);
        counts.insert("outlast a peak", self.fill(&await_report)?);
        self.await_clients()?;

        for node in self.lab.nodes() {
            self.kill_proxy(node)?;
        }
        await_report()?;
        let is_refused = |host: &u8| {
            self.on_client(&format!("{} || test $? = 7", self.curl(host)))
                .is_ok()
        };
        counts.insert(
            "are refused at once without a proxy",
            HOSTS.filter(is_refused).count(),
        );
        for node in self.lab.nodes() {
            self.start_proxy(node)?;
        }
        self.await_clients()?;
        Ok(counts)
    }

    /// Fills the proxies with idle connections. Returns how many earlier clients get a reply meanwhile.
    fn fill(&self, await_report: impl Fn() -> Outcome) -> Result<usize> {
        let earlier: Vec<_> = (0..10)
            .map(|_| self.begin_request())
            .collect::<Result<_>>()?;
        let connect = |host| -> io::Result<Socket> {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&SocketAddr::from(([192, 168, 56, host], 0)).into())?;
            socket.connect_timeout(
                &SocketAddr::from((VIP, 443)).into(),
                Duration::from_millis(10),
            )?;
            // nginx closes a connection that has sent nothing when it needs the place.
            socket.send(&[0x16])?;
            Ok(socket)
        };
        let flood = || {
            Ok(HOSTS
                .cycle()
                .take(600)
                .flat_map(connect)
                .collect::<Vec<_>>())
        };
        let _idle = self.lab.machine("client")?.namespace().within(flood)?;
        await_report()?;
        self.on_client("ip neighbour flush all")?;
        Ok(earlier.into_iter().flat_map(finish_request).count())
    }

    /// Starts Pebble on the client's machine. Its validations come from each of the addresses in turn.
    fn start_acme_server(&self) -> Outcome {
        let client = self.lab.machine("client")?;
        let address = client.address();
        let pem = self.pem.with_file_name("acme.pem");
        let sources: Vec<_> = HOSTS
            .enumerate()
            .map(|(turn, host)| format!("{turn} : 192.168.56.{host}"))
            .collect();
        self.on_client(&format!(
"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=acme -addext subjectAltName=IP:{address} >{}
             nft 'table ip acme {{ chain out {{ type nat hook postrouting priority 100; tcp dport 80 snat to numgen inc mod 8 map {{ {} }}; }}; }}'",
pem.display(), sources.join(", ")))?;
        let settings = serde_json::json!({"pebble": {"listenAddress": ":14000", "certificate": pem, "privateKey": pem, "httpPort": 80}});
        fs::write(
            client.run_directory().join("pebble.json"),
            settings.to_string(),
        )?;
        for (name, command) in [
("dns", format!("dnsmasq -d -C /dev/null -R -p 5353 --local=/test/ --address=/example.test/{VIP}")),
("pebble", "PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config /run/chinthe/pebble.json -dnsserver 127.0.0.1:5353".into()),
] {
run(client.command("env").args(command.split(' ')), &self.lab.logs().join(format!("{name}.log")))?;
}
        wait_for("Pebble", || {
            self.on_client("curl -fsk https://127.0.0.1:14000/dir")
                .map(drop)
        })
    }

    /// Orders certificates on the node that has the VIP, each with a new account. Returns how many arrive.
    fn order_certificates(&self) -> Result<usize> {
        let acme = self.lab.machine("client")?.address();
        let order = format!(
            "ip address show eth1 | grep -q {VIP}/; rm -rf /run/chinthe/lego; LEGO_CA_CERTIFICATES={} lego --server https://{acme}:14000/dir \
             --path /run/chinthe/lego --accept-tos --email you@example.test --domains www.example.test --http --http.port 127.0.0.1:8888 --pem run",
            self.pem.with_file_name("acme.pem").display()
        );
        let succeeds = |node: &Node| {
            node.machine()
                .command("sh")
                .args(["-ec", &order])
                .succeed()
                .is_ok()
        };
        Ok((0..2)
            .filter(|_| self.lab.nodes().iter().any(succeeds))
            .count())
    }
}

/// Sends the rest of a request, and returns the reply's version and status code.
fn finish_request(mut open: Stream) -> io::Result<[u8; 12]> {
    let mut status = [0; 12];
    open.write_all(b"Host: www.example.test\r\n\r\n")?;
    open.read_exact(&mut status)?;
    Ok(status)
}

/// Runs the situations with keepalived, and then with chinthe, which keeps running.
fn compare_with_keepalived(site: &mut Site<'_>) -> Outcome {
    let lab = site.lab;
    site.start_acme_server()?;
    let mut routers = Vec::new();
    for (node, priority) in lab.nodes().iter().zip(["200", "100"]) {
        host::open(
            node,
            &["tcp dport { 80, 443 }".into(), "ip protocol 112".into()],
        )?;
        routers.push(start_keepalived(
            lab,
            node.machine(),
            &KEEPALIVED.replace("PRIORITY", priority),
        )?);
    }
    let theirs = site.count_successes(|| Ok(()))?;
    routers.into_iter().rev().try_for_each(stop_keepalived)?;
    for node in lab.nodes() {
        node.start()?;
    }
    await_well(lab)?;
    let has_outage = || {
        let status = lab.nodes()[0].status()?;
        status["vips"][0]
            .get("outages")
            .map(drop)
            .ok_or_else(|| status["problems"].to_string().into())
    };
    let ours = site.count_successes(|| wait_for("an outage in the status", has_outage))?;
    for (situation, theirs) in theirs {
        println!(
            "clients that {situation}: {}, with keepalived {theirs}",
            ours[situation]
        );
        assert!(theirs > 0 && ours[situation] >= theirs, "{situation}");
    }
    Ok(())
}

fn test(sandbox: Sandbox, program: &str, options: &str) -> Outcome {
    let programs = [program, "curl", "openssl", "keepalived", "pebble", "lego"];
    if !programs
        .iter()
        .all(|program| is_installed(program, program))
        || !is_installed("dnsmasq", "dnsmasq-base")
    {
        return Ok(());
    }
    let pem = sandbox.directory().join("www.pem");
    let lab = machines(sandbox, "http", 2)?;
    let tls = Connector::with_new_certificate(&pem).map_err(|error| error.to_string())?;
    let mut site = Site {
        lab: &lab,
        program,
        options,
        proxies: BTreeMap::new(),
        pem,
        tls,
    };
    // The proxies get a small limit, and keep each client on one web server.
    let haproxy = format!(
        "global\n maxconn 60\n{} stick-table type ip size 1k\n stick on src\n",
        read("http/haproxy.cfg")?
    );
    let nginx =
        read("http/nginx.conf")?.with_text("upstream web {", "upstream web { hash $remote_addr;");
    for node in lab.nodes() {
        let directory = node.machine().run_directory();
        for (name, text) in [
            ("haproxy.cfg", &*haproxy),
            ("nginx.conf", &nginx),
            ("main.conf", NGINX),
        ] {
            fs::write(directory.join(name), text)?;
        }
        fs::copy(&site.pem, directory.join("www.pem"))?;
        site.start_proxy(node)?;
    }
    for host in HOSTS {
        lab.machine("client")?
            .add_address([192, 168, 56, host], 24)?;
    }
    compare_with_keepalived(&mut site)?;
    await_well(&lab)?;
    let client = Client::start(&lab, "HTTPS", &site.curl("$((200 + NUMBER % 8))"))?;

    // A connection that is open during a drain gets its answer from the drained node.
    let drained = await_well(&lab)?;
    let open = site.begin_request()?;
    work_through(&[&client], "the holder is drained", || {
        Ok(tell(&lab, &["drain", "--node", drained.name()])?)
    })?;
    assert_ne!(cluster::holder(drained).as_deref(), Some(drained.name()));
    assert!(finish_request(open)?.ends_with(b" 200"));
    tell(&lab, &["ready", "--node", drained.name()])?;

    let holder = await_well(&lab)?;
    let backup = lab.nodes().iter().find(|node| node.name() != holder.name());
    let backup = backup.ok_or("a pair has a backup")?.machine();
    work_through(&[&client], "a backup's proxy loses its web servers", || {
        let rule = "ip daddr { 192.168.56.11, 192.168.56.12 } tcp dport 80 reject with tcp reset";
        let chain = format!("chain out {{ type filter hook output priority -10; {rule}; }}");
        nft(backup, &[&format!("table inet fault {{ {chain}; }}")])?;
        await_problem(&lab, holder.name(), "check_fails", &["`site`"])
    })?;
    accept_packets(backup)?;
    await_well(&lab)?;

    work_through(&[&client], "a web server stops", || {
        Ok(lab.web("web1")?.stop()?)
    })?;
    for (fault, signal) in [
        ("the holder's proxy is killed", Signal::KILL),
        ("the holder's proxy hangs", Signal::STOP),
    ] {
        let node = await_well(&lab)?;
        let proxy = site
            .proxies
            .get(node.name())
            .ok_or("each node has a proxy")?;
        work_through(&[&client], fault, || {
            Ok(kill_process(Pid::from_child(proxy), signal)?)
        })?;
        site.kill_proxy(node)?;
        site.start_proxy(node)?;
    }
    let holder = await_well(&lab)?;
    work_through(&[&client], "the holder loses its power", || {
        Ok(holder.power_off()?)
    })
}

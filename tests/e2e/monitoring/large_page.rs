//! The status page of a large cluster in a real browser: 100 members, 10 VIPs, 200 backends. The
//! admin server is real, its data is generated.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use chinthe_config::Token;
use chinthe_lab::{Lab, Sandbox};
use chinthe_report::admin::{
    Daemon, EventLog, HostNames, Listed, Listeners, OverrideList, OverrideReply, OverrideRequest,
    OverrideResult, ReloadResult, RequestCounts, Sources, read_token, serve,
};
use chinthe_report::status::{ClientFilter, ClientList, Status};
use chinthe_report::telemetry::{MetricsFormat, Record};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};

use crate::monitoring::page::{choose, enter_token, is_installed, take_pictures};
use crate::support::browser::Browser;
use crate::support::cluster;
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[
    test_fn!(with_100_members_it_updates_within_2_s).heavy(),
    test_fn!(folded_backends_arrive_when_they_are_unfolded_or_searched_for).heavy(),
];

const MEMBERS: usize = 100;
const VIPS: usize = 10;
const SERVICES: usize = 20;
const BACKENDS: usize = 10;

/// The longest time from the request to the changed page, in milliseconds.
const MAX_UPDATE_MS: f64 = 2000.0;

const TOKEN: &str = "0123456789abcdef-of-a-large-one";
const PORT: u16 = 7781;

fn with_100_members_it_updates_within_2_s(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (_lab, browser, holder) = open_page(sandbox, BACKENDS)?;
    let count = |selector: &str| {
        browser.run(&format!(
            "return document.querySelectorAll('{selector}').length"
        ))
    };
    assert_eq!(count("#nodes tbody tr")?, MEMBERS);
    assert_eq!(count(".service tbody tr")?, SERVICES * BACKENDS);

    let durations = browser.run(
        "return (async () => {
            const durations = [], { refresh } = await import('/page.js');
            for (let update = 0; update < 9; update++) {
                await refresh(); // waits for a running update
                const start = performance.now();
                await refresh();
                document.body.getBoundingClientRect(); // includes the layout
                durations.push(performance.now() - start);
            }
            return durations;
        })()",
    )?;
    let mut durations: Vec<f64> = durations
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_f64)
        .collect();
    durations.sort_by(f64::total_cmp);
    let bytes = browser
        .run("return fetch('/').then((answer) => answer.text()).then((text) => text.length)")?;
    eprintln!("updates of {bytes} characters took {durations:.0?} ms");
    assert_eq!(durations.len(), 9);
    assert!(durations[4] < MAX_UPDATE_MS, "{durations:.0?} ms");

    holder.store(42, Ordering::Relaxed);
    browser.wait_for(
        "node042 to be shown",
        "document.querySelector('.vip .holder strong').textContent === 'node042'",
    )?;
    // The actions work as in a small cluster.
    enter_token(&browser, TOKEN)?;
    choose(&browser, "vip9", "move")?;
    assert_eq!(count("#confirm-node option")?, MEMBERS - 1);
    browser.click("#confirm-no")?;
    choose(&browser, "service19/web9", "drain")?;
    assert_eq!(
        browser.run("return document.querySelector('#confirm').open")?,
        true
    );
    assert_eq!(
        browser.run("return document.querySelector('#stale').hidden")?,
        true
    );
    let errors = browser.console()?;
    assert!(errors.is_empty(), "{errors:#?}");
    Ok(())
}

fn folded_backends_arrive_when_they_are_unfolded_or_searched_for(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (_lab, browser, _) = open_page(sandbox, 30)?;
    let rows = |service: &str| {
        format!(
            "[...document.querySelectorAll('#service-{service} tbody tr')].filter((row) => row.checkVisibility())"
        )
    };
    // One backend of a service is down at most.
    let is_folded = format!("{}.length <= 1", rows("service19"));
    browser.wait_for("a folded service", &is_folded)?;
    browser.click("#more-service-service19 summary")?;
    browser.wait_for("all rows", &format!("{}.length === 30", rows("service19")))?;
    browser.click("#more-service-service19 summary")?;
    browser.wait_for("no rows", &is_folded)?;

    take_pictures(&browser, "large")?;
    browser.write("#filter", "Service7/web21")?;
    let found = format!("{}.map((row) => row.id).join()", rows("service7"));
    browser.wait_for("the row", &format!("{found} === 'backend-service7/web21'"))?;
    let errors = browser.console()?;
    assert!(errors.is_empty(), "{errors:#?}");
    Ok(())
}

/// Opens the page of a cluster with so many `backends` in each service. Also returns the number of the
/// holder.
fn open_page(
    sandbox: Sandbox,
    backends: usize,
) -> Result<(Lab, Browser, Arc<AtomicUsize>), Box<dyn Error>> {
    // Only for its hub, where the browser runs.
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let holder = Arc::new(AtomicUsize::new(0));
    let token = token(&lab.logs().with_file_name("token"))?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT))?;
    let shared_holder = Arc::clone(&holder);
    // The thread ends with the process of this test.
    thread::spawn(move || serve_page(listener, shared_holder, backends, token));

    let browser = Browser::start(&lab.logs().with_file_name("browser"))?;
    browser.open(&format!("http://127.0.0.1:{PORT}/"))?;
    Ok((lab, browser, holder))
}

fn token(path: &Path) -> Result<Token, Box<dyn Error>> {
    fs::write(path, TOKEN)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(Token::with_all_rights(&read_token(
        path,
        fs::File::open(path),
    )?))
}

/// Serves the admin interface of a node of that cluster.
fn serve_page(listener: TcpListener, holder: Arc<AtomicUsize>, backends: usize, token: Token) {
    let events = EventLog::default();
    for number in 0..500 {
        events.push(event(number));
    }
    let sources = Sources {
        owed_replies: watch::Sender::default(),
        daemon: Box::new(LargeCluster {
            holder,
            backends,
            requests: AtomicUsize::new(0),
            token,
        }),
        events,

        names: HostNames::new(&[], ""),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    listener.set_nonblocking(true).expect("it is a socket");
    let Err(error) = runtime.block_on(serve(
        Listeners {
            tcp: Some(listener),
            socket: None,
            node: None,
        },
        sources,
    ));
    eprintln!("the server has ended: {error}");
}

struct LargeCluster {
    /// The number of the node that holds all VIPs.
    holder: Arc<AtomicUsize>,
    backends: usize,
    /// Each request gets a slightly different status.
    requests: AtomicUsize,
    token: Token,
}

impl Daemon for LargeCluster {
    fn status(&self) -> Status {
        status(
            self.holder.load(Ordering::Relaxed),
            self.requests.fetch_add(1, Ordering::Relaxed),
            self.backends,
        )
    }

    fn tokens(&self) -> Vec<Token> {
        vec![self.token.clone()]
    }

    fn metrics(&self, _format: MetricsFormat, _requests: RequestCounts) -> Vec<String> {
        Vec::new()
    }

    fn clients(&self, _filter: ClientFilter) -> oneshot::Receiver<Listed<ClientList>> {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Ok(ClientList::default()));
        receiver
    }

    fn scrape_targets(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn overrides(&self) -> OverrideList {
        OverrideList::default()
    }

    fn set_override(
        &self,
        _: OverrideRequest,
        _: chinthe_report::admin::Operator,
    ) -> oneshot::Receiver<OverrideResult> {
        // The dialog asks for a verdict.
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Ok(OverrideReply::default()));
        receiver
    }

    fn reload(
        &self,
        _operator: String,
        _scope: chinthe_report::admin::ReloadScope,
    ) -> oneshot::Receiver<ReloadResult> {
        oneshot::channel().1
    }

    fn upgrade(&self, _operator: String, _if_new: bool) -> oneshot::Receiver<ReloadResult> {
        oneshot::channel().1
    }

    fn adopt(
        &self,
        _: chinthe_report::admin::AdoptRequest,
        _: String,
    ) -> oneshot::Receiver<chinthe_report::admin::AdoptResult> {
        oneshot::channel().1
    }

    fn dropped_events(&self) -> u64 {
        0
    }
}

fn event(number: usize) -> Record {
    let document = json!({
        "timestamp": "2026-11-22T10:00:00Z", "level": "INFO", "event": "member.joined",
        "member": format!("node{number:03}"), "address": "192.0.2.1", "state": "alive",
        "node": "node000", "run": 1, "sequence": number + 1,
    });
    let Value::Object(fields) = document else {
        unreachable!("an object was written")
    };
    Record::read(fields).expect("an event")
}

/// A status that differs a little for each request.
fn status(holder: usize, request: usize, backends: usize) -> Status {
    let node = |at: usize| format!("node{at:03}");
    let health = |up: bool| if up { "up" } else { "down" };
    let members = (0..MEMBERS).map(|at| {
        json!({
            "name": node(at), "address": format!("192.0.2.{at}"), "version": "0.1.0", "config": "5f2c5f2c5f2c5f2c",
            "state": if at == (request + 50) % MEMBERS { "suspect" } else { "alive" }, "self": at == 0,
        })
    });
    let vips = (0..VIPS).map(|at| {
        let candidates = (0..MEMBERS).map(|at| {
            json!({ "node": node(at), "effective_priority": 100 + (at + request) % 20, "eligible": true })
        });
        json!({
            "name": format!("vip{at}"), "addresses": [format!("198.51.100.{at}/24")], "interface": "eth1",
            "state": if holder == 0 { "active" } else { "backup" }, "holder": node(holder), "base_priority": 100,
            "effective_priority": 100, "term": request, "since": "2026-11-22T10:00:00Z", "fence": "on",
            "holder_since": "2026-11-22T10:00:00Z", "candidates": candidates.collect::<Vec<_>>(),
        })
    });
    let services = (0..SERVICES).map(|service| {
        let backends = (0..backends).map(|at| {
            let odd = (request + at + service) % MEMBERS;
            let views: serde_json::Map<String, Value> =
                (0..MEMBERS).map(|member| (node(member), health(member != odd).into())).collect();
            json!({
                "name": format!("web{at}"), "address": format!("203.0.113.{at}:80"), "health": health(odd != 0),
                "admin": "ready", "agreed": "up", "views": views, "weight": 1, "connections_active": request,
            })
        });
        json!({
            "name": format!("service{service}"), "connections_active": request, "connections_total": 1000 * request,
            "backends": backends.collect::<Vec<_>>(),
        })
    });
    let status = json!({
        "cluster": "large", "node": node(0), "ready": true, "quorum": "none", "problems": [], "age_ms": 0,
        "members": members.collect::<Vec<_>>(), "vips": vips.collect::<Vec<_>>(),
        "services": services.collect::<Vec<_>>(),
    });
    serde_json::from_value(status).expect("a valid status")
}

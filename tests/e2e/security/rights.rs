//! Each request with each right at each listener, against the table in the guide. And the API against its
//! description.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;

use chinthe_config::{Token, hex};
use chinthe_lab::{Node, Sandbox};
use serde_json::{Value, json};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(each_request_needs_what_the_guide_says),
    test_fn!(schemathesis_finds_no_reply_that_differs_from_the_description).long(),
];

const GUIDE: &str = include_str!("../../../config/guide/api.md");
const RIGHTS: [&str; 6] = ["read", "register", "backends", "block", "nodes", "all"];
const LEVELS: [&str; 3] = ["metrics", "read", "write"];
const BROWSERS: [&str; 5] = [
    "Origin: http://localhost\r\n",
    "Sec-Fetch-Mode: navigate\r\n",
    "Forwarded: for=192.0.2.1\r\n",
    "X-Forwarded-For: 192.0.2.1\r\n",
    "User-Agent: Mozilla/5.0\r\n",
];

/// Each right has a token of its name, and one for `myweb` alone. A token's text is its name.
fn file(node_access: &str) -> String {
    let table = |name: &str, right: &str, more: &str| {
        let hash = hex(&Token::hash(name.as_bytes()));
        format!("[[admin.token]]\nname = '{name}'\nsha256 = '{hash}'\nmay = ['{right}']\n{more}")
    };
    let tokens = RIGHTS.map(|right| {
        table(right, right, "") + &table(&format!("{right}-myweb"), right, "services = ['myweb']\n")
    });
    format!(
        "{DEFAULT_CONFIG}\n[[service]]\nname = 'app'\nlisten = ['0.0.0.0:81']\n\
         backend = [{{ name = 'web1', address = '192.168.56.11:80' }}, {{ name = 'pool', register = {{ from = ['192.0.2.0/24'] }} }}]\n\
         [admin]\nlisten = '0.0.0.0:7781'\nnode_access = '{node_access}'\n{}",
        tokens.concat()
    )
}

/// One request for an entry of the table. Its names are unknown, so it changes nothing if it is allowed.
struct Sample {
    path: String,
    body: Option<Value>,
    /// The token for `myweb` alone covers it.
    is_of_myweb: bool,
}

fn samples(entry: &str) -> Vec<Sample> {
    let change = |target: Value, mut body: Value, is_of_myweb| {
        body["target"] = target;
        Sample {
            path: "/api/v1/administration".into(),
            body: Some(body),
            is_of_myweb,
        }
    };
    let of_backends = |names: &[&str], body: Value| -> Vec<_> {
        let one = |name: &&str| {
            change(
                json!({ "backend": name }),
                body.clone(),
                name.starts_with("myweb"),
            )
        };
        names.iter().map(one).collect()
    };
    let get = |query: &str, is_of_myweb| Sample {
        path: format!("{entry}{query}"),
        body: None,
        is_of_myweb,
    };
    let backends = [
        "myweb/x",
        "app/x",
        "*/x",
        "myweb/x/192.0.2.1:1",
        "app/x/192.0.2.1:1",
    ];
    match entry {
        "add" | "remove" => of_backends(&backends[3..], json!({ "registered": entry == "add" })),
        "drain" | "maint" | "ready" => of_backends(&backends, json!({ "state": entry })),
        "switch" => of_backends(&backends[..2], json!({ "writer": true })),
        "weight" => {
            let mut all = of_backends(&backends, json!({ "weight": 1 }));
            let weights = ["myweb/x", "app/x"].map(|name| json!({ "backend": name, "weight": 1 }));
            all.push(change(Value::Null, json!({ "weights": weights }), false));
            all
        }
        "block" | "unblock" => [Some("myweb"), Some("app"), None]
            .map(|service| {
                let client = json!({ "client": { "network": "192.0.2.1", "service": service } });
                change(
                    client,
                    json!({ "blocked": entry == "block" }),
                    service == Some("myweb"),
                )
            })
            .into(),
        "move" => vec![change(
            json!({ "vip": "x" }),
            json!({ "holder": "x" }),
            true,
        )],
        "--force" => of_backends(&backends[..1], json!({ "state": "ready", "force": true })),
        "/api/v1/clients" | "/api/v1/connections" => vec![
            get("", true),
            get("?service=myweb", true),
            get("?service=app", false),
        ],
        // These take no body, so the node refuses it after it has checked the right.
        "/api/v1/reload" | "/api/v1/upgrade" | "/api/v1/forget" | "/api/v1/adopt" => vec![Sample {
            body: Some(json!(0)),
            ..get("", true)
        }],
        _ => match entry.strip_suffix(" --node") {
            Some(state) => vec![change(
                json!({ "node": "x" }),
                json!({ "state": state }),
                true,
            )],
            None => vec![get("", true)],
        },
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listener {
    Socket,
    /// The socket, with this header.
    Browser(&'static str),
    Local,
    /// `admin.listen` from another machine.
    Remote,
    NodePort,
}

/// Returns the status and the whole reply.
fn send(
    node: &Node,
    listener: Listener,
    token: Option<&str>,
    sample: &Sample,
) -> Result<(u16, String), Box<dyn Error>> {
    fn exchange(mut stream: impl Read + Write, request: &str) -> std::io::Result<String> {
        stream.write_all(request.as_bytes())?;
        let mut reply = Vec::new();
        // A refusal closes the connection without reading the body, which can end in a reset.
        let _ = stream.read_to_end(&mut reply);
        Ok(String::from_utf8_lossy(&reply).into_owned())
    }
    let body = sample
        .body
        .as_ref()
        .map(Value::to_string)
        .unwrap_or_default();
    let request = format!(
        "{} {} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n{}{}Content-Length: {}\r\n\r\n{body}",
        if body.is_empty() { "GET" } else { "POST" },
        sample.path,
        token
            .map(|token| format!("Authorization: Bearer {token}\r\n"))
            .unwrap_or_default(),
        if let Listener::Browser(header) = listener {
            header
        } else {
            ""
        },
        body.len(),
    );
    let machine = node.machine();
    let reply = match listener {
        Listener::Socket | Listener::Browser(_) => exchange(
            UnixStream::connect(machine.run_directory().join("admin.sock"))?,
            &request,
        ),
        Listener::Local => exchange(
            machine
                .namespace()
                .within(|| TcpStream::connect("127.0.0.1:7781"))?,
            &request,
        ),
        Listener::Remote => exchange(TcpStream::connect((machine.address(), 7781))?, &request),
        Listener::NodePort => exchange(TcpStream::connect((machine.address(), 7790))?, &request),
    }?;
    Ok((reply.split(' ').nth(1).ok_or("no reply")?.parse()?, reply))
}

/// Each entry of the guide's table, with its right and its level of `node_access`.
fn table() -> Vec<(&'static str, &'static str, &'static str)> {
    let lines = GUIDE
        .lines()
        .skip_while(|line| !line.starts_with("| request | right |"));
    let rows = lines.skip(2).take_while(|line| line.starts_with('|'));
    rows.flat_map(|row| {
        let cells: Vec<_> = row.split('|').collect();
        let [right, level] = [cells[2], cells[3]].map(|cell| cell.trim_matches([' ', '`']));
        cells[1]
            .split('`')
            .skip(1)
            .step_by(2)
            .map(move |entry| (entry, right, level))
    })
    .collect()
}

fn each_request_needs_what_the_guide_says(sandbox: Sandbox) -> Outcome {
    let with_port = |level| file(level).replace("[admin]\n", "[admin]\nnode_port = 7790\n");
    let cluster = Cluster::of(cluster::with_file(sandbox, with_port("write")))?;
    let node = cluster.node("ha2")?;
    let entries: BTreeSet<_> = table().into_iter().map(|(entry, ..)| entry).collect();
    let description: Value = serde_json::from_str(&node.get("/api/v1/openapi.json")?)?;
    for path in description["paths"].as_object().ok_or("no paths")?.keys() {
        assert!(entries.contains(&**path), "the guide lacks {path}");
    }
    let limited = RIGHTS.map(|right| format!("{right}-myweb"));
    let tokens = RIGHTS.into_iter().chain(limited.iter().map(String::as_str));
    let tokens: Vec<_> = tokens.chain(["wrong"]).map(Some).chain([None]).collect();
    let rank = |level| LEVELS.iter().position(|known| *known == level);
    for node_access in LEVELS {
        fs::write(node.config(), with_port(node_access))?;
        node.command().arg("reload").succeed()?;
        let mut listeners = vec![Listener::NodePort, Listener::Remote];
        if node_access == "metrics" {
            listeners.extend(
                [Listener::Socket, Listener::Local]
                    .into_iter()
                    .chain(BROWSERS.map(Listener::Browser)),
            );
        }
        for (entry, right, level) in table() {
            for (sample, listener) in samples(entry)
                .iter()
                .flat_map(|one| listeners.iter().map(move |at| (one, *at)))
            {
                // The headers matter only without a token, so one of them stands for all.
                let is_repeated =
                    matches!(listener, Listener::Browser(header) if header != BROWSERS[0]);
                for token in tokens
                    .iter()
                    .copied()
                    .filter(|token| token.is_none() || !is_repeated)
                {
                    let name = token.or((listener == Listener::Socket).then_some("all"));
                    let has_right = right == "none"
                        || name.is_some_and(|name| {
                            let own = name.trim_end_matches("-myweb");
                            right == "any"
                                || own == "all"
                                || own == right && (own == name || sample.is_of_myweb)
                        });
                    let is_limited = listener == Listener::NodePort
                        || listener == Listener::Remote && token.is_none();
                    let is_allowed = token != Some("wrong")
                        && has_right
                        && (!is_limited || rank(level) <= rank(node_access));
                    let (status, reply) = send(node, listener, token, sample)?;
                    assert_eq!(
                        ![401, 403].contains(&status),
                        is_allowed,
                        "{} {:?} at {listener:?} with {token:?} and {node_access}: {reply}",
                        sample.path,
                        sample.body
                    );
                }
            }
        }
    }

    // A token ends only its own drain, sees only its own services, and ends with its table.
    let state = |token, state| {
        let body = json!({ "target": { "backend": "myweb/web1" }, "state": state, "wait": true });
        let sample = Sample {
            path: "/api/v1/administration".into(),
            body: Some(body),
            is_of_myweb: true,
        };
        send(node, Listener::NodePort, Some(token), &sample).map(|(status, _)| status)
    };
    assert_eq!(
        [
            state("backends", "drain")?,
            state("backends-myweb", "ready")?,
            state("backends", "ready")?
        ],
        [200, 409, 200]
    );
    node.command()
        .args(["block", "192.0.2.77", "app"])
        .succeed()?;
    for path in [
        "/",
        "/api/v1/status",
        "/api/v1/events",
        "/api/v1/administration",
    ] {
        for (token, sees) in [("read", true), ("read-myweb", false), ("block", false)] {
            let (_, reply) = send(node, Listener::Local, Some(token), &samples(path)[0])?;
            assert!(!reply.contains("192.0.2.77") || sees, "{path} with {token}");
            assert!(reply.contains("192.0.2.77") || !sees || path != "/api/v1/status");
        }
    }
    fs::write(
        node.config(),
        with_port("write").replace(&hex(&Token::hash(b"backends")), &"1".repeat(64)),
    )?;
    node.command().arg("reload").succeed()?;
    assert_eq!(state("backends", "ready")?, 401);
    Ok(())
}

fn schemathesis_finds_no_reply_that_differs_from_the_description(sandbox: Sandbox) -> Outcome {
    if !is_installed("schemathesis", "schemathesis") {
        return Ok(());
    }
    let directory = sandbox.directory().to_owned();
    let cluster = Cluster::of(cluster::with_file(sandbox, file("write")))?;
    // With these, the replies have overrides, problems, addresses and refused clients.
    for words in [
        "add app/pool/192.0.2.1:80",
        "drain myweb/web1 --for 1h",
        "block 192.0.2.7",
    ] {
        cluster
            .node("ha1")?
            .command()
            .args(words.split(' '))
            .succeed()?;
    }
    let examples = std::env::var("CHINTHE_API_EXAMPLES").unwrap_or("100".into());
    // The description lists each status, so these checks also find a 500. An upgrade ends open requests.
    let report = Command::new("schemathesis")
        .current_dir(directory)
        .env("NO_PROXY", "*")
        .args(["run", "http://192.168.56.21:7781/api/v1/openapi.json"])
        .args([
            "--header",
            "Authorization: Bearer all",
            "--max-examples",
            &examples,
        ])
        .args([
            "--checks",
            "status_code_conformance,content_type_conformance,response_schema_conformance",
        ])
        .args([
            "--phases",
            "examples,coverage,fuzzing",
            "--exclude-operation-id",
            "upgrade",
        ])
        .succeed()?;
    eprintln!("{report}");
    Ok(())
}

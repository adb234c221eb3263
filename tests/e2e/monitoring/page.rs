//! The status page in a real browser.

use std::env;
use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use chinthe_lab::{Lab, Sandbox};
use serde_json::{Value, json};

use crate::support::browser::{Browser, PROGRAMS};
use crate::support::cluster::{self, CHINTHE, Cluster, DEFAULT_CONFIG, backend};
use crate::support::harness::{self, Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_failover_shows_within_a_second).heavy(),
    test_fn!(a_drain_needs_the_right_token).heavy(),
    test_fn!(a_vip_can_be_moved_to_another_node_and_back).heavy(),
    test_fn!(a_row_keeps_its_place_and_focus_while_other_backends_change).heavy(),
    test_fn!(an_action_has_the_warning_and_the_verdict_of_its_command).heavy(),
    test_fn!(an_action_works_at_the_address_of_the_lab_also_after_a_failover).heavy(),
    test_fn!(with_the_token_it_shows_the_clients_and_blocks_one).heavy(),
    test_fn!(old_data_is_marked_when_the_node_does_not_answer).heavy(),
    test_fn!(without_scripts_it_shows_tables_and_reloads_itself).heavy(),
];

/// The page must show a new holder within this time, in milliseconds.
const MAX_DELAY: u64 = 1000;

const TOKEN: &str = "0123456789abcdef-of-the-page";

/// The page of ha2.
pub(super) const PAGE: &str = "http://192.168.56.22:7781/";

/// The environment variable with the directory for screenshots. Without it there are none.
pub(super) const PICTURES: &str = "CHINTHE_PICTURES";

/// The holder of the VIP on the page, in JavaScript.
const HOLDER: &str = "document.querySelector('.vip .holder strong').textContent";

/// Whether the browser is installed. Otherwise the test is skipped, or fails if all programs are
/// required.
pub(crate) fn is_installed() -> bool {
    PROGRAMS
        .into_iter()
        .all(|program| harness::is_installed(program, "chromium chromium-driver"))
}

fn write_token(beside: &Path) -> std::io::Result<PathBuf> {
    let token = beside.with_file_name("token");
    fs::write(&token, format!("{TOKEN}\n"))?;
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600))?;
    Ok(token)
}

/// Two nodes with a token, and a browser that shows the page of ha2.
fn start(sandbox: Sandbox) -> Result<(Cluster, Browser), Box<dyn Error>> {
    start_with(sandbox, "")
}

fn start_with(sandbox: Sandbox, more: &str) -> Result<(Cluster, Browser), Box<dyn Error>> {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let token = write_token(&lab.logs())?;
    let admin = format!(
        "[admin]\nlisten = \"0.0.0.0:7781\"\nnode_access = \"read\"\ntoken_file = \"{}\"\n",
        token.display()
    );
    for node in lab.nodes() {
        fs::write(node.config(), format!("{DEFAULT_CONFIG}{admin}{more}"))?;
        node.start()?;
    }
    let browser = Browser::start(&lab.logs().with_file_name("browser"))?;
    let cluster = Cluster::watch(lab)?;
    browser.open(PAGE)?;
    browser.wait_for(
        "ha1 to be shown as the holder",
        &format!("{HOLDER} === 'ha1'"),
    )?;
    Ok((cluster, browser))
}

pub(crate) fn enter_token(browser: &Browser, token: &str) -> Outcome {
    browser.write("#controls input", token)?;
    browser.click("#controls form button")?;
    browser.wait_for("the buttons", "document.activeElement.id === 'forget'")
}

/// The page has logged no errors, and has loaded nothing from other servers.
fn assert_no_errors(browser: &Browser) -> Outcome {
    let errors = browser.console()?;
    assert!(errors.is_empty(), "{errors:#?}");
    let foreign: Vec<String> = browser
        .requests()?
        .into_iter()
        .filter(|url| !url.starts_with(PAGE) && is_sent(url))
        .collect();
    assert!(foreign.is_empty(), "{foreign:#?}");
    Ok(())
}

/// Whether the browser sends a request for this URL.
fn is_sent(url: &str) -> bool {
    !(url.starts_with("chrome://") || url.starts_with("data:"))
}

/// When ha2 acquired the VIP, in milliseconds of the Unix epoch.
fn acquired(lab: &Lab) -> Result<u64, Box<dyn Error>> {
    let events: Value = serde_json::from_str(&lab.node("ha2")?.get("/api/v1/events")?)?;
    let taken = events["events"].as_array().and_then(|all| {
        all.iter()
            .rfind(|e| e["event"] == "vip.acquired" && e["node"] == "ha2")
    });
    Ok(taken
        .and_then(|taken| taken["id"].as_u64())
        .ok_or("there is no such event")?
        / 1000)
}

fn a_failover_shows_within_a_second(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    browser.run(&format!(
        "new MutationObserver(() => {{ if ({HOLDER} === 'ha2') window.shownAt ??= Date.now() }})
            .observe(document.querySelector('main'), {{ subtree: true, childList: true, characterData: true }})"
    ))?;
    cluster.node("ha1")?.kill9_daemon()?;
    browser.wait_for(
        "ha2 to be shown as the holder",
        "window.shownAt !== undefined",
    )?;
    let shown = browser
        .run("return window.shownAt")?
        .as_u64()
        .ok_or("no time")?;
    let delay = shown.saturating_sub(acquired(&cluster.lab)?);
    eprintln!("the page shows the new holder after {delay} ms");
    assert!(delay < MAX_DELAY, "{delay} ms");

    browser.wait_for(
        "the failover among the events",
        "document.querySelector('#events').textContent.includes('failover.complete')",
    )?;
    browser.wait_for(
        "the problem",
        "document.querySelector('#problems .degraded').textContent.includes('ha1 is unreachable')",
    )?;
    browser.wait_for(
        "the title to show the new holder",
        "document.title.startsWith('! vi_1 on ha2')",
    )?;
    assert_nothing_is_cut_off(&browser)?;
    assert_no_errors(&browser)
}

fn with_the_token_it_shows_the_clients_and_blocks_one(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    let client = cluster.lab.machine("client")?.address();
    let has_client = format!("document.body.textContent.includes('{client}')");
    assert_eq!(browser.run(&format!("return {has_client}"))?, false);
    enter_token(&browser, TOKEN)?;
    let button = |action| format!("#clients button[data-name='{client}'][data-state='{action}']");
    let result = "document.querySelector('#result').textContent";
    for (action, text) in [
        ("block", "blocked. Connections ended: "),
        ("unblock", "unblocked."),
    ] {
        browser.wait_for(
            "the button",
            &format!("!!document.querySelector(\"{}\")", button(action)),
        )?;
        if let Some(directory) = env::var_os(PICTURES) {
            browser.screenshot(&Path::new(&directory).join(format!("{action}.png")))?;
        }
        browser.click(&button(action))?;
        browser.click("#confirm-yes")?;
        browser.wait_for(
            "the answer",
            &format!("{result}.startsWith('{client}: {text}')"),
        )?;
        let since = std::time::Instant::now();
        cluster.wait_for("the effect on the client", || {
            let tally = cluster.client.tally(since);
            if action == "block" {
                tally.failed() > 0
            } else {
                tally.answered() > 0
            }
        })?;
    }
    browser.click("#forget")?;
    browser.wait_for(
        "the clients to be hidden",
        "!document.querySelector('#clients').firstChild",
    )?;
    assert_no_errors(&browser)
}

fn a_drain_needs_the_right_token(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let button = "button[data-name='myweb/web1'][data-state='drain']";
    let shown = format!("document.querySelector(\"{button}\").checkVisibility()");
    assert_eq!(
        browser.run(&format!("return {shown}"))?,
        false,
        "the buttons are hidden without a token"
    );
    let result = "document.querySelector('#result').textContent";
    browser.write("#controls input", &format!("“{TOKEN}”\n"))?;
    browser.wait_for("the reason", &format!("{result}.includes('only ASCII')"))?;
    browser.write("#controls input", "a-token-that-is-wrong\n")?;
    browser.wait_for(
        "the refusal",
        &format!("{result} === 'Refused: the token is wrong.'"),
    )?;
    assert_eq!(backend(ha2, "web1")?["admin"], "ready");
    assert_eq!(
        browser.run(&format!("return {shown}"))?,
        false,
        "the wrong token is forgotten"
    );

    enter_token(&browser, TOKEN)?;
    browser.click(button)?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{result} === 'myweb/web1: drain.'"))?;
    cluster.wait_for("the override", || {
        backend(ha2, "web1").is_ok_and(|b| b["admin"] == "drain")
    })?;
    browser.wait_for(
        "the override on the page",
        "document.querySelector('.service .changed')?.textContent === 'drain'",
    )?;
    browser.click("button[data-name='myweb/web1'][data-state='ready']")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{result} === 'myweb/web1: ready.'"))?;

    browser.click("button[data-name='ha1'][data-state='drain']")?;
    browser.click("#confirm-yes")?;
    browser.wait_for(
        "ha2 to be shown as the holder",
        &format!("{HOLDER} === 'ha2'"),
    )?;
    assert_no_errors(&browser)
}

fn a_vip_can_be_moved_to_another_node_and_back(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (_scene, browser) = start(sandbox)?;
    let button = "button[data-name='vi_1'][data-state='move']";
    let found = format!("document.querySelector(\"{button}\")");
    assert_eq!(
        browser.run(&format!("return {found}.checkVisibility()"))?,
        false,
        "the buttons are hidden without a token"
    );
    enter_token(&browser, TOKEN)?;
    browser.click(button)?;
    assert_eq!(
        browser.run("return document.querySelector('#confirm-node').textContent")?,
        "ha2"
    );
    browser.click("#confirm-no")?;
    assert_eq!(browser.run(&format!("return {HOLDER}"))?, "ha1");

    browser.click(button)?;
    browser.click("#confirm-yes")?;
    let result = "document.querySelector('#result').textContent";
    browser.wait_for(
        "the answer",
        &format!("{result} === 'vi_1: holder ha2 for 10m.'"),
    )?;
    browser.wait_for(
        "ha2 to be shown as the holder",
        &format!("{HOLDER} === 'ha2'"),
    )?;
    browser.wait_for(
        "the override",
        "document.querySelector('.vip').textContent.includes('moved to ha2 by an operator')",
    )?;
    take_operator_pictures(&browser, button)?;

    browser.click(button)?;
    browser.click("#confirm-node option[value='']")?;
    browser.click("#confirm-yes")?;
    browser.wait_for(
        "the answer",
        &format!("{result} === 'vi_1: automatic choice of the holder.'"),
    )?;
    browser.wait_for(
        "ha1 to be shown as the holder",
        &format!("{HOLDER} === 'ha1'"),
    )?;

    // ha1 is the only candidate now.
    browser.click("button[data-name='ha2'][data-state='drain']")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the button to be disabled", &format!("{found}.disabled"))?;
    assert_no_errors(&browser)
}

fn a_row_keeps_its_place_and_focus_while_other_backends_change(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    // Only b2 and b30 are on web2.
    let backends = (0..200).map(|number| {
        let host = if [2, 30].contains(&number) { 12 } else { 11 };
        format!("{{ name = 'b{number}', address = '192.168.56.{host}:80' }}")
    });
    let backends = backends.collect::<Vec<_>>().join(", ");
    let service = format!(
        "[[service]]\nname = 'a_service_with_a_name_of_43_characters_____x'\nlisten = ['81']\nbackend = [{backends}]\n"
    );
    let (cluster, browser) = start_with(sandbox, &service)?;
    enter_token(&browser, TOKEN)?;
    let row = |name: &str| format!("document.querySelector(\"tr[id$='/{name}']\")");
    // A folded backend has no row.
    let is_shown = |name: &str| format!("({}?.checkVisibility() ?? false)", row(name));
    browser.wait_for(
        "all backends",
        &format!(
            "!document.querySelector('.service .off') && !{}",
            is_shown("b30")
        ),
    )?;
    // Shift and Tab lead from the button `maint` to `drain`.
    browser.write(
        "button[data-name$='/b9'][data-state='maint']",
        "\u{e008}\u{e004}",
    )?;
    let label = || {
        browser
            .run("return document.activeElement.ariaLabel")
            .map(|label| label.to_string())
    };
    browser.run(&format!("{}.scrollIntoView({{ block: 'center' }}); window.before = document.activeElement.getBoundingClientRect().top", row("b9")))?;
    let before = label()?;
    assert!(
        before.contains("drain ") && before.contains("/b9"),
        "{before}"
    );

    cluster.lab.machine("web2")?.unplug()?;
    browser.wait_for(
        "the failed backend",
        &format!(
            "{} && {}.querySelector('.bad') !== null",
            is_shown("b30"),
            row("b2")
        ),
    )?;
    assert_eq!(label()?, before);
    let moved = browser.run(
        "return Math.abs(document.activeElement.getBoundingClientRect().top - window.before)",
    )?;
    assert!(moved.as_f64() < Some(2.0), "{moved}");

    browser.write("#filter", "/B150")?;
    let only = format!(
        "{} && !{} && !{}",
        is_shown("b150"),
        is_shown("b30"),
        is_shown("web1")
    );
    browser.wait_for("the filter", &only)?;
    browser.run("return refresh()")?;
    assert_eq!(browser.run(&format!("return {only}"))?, true);
    assert_nothing_is_cut_off(&browser)?;
    assert_no_errors(&browser)
}

fn an_action_has_the_warning_and_the_verdict_of_its_command(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    enter_token(&browser, TOKEN)?;
    let result = "document.querySelector('#result').textContent";
    let drain =
        |name: &str| browser.click(&format!("button[data-name='{name}'][data-state='drain']"));
    let warning = "return document.querySelector('#confirm-warning').innerText";
    drain("myweb/web1")?;
    assert_eq!(browser.run(warning)?, "");
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{result} === 'myweb/web1: drain.'"))?;
    drain("myweb/web2")?;
    assert_eq!(
        browser.run(warning)?,
        "myweb then has no usable backend left, so it serves no new clients."
    );
    browser.click("#confirm-no")?;

    // A drain is done only when the VIP has moved.
    browser.run(&format!(
        "new MutationObserver(() => {{ if ({result} === 'ha1: drain.') window.holder ??= {HOLDER} }})
            .observe(document.querySelector('#result'), {{ childList: true }})"
    ))?;
    drain("ha1")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the verdict", "window.holder !== undefined")?;
    assert_ne!(browser.run("return window.holder")?, "ha1");
    cluster.await_holder("ha2", cluster::WAIT_TIMEOUT)?;

    browser.click("#forget")?;
    assert_eq!(
        browser.run("return document.querySelector('.action').checkVisibility()")?,
        false
    );
    assert_no_errors(&browser)
}

fn an_action_works_at_the_address_of_the_lab_also_after_a_failover(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    // Its hub is the host of the browser and of the command.
    let host = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    // The command hides `/run`, where the test has its other files.
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("lab.toml");
    let token = write_token(&file)?;
    fs::write(
        &file,
        format!(
            "{DEFAULT_CONFIG}[admin]\ntoken_file = '{}'\n",
            token.display()
        ),
    )?;
    let browser = Browser::start(&host.logs().with_file_name("browser"))?;
    let mut lab = Command::new("timeout")
        .args(["90", CHINTHE, "lab", "--port", "0", "--config"])
        .arg(file)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = lab.stdin.take().ok_or("no pipe")?;
    let mut lines = BufReader::new(lab.stdout.take().ok_or("no pipe")?)
        .lines()
        .map_while(Result::ok);
    let url = lines.find_map(|line| line.strip_prefix("Its status page is ").map(str::to_owned));
    assert!(lines.any(|line| line == "ha1 holds the VIP."));
    browser.open(&url.ok_or("no page")?)?;
    enter_token(&browser, TOKEN)?;
    browser.click("button[data-name='myweb/web1'][data-state='drain']")?;
    browser.click("#confirm-yes")?;
    browser.wait_for(
        "the answer",
        "document.querySelector('#result').textContent === 'myweb/web1: drain.'",
    )?;
    writeln!(input, "poweroff holder")?;
    browser.wait_for(
        "the other node's page",
        "document.querySelector('#seen').textContent === 'seen from ha2'",
    )?;
    writeln!(input, "quit")?;
    assert!(lab.wait()?.success());
    Ok(())
}

fn old_data_is_marked_when_the_node_does_not_answer(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let stale = "!document.querySelector('#stale').hidden";
    assert_eq!(browser.run(&format!("return {stale}"))?, false);
    ha2.kill9_daemon()?;
    browser.wait_for("the page to be marked as old", stale)?;
    ha2.start()?;
    browser.wait_for("the page to be up to date again", &format!("!({stale})"))?;
    Ok(())
}

fn without_scripts_it_shows_tables_and_reloads_itself(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (_scene, browser) = start(sandbox)?;
    browser.devtools(
        "Emulation.setScriptExecutionDisabled",
        &json!({ "value": true }),
    )?;
    browser.open(PAGE)?;
    // WebDriver can still run scripts.
    browser.wait_for("the holder", &format!("{HOLDER} === 'ha1'"))?;
    let shown = |selector: &str| {
        browser.run(&format!(
            "return document.querySelector(\"{selector}\").checkVisibility()"
        ))
    };
    assert_eq!(shown("#nodes table")?, true);
    assert_eq!(shown(".service table")?, true);
    assert_eq!(shown("#controls")?, false, "actions need a script");
    let refresh = "document.querySelector('meta[http-equiv=refresh]')?.content === '5'";
    browser.wait_for("the automatic reload", refresh)
}

/// No table and no other part of the page has to be scrolled sideways, on a desk or on a phone.
fn assert_nothing_is_cut_off(browser: &Browser) -> Outcome {
    for width in [1400, 500, 390] {
        let metrics =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        browser.devtools("Emulation.setDeviceMetricsOverride", &metrics)?;
        let fits = format!(
            "innerWidth === {width} && [...document.querySelectorAll('html, .wide')].every((it) => it.scrollWidth <= it.clientWidth)"
        );
        browser.wait_for(&format!("the page to fit into {width} pixels"), &fits)?;
    }
    browser
        .devtools("Emulation.clearDeviceMetricsOverride", &json!({}))
        .map(drop)
}

/// Takes screenshots with the buttons for operators.
fn take_operator_pictures(browser: &Browser, button: &str) -> Outcome {
    let Ok(directory) = env::var(PICTURES) else {
        return Ok(());
    };
    browser.screenshot(&Path::new(&directory).join("page-operator.png"))?;
    browser.click(button)?;
    browser.screenshot(&Path::new(&directory).join("page-move.png"))?;
    browser.click("#confirm-no")
}

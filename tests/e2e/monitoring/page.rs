//! The status page in a real browser.

use std::env;
use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chinthe_config::{Token, hex};
use chinthe_lab::{Builder, ConfigSource, Lab, Sandbox};
use serde_json::{Value, json};

use crate::support::browser::{Browser, PROGRAMS};
use crate::support::cluster::{self, CHINTHE, Cluster, DEFAULT_CONFIG, LONG_HANG_TIMEOUT, backend};
use crate::support::edit::Edit;
use crate::support::harness::{self, Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_failover_shows_within_a_second).heavy(),
    test_fn!(after_a_power_loss_it_shows_the_earlier_traffic_the_gap_and_the_failover).heavy(),
    test_fn!(the_picture_of_8_nodes_fits_a_desk_and_a_phone).heavy(),
    test_fn!(a_row_keeps_its_place_among_200_backends_without_a_pointer_on_it).heavy(),
    test_fn!(it_recovers_within_5_s_after_a_stalled_connection).heavy(),
    test_fn!(a_token_gets_only_the_menus_of_its_rights).heavy(),
    test_fn!(a_drain_needs_the_right_token).heavy(),
    test_fn!(a_vip_can_be_moved_to_another_node_and_back).heavy(),
    test_fn!(a_row_keeps_its_place_and_focus_while_other_backends_change).heavy(),
    test_fn!(an_action_has_the_warning_and_the_verdict_of_its_command).heavy(),
    test_fn!(the_address_of_the_lab_has_traffic_and_actions_and_refuses_a_wrong_token).heavy(),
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

/// The message about the latest action, and the node's verdict in the dialog, in JavaScript.
const RESULT: &str = "document.querySelector('#result').textContent";
const VERDICT: &str = "document.querySelector('#confirm-verdict').textContent";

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
    start_edited(cluster::default_cluster(sandbox), |_| {
        format!("{DEFAULT_CONFIG}{more}")
    })
}

/// `edit` gets the builder's file, and returns that of the test.
fn start_edited(
    builder: Builder,
    edit: impl Fn(String) -> String,
) -> Result<(Cluster, Browser), Box<dyn Error>> {
    let (lab, browser) = start_without_client(builder, edit)?;
    let cluster = Cluster::watch(lab)?;
    open_page(&browser)?;
    Ok((cluster, browser))
}

fn start_without_client(
    builder: Builder,
    edit: impl Fn(String) -> String,
) -> Result<(Lab, Browser), Box<dyn Error>> {
    let lab = builder.without_daemons().start()?;
    let token = write_token(&lab.logs())?;
    let admin = format!(
        "[admin]\nlisten = \"0.0.0.0:7781\"\nnode_access = \"read\"\ntoken_file = \"{}\"\n",
        token.display()
    );
    for node in lab.nodes() {
        fs::write(
            node.config(),
            edit(fs::read_to_string(node.config())?) + &admin,
        )?;
        node.start()?;
    }
    let browser = Browser::start(&lab.logs().with_file_name("browser"))?;
    Ok((lab, browser))
}

fn open_page(browser: &Browser) -> Outcome {
    browser.open(PAGE)?;
    browser.wait_for(
        "ha1 to be shown as the holder",
        &format!("{HOLDER} === 'ha1'"),
    )
}

pub(crate) fn enter_token(browser: &Browser, token: &str) -> Outcome {
    browser.write("[name=token]", token)?;
    browser.click("#controls form button")?;
    browser.wait_for("the buttons", "document.activeElement.id === 'forget'")
}

/// Chooses an action in the menu of the row with this name.
pub(crate) fn choose(browser: &Browser, name: &str, action: &str) -> Outcome {
    let button = format!("button[data-name='{name}'][data-actions~='{action}']");
    browser.wait_for(
        "the menu",
        &format!("!!document.querySelector(\"{button}\")"),
    )?;
    browser.click(&button)?;
    browser.click(&format!("#menu [data-action='{action}']"))
}

/// Confirms the dialog, and waits for a result that begins with `text`.
fn confirm(browser: &Browser, text: &str) -> Outcome {
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{RESULT}.startsWith('{text}')"))
}

/// The browser logs each reply with an error. It has logged nothing else than those with this `status`.
fn assert_only_refusals(browser: &Browser, status: u16) -> Outcome {
    let errors = browser.console()?;
    let is_refusal = |line: &String| line.contains(&format!("a status of {status}"));
    assert!(errors.iter().all(is_refusal), "{errors:#?}");
    Ok(())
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
    for (action, text) in [
        ("block", "blocked. Connections ended: "),
        ("unblock", "unblocked."),
    ] {
        choose(&browser, &client.to_string(), action)?;
        take_pictures(&browser, action)?;
        // Enter confirms the dialog.
        browser.write("#confirm-reason", "a flood\n")?;
        browser.wait_for(
            "the answer",
            &format!("{RESULT}.startsWith('{client}: {text}')"),
        )?;
        if action == "block" {
            let row = format!(
                "document.querySelector('#overrides tbody').textContent.includes('{client}')"
            );
            let reason = "document.querySelector('#blocks').textContent.includes('a flood')";
            browser.wait_for("the whole block", &format!("{row} && {reason}"))?;
        }
        let since = Instant::now();
        cluster.wait_for("the effect on the client", || {
            let tally = cluster.client.tally(since);
            if action == "block" {
                tally.failed() > 0
            } else {
                tally.answered() > 0
            }
        })?;
    }
    browser.wait_for(
        "the focus to stay among the clients",
        "!document.querySelector('#blocks tbody tr') && !!document.activeElement.closest('#clients')",
    )?;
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
    let shown = "!!document.querySelector('button.menu')";
    assert_eq!(
        browser.run(&format!("return {shown}"))?,
        false,
        "the buttons are hidden without a token"
    );
    browser.write("[name=token]", &format!("“{TOKEN}”\n"))?;
    browser.wait_for("the reason", &format!("{RESULT}.includes('only ASCII')"))?;
    browser.write("[name=token]", "a-token-that-is-wrong\n")?;
    browser.wait_for(
        "the refusal",
        &format!("{RESULT} === 'Refused: the token is wrong.'"),
    )?;
    assert_eq!(backend(ha2, "web1")?["admin"], "ready");
    assert_eq!(
        browser.run(&format!("return {shown}"))?,
        false,
        "the wrong token is forgotten"
    );
    assert_only_refusals(&browser, 401)?;
    browser.click("#dismiss")?;
    assert_eq!(browser.run(&format!("return {RESULT}"))?, "");

    enter_token(&browser, TOKEN)?;
    choose(&browser, "myweb/web1", "drain")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{RESULT} === 'myweb/web1: drain.'"))?;
    cluster.wait_for("the override", || {
        backend(ha2, "web1").is_ok_and(|b| b["admin"] == "drain")
    })?;
    browser.wait_for(
        "the override on the page",
        "document.querySelector('.service .changed')?.textContent === 'drain'",
    )?;
    choose(&browser, "myweb/web1", "ready")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the answer", &format!("{RESULT} === 'myweb/web1: ready.'"))?;

    choose(&browser, "ha1", "drain")?;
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
    assert_eq!(
        browser.run("return !!document.querySelector('button.menu')")?,
        false,
        "the buttons are hidden without a token"
    );
    enter_token(&browser, TOKEN)?;
    choose(&browser, "vi_1", "move")?;
    assert_eq!(
        browser.run("return document.querySelector('#confirm-node').textContent")?,
        "ha2"
    );
    browser.click("#confirm-no")?;
    assert_eq!(browser.run(&format!("return {HOLDER}"))?, "ha1");

    choose(&browser, "vi_1", "move")?;
    browser.click("#confirm-yes")?;
    browser.wait_for(
        "the answer",
        &format!("{RESULT} === 'vi_1: holder ha2 for 10m.'"),
    )?;
    browser.wait_for(
        "ha2 to be shown as the holder",
        &format!("{HOLDER} === 'ha2'"),
    )?;
    browser.wait_for(
        "the override",
        "document.querySelector('.vip').textContent.includes('moved to ha2 by an operator')",
    )?;
    take_pictures(&browser, "operator")?;

    choose(&browser, "vi_1", "home")?;
    browser.click("#confirm-yes")?;
    browser.wait_for(
        "the answer",
        &format!("{RESULT} === 'vi_1: automatic choice of the holder.'"),
    )?;
    browser.wait_for(
        "ha1 to be shown as the holder",
        &format!("{HOLDER} === 'ha1'"),
    )?;

    // ha1 is the only candidate now.
    choose(&browser, "ha2", "drain")?;
    browser.wait_for(
        "the warning",
        &format!("{VERDICT} === 'Warning: without ha2, vi_1 has no spare node.'"),
    )?;
    confirm(&browser, "ha2: drain.")?;
    choose(&browser, "vi_1", "move")?;
    browser.wait_for(
        "the refusal",
        &format!("{VERDICT}.includes('an operator has drained it')"),
    )?;
    browser.click("#confirm-no")?;
    assert_only_refusals(&browser, 409)?;
    assert_no_errors(&browser)
}

/// The name of the service with 200 backends.
const LARGE: &str = "a_service_with_a_name_of_43_characters_____x";

/// Of the 200 backends, only b2 and b30 are on web2.
fn start_with_200_backends(sandbox: Sandbox) -> Result<(Cluster, Browser), Box<dyn Error>> {
    let backends = (0..200).map(|number| {
        let host = if [2, 30].contains(&number) { 12 } else { 11 };
        format!("{{ name = 'b{number}', address = '192.168.56.{host}:80' }}")
    });
    let backends = backends.collect::<Vec<_>>().join(", ");
    start_with(
        sandbox,
        &format!("[[service]]\nname = '{LARGE}'\nlisten = ['81']\nbackend = [{backends}]\n"),
    )
}

fn a_row_keeps_its_place_among_200_backends_without_a_pointer_on_it(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start_with_200_backends(sandbox)?;
    cluster
        .node("ha2")?
        .command()
        .args(["drain", &format!("{LARGE}/b100")])
        .succeed()?;
    let row = |name: &str| format!("document.getElementById('backend-{LARGE}/{name}')");
    let (read, dead) = (row("b100"), row("b30"));
    browser.wait_for(
        "the drained backend",
        &format!("!!{read} && !document.querySelector('.service .off')"),
    )?;
    let top = format!("{read}.getBoundingClientRect().top");
    browser.run(&format!(
        "scrollBy(0, {top} - innerHeight / 2); window.before = {top}"
    ))?;

    // The row of b30 comes right above that of b100.
    cluster.lab.machine("web2")?.unplug()?;
    let link = format!("#problems a[href$='{LARGE}/b2']");
    browser.wait_for(
        "the failed backends",
        &format!("!!{dead} && !!document.querySelector(\"{link}\")"),
    )?;
    let moved = browser.run(&format!("return Math.abs({top} - window.before)"))?;
    assert!(moved.as_f64().ok_or("no number")? < 2.0, "{moved}");

    browser.run(&format!("document.querySelector(\"{link}\").click()"))?;
    browser.wait_for(
        "the problem's row",
        &format!("{}.matches('.linked')", row("b2")),
    )?;
    // The pointer can be on a row again before the sorted table arrives.
    browser.click("tr[id$='/b100'] td")?;
    browser.run(&format!(
        "document.querySelector('#service-{LARGE} [data-sort=health]').click()"
    ))?;
    browser.wait_for(
        "the new order",
        &format!("{dead}.nextSibling === {read} && {dead}.sectionRowIndex === 1"),
    )?;
    take_pictures(&browser, "backends")?;
    browser.write("#filter", "no such name")?;
    browser.wait_for(
        "the message",
        "document.querySelector('#no-match').checkVisibility()",
    )?;
    assert_no_errors(&browser)
}

fn a_row_keeps_its_place_and_focus_while_other_backends_change(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start_with_200_backends(sandbox)?;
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
    // Shift and Tab lead from the menu of b10 to that of b9.
    browser.write("button[data-name$='/b10']", "\u{e008}\u{e004}")?;
    let label = || {
        browser
            .run("return document.activeElement.ariaLabel")
            .map(|label| label.to_string())
    };
    browser.run(&format!("{}.scrollIntoView({{ block: 'center' }}); window.before = document.activeElement.getBoundingClientRect().top", row("b9")))?;
    let before = label()?;
    assert!(
        before.contains("actions for ") && before.contains("/b9"),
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
    browser.run("return import('/page.js').then((page) => page.refresh())")?;
    assert_eq!(browser.run(&format!("return {only}"))?, true);
    let is_in_view = format!(
        "return {}.getBoundingClientRect().bottom < innerHeight",
        row("b150")
    );
    assert_eq!(browser.run(&is_in_view)?, true);
    assert_nothing_is_cut_off(&browser)?;
    assert_no_errors(&browser)
}

fn an_action_has_the_warning_and_the_verdict_of_its_command(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    enter_token(&browser, TOKEN)?;
    let drain = |name: &str| choose(&browser, name, "drain");
    drain("myweb/web1")?;
    browser.wait_for(
        "the verdict",
        &format!("{VERDICT} === 'The node accepts this.'"),
    )?;
    let ha1 = cluster.node("ha1")?;
    assert_eq!(backend(cluster.node("ha2")?, "web1")?["admin"], "ready");
    // Another operator is faster.
    ha1.command().args(["drain", "myweb/web2"]).succeed()?;
    let refusal = "Refused: this would leave myweb with 0 usable servers";
    browser.wait_for(
        "the new verdict",
        &format!("{VERDICT}.startsWith('{refusal}')"),
    )?;
    take_pictures(&browser, "refusal")?;
    confirm(&browser, refusal)?;
    assert_only_refusals(&browser, 409)?;

    // A drain is done only when the VIP has moved.
    browser.run(&format!(
        "new MutationObserver(() => {{ if ({RESULT} === 'ha1: drain.') window.holder ??= {HOLDER} }})
            .observe(document.querySelector('#result'), {{ childList: true }})"
    ))?;
    drain("ha1")?;
    browser.click("#confirm-yes")?;
    browser.wait_for("the verdict", "window.holder !== undefined")?;
    assert_ne!(browser.run("return window.holder")?, "ha1");
    cluster.await_holder("ha2", cluster::WAIT_TIMEOUT)?;

    browser.click("#forget")?;
    browser.wait_for("the menus to go", "!document.querySelector('button.menu')")?;
    assert_no_errors(&browser)
}

fn the_address_of_the_lab_has_traffic_and_actions_and_refuses_a_wrong_token(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    // Its hub is the host of the browser and of the command.
    let host = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let browser = Browser::start(&host.logs().with_file_name("browser"))?;
    let mut lab = Command::new("timeout")
        .args(["90", CHINTHE, "lab", "--port", "0"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = lab.stdin.take().ok_or("no pipe")?;
    let mut lines = BufReader::new(lab.stdout.take().ok_or("no pipe")?)
        .lines()
        .map_while(Result::ok);
    let url = lines.find_map(|line| line.strip_prefix("Its status page is ").map(str::to_owned));
    assert!(lines.any(|line| line == "ha1 holds the VIP."));
    let url = url.ok_or("no page")?;
    browser.open(&format!("{url}0"))?;
    browser.wait_for(
        "the refusal",
        &format!("{RESULT} === 'Refused: the token is wrong.'"),
    )?;
    let has_rights = "return !!document.querySelector('button.menu, #clients *')";
    assert_eq!(browser.run(has_rights)?, false);

    browser.open(&url)?;
    browser.wait_for(
        "the client",
        "!!document.querySelector('#client-table tbody tr')",
    )?;
    assert_eq!(browser.run("return location.hash")?, "");
    browser.wait_for(
        "the traffic",
        "Number(document.querySelector('.values b').textContent) > 0",
    )?;
    choose(&browser, "myweb/web1", "drain")?;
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

fn it_recovers_within_5_s_after_a_stalled_connection(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    ha2.stop_daemon()?;
    browser.wait_for("the title", "document.title.startsWith('? no answer')")?;
    take_pictures(&browser, "stale")?;
    ha2.cont()?;
    let since = Instant::now();
    browser.wait_for(
        "the recovery",
        "document.querySelector('#stale').hidden && document.title.includes('vi_1 on')",
    )?;
    eprintln!("the page has recovered after {:?}", since.elapsed());
    assert!(since.elapsed() < Duration::from_secs(5));
    Ok(())
}

fn a_token_gets_only_the_menus_of_its_rights(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let (cluster, browser) = start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let (file, hash) = (
        fs::read_to_string(ha2.config())?,
        hex(&Token::hash(b"deploy")),
    );
    fs::write(
        ha2.config(),
        format!("{file}[[admin.token]]\nname = 'deploy'\nsha256 = '{hash}'\nmay = ['backends']\n"),
    )?;
    ha2.command().arg("reload").succeed()?;
    enter_token(&browser, "deploy")?;
    let names =
        "[...document.querySelectorAll('button.menu')].map((button) => button.dataset.name).join()";
    assert_eq!(
        browser.run(&format!("return {names}"))?,
        "myweb/web1,myweb/web2"
    );
    choose(&browser, "myweb/web1", "maint")?;
    assert_eq!(
        browser.run("return document.querySelector('#confirm-force').checkVisibility()")?,
        false
    );
    browser.click("#confirm-no")?;
    assert_no_errors(&browser)?;

    fs::write(ha2.config(), file)?;
    ha2.command().arg("reload").succeed()?;
    browser.wait_for(
        "the end of the token",
        &format!("{names} === '' && {RESULT} === 'Refused: the token is wrong.'"),
    )
}

fn after_a_power_loss_it_shows_the_earlier_traffic_the_gap_and_the_failover(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    // With a majority the failover takes `hang_timeout`, which is most of a step of the plots.
    let builder = cluster::default_cluster(sandbox)
        .config(ConfigSource::Default)
        .nodes(3)
        .hang_timeout(LONG_HANG_TIMEOUT);
    let (cluster, browser) = start_edited(builder, |file| {
        file.with_options("cluster", "quorum = 'majority'")
    })?;
    browser.open("about:blank")?;
    let ha2 = cluster.node("ha2")?;
    // The number of steps, once the VIP has moved so often and the last three steps have traffic.
    let is_steady = |moves: usize| {
        let json = ha2.get("/api/v1/history").unwrap_or_default();
        let history = &serde_json::from_str::<Value>(&json).unwrap_or_default()["services"][0];
        let steps = history["connections"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let is_moved = history["marks"].to_string().matches("vip.moved").count() >= moves;
        (is_moved
            && steps
                .iter()
                .rev()
                .take(3)
                .filter(|count| count.as_u64() > Some(0))
                .count()
                == 3)
            .then_some(steps.len())
    };
    let wait = |what, condition: &dyn Fn() -> bool| {
        cluster
            .lab
            .wait_for(what, 2 * cluster::WAIT_TIMEOUT, condition)
    };
    wait("some traffic", &|| is_steady(0).is_some())?;
    let before = is_steady(0).ok_or("no traffic")?;
    cluster.node("ha1")?.power_off()?;
    wait("the traffic of ha2", &|| is_steady(1) >= Some(before + 5))?;

    browser.open(PAGE)?;
    let plot = "document.querySelector('.plots figure')";
    browser.wait_for(
        "the mark",
        &format!("!!{plot}.querySelector('[data-event=\"vip.moved\"]')"),
    )?;
    // The pointer visits each part of the plot, and the page shows the values there.
    let seen = browser.run(&format!(
        "const box = {plot}.querySelector('svg').getBoundingClientRect(), steps = new Map();
        for (let clientX = box.left; clientX < box.right; clientX++) {{
            {plot}.dispatchEvent(new PointerEvent('pointermove', {{ clientX, bubbles: true }}));
            steps.set(document.querySelector('.legend b').textContent, Number({plot}.querySelector('.values b').textContent));
        }}
        return [...steps.values()]"
    ))?;
    let rates: Vec<f64> = serde_json::from_value(seen)?;
    eprintln!("new connections per second: {rates:?}");
    let (earlier, later) = (rates[before - 1], rates[rates.len() - 1]);
    let lowest = rates[before..].iter().copied().fold(f64::MAX, f64::min);
    assert!(
        earlier > 0.0 && lowest < 0.75 * earlier.min(later),
        "{rates:?}"
    );
    browser.wait_for(
        "the picture",
        "document.querySelector('#host-ha1 .former').textContent === 'vi_1 has moved to ha2'",
    )?;
    take_pictures(&browser, "failover")?;
    assert_no_errors(&browser)
}

fn the_picture_of_8_nodes_fits_a_desk_and_a_phone(sandbox: Sandbox) -> Outcome {
    if !is_installed() {
        return Ok(());
    }
    let builder = cluster::default_cluster(sandbox)
        .config(ConfigSource::Default)
        .nodes(8)
        .hang_timeout(LONG_HANG_TIMEOUT);
    let (lab, browser) = start_without_client(builder, |file| file)?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("ha2 to be ready", cluster::WAIT_TIMEOUT, || {
        cluster::is_ready(ha2)
    })?;
    open_page(&browser)?;
    browser.wait_for(
        "all nodes",
        "document.querySelectorAll('.host .good').length === 8",
    )?;
    enter_token(&browser, TOKEN)?;
    take_pictures(&browser, "eight")?;
    assert_nothing_is_cut_off(&browser)?;
    assert_no_errors(&browser)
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
    for width in [1400, 1100, 500, 390] {
        let metrics =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        browser.devtools("Emulation.setDeviceMetricsOverride", &metrics)?;
        let fits = format!(
            "innerWidth === {width} && [...document.querySelectorAll('html, .wide, .node')].every((it) => it.scrollWidth <= it.clientWidth)"
        );
        browser.wait_for(&format!("the page to fit into {width} pixels"), &fits)?;
    }
    browser
        .devtools("Emulation.clearDeviceMetricsOverride", &json!({}))
        .map(drop)
}

/// With [`PICTURES`], takes screenshots in both modes, for a desk and for a phone.
pub(super) fn take_pictures(browser: &Browser, name: &str) -> Outcome {
    let Some(directory) = env::var_os(PICTURES) else {
        return Ok(());
    };
    for (device, width, height) in [("", 1240, 780), ("-phone", 390, 844)] {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": !device.is_empty() });
        browser.devtools("Emulation.setDeviceMetricsOverride", &metrics)?;
        // A picture of the whole page has the verdict and the dialog in place only from the top.
        browser.run("scrollTo(0, 0)")?;
        for scheme in ["dark", "light"] {
            let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
            browser.devtools(
                "Emulation.setEmulatedMedia",
                &json!({ "features": features }),
            )?;
            browser
                .screenshot(&Path::new(&directory).join(format!("{name}-{scheme}{device}.png")))?;
        }
    }
    browser
        .devtools("Emulation.clearDeviceMetricsOverride", &json!({}))
        .map(drop)
}

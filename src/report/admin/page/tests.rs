//! Tests of the HTML of the page.

use std::collections::BTreeMap;

use serde_json::Map;

use super::*;
use crate::admin::overrides::{OverrideEntry, OverrideSetting};
use crate::status::tests::{SAMPLE, report};
use crate::status::{AdminState, Backend, Candidate, Member, Problem, Verdict};
use crate::telemetry::Record;
use chinthe_core::OverrideTarget;

fn status() -> Status {
    serde_json::from_str(SAMPLE).expect("a valid status")
}

/// Renders the page as it is 3 minutes after the first VIP changed its state.
fn render(status: &Status) -> String {
    render_with(status, &OverrideList::default(), &[])
}

fn render_with(status: &Status, overrides: &OverrideList, events: &[Line]) -> String {
    render_query("", status, overrides, events)
}

fn render_query(query: &str, status: &Status, overrides: &OverrideList, events: &[Line]) -> String {
    render_for(&|_| true, query, status, overrides, events)
}

fn render_for(
    may: May<'_>,
    query: &str,
    status: &Status,
    overrides: &OverrideList,
    events: &[Line],
) -> String {
    let now = status.vips[0].since + jiff::SignedDuration::from_mins(3);
    document(&Page {
        status,
        selection: &Selection::new(query, status),
        overrides,
        has_token: true,
        may,
        may_force: false,
        may_list_clients: false,
        events,
        last_event: 7,
        now,
    })
    .into_string()
}

#[test]
fn the_page_and_its_title_name_the_holder_of_the_vip() {
    let mut status = status();
    let page = render(&status);
    assert!(page.contains("<strong>ha1</strong> holds it"), "{page}");
    assert!(
        page.contains("<dd>active for <time datetime=\"2026-11-22T10:00:00Z\""),
        "{page}"
    );
    assert!(
        page.contains(">3 min</time>") && page.contains("No problems"),
        "{page}"
    );
    assert!(
        page.contains("<title>vi_1 on ha1 · myweb</title>"),
        "{page}"
    );
    status.vips[0].holder = None;
    status.vips[0].is_vacant = true;

    report(
        &mut status,
        [Problem::VipWithoutHolder {
            vip: "vi_1".into(),
            reasons: crate::status::Excerpt::default(),
            is_address_answered: false,
        }],
    );
    let page = render(&status);
    assert!(page.contains("<strong>no node</strong> holds it"), "{page}");
    assert!(
        page.contains(" is down: no node holds the VIP <strong>vi_1</strong>."),
        "{page}"
    );
    assert!(
        page.contains("<title>! vi_1 on no node · myweb</title>"),
        "{page}"
    );
}

#[test]
fn only_the_vip_of_a_service_that_is_down_looks_so_and_the_cause_comes_first() {
    use crate::status::{BackendName, Outage, Vip};
    let mut status = status();
    status.vips.push(Vip {
        name: "vi_2".into(),
        ..status.vips[0].clone()
    });
    status.services[0].outage = Some(Outage::NoBackend);
    status.vips[0].service_outages = [("myweb".into(), Outage::NoBackend)].into();
    let refuses = |service: &str| Problem::BackendRefuses {
        backend: BackendName {
            service: service.into(),
            backend: "web1".into(),
        },
        only_at: None,
        is_silent: false,
    };
    report(
        &mut status,
        [Problem::OutOfResources {}, refuses("db"), refuses("myweb")],
    );
    let page = render(&status);
    let (_, vips) = page
        .split_once(r#"<article class="vip down" id="vip-vi_1">"#)
        .expect("it is down");
    let (first, second) = vips
        .split_once(r#"<article class="vip" id="vip-vi_2">"#)
        .expect("it is up");
    assert!(first.contains("<strong>myweb</strong> is down: there is no usable backend"));
    assert!(!second.contains(r#"class="outage""#));
    let places = [
        "<strong>myweb/web1",
        "no file descriptor",
        "<strong>db/web1",
    ]
    .map(|text| page.find(text).expect("the page has each problem"));
    assert!(places.is_sorted(), "{page}");
}

#[test]
fn a_service_that_is_not_enabled_has_no_table() {
    let mut status = status();
    status.services[0].enabled = false;
    let page = render(&status);
    assert!(
        page.contains("myweb <small>not enabled</small></h2></section>"),
        "{page}"
    );
    assert!(!page.contains("web1"), "{page}");
}

#[test]
fn backends_keep_their_order_and_only_those_that_need_no_attention_are_folded() {
    let mut status = status();
    let backend = |n: usize| Backend {
        name: format!("web{n}"),
        ..status.services[0].backends[0].clone()
    };
    let mut backends: Vec<Backend> = (0..50).map(backend).collect();
    (backends[40].health, backends[40].down_since) = (Verdict::Down, Some(status.vips[0].since));
    status.services[0].backends = backends;
    report(
        &mut status,
        [Problem::BackendRefuses {
            backend: crate::status::BackendName {
                service: "myweb".into(),
                backend: "web45".into(),
            },
            only_at: None,
            is_silent: false,
        }],
    );
    let page = render_query("show=myweb", &status, &OverrideList::default(), &[]);
    let rows = (0..50).map(|n| {
        let class = if n < 12 || n == 40 || n == 45 {
            ""
        } else {
            "folded"
        };
        page.find(&format!(
            r#"<tr class="{class}" id="backend-myweb/web{n}">"#
        ))
        .expect(&page)
    });
    assert!(rows.is_sorted());
    assert!(page.contains("<summary>36 more backends") && page.contains("down</span> for <time"));
}

/// A status with so many services, each with so many backends.
fn large_status(services: usize, backends: usize) -> Status {
    let mut status = status();
    let service = status.services.remove(0);
    let backend = |n: usize| Backend {
        name: format!("Web{n}"),
        address: format!("192.0.2.1:{}", 8000 + n),
        ..service.backends[0].clone()
    };
    status.services = (0..services)
        .map(|n| crate::status::Service {
            name: format!("s{n}"),
            backends: (0..backends).map(backend).collect(),
            ..service.clone()
        })
        .collect();
    status
}

#[test]
fn the_page_of_10000_backends_has_less_than_200_kb_also_with_traffic_and_if_all_are_down() {
    let minute = crate::status::LastMinute {
        connections: 12_345,
        bytes_in: 1_234_567,
        bytes_out: 123_456_789,
        first_byte_median_microseconds: Some(1200),
        first_byte_p99_microseconds: Some(120_000),
        ..Default::default()
    };
    for (services, backends) in [(1, 10_000), (12, 833), (100, 100), (500, 20)] {
        let mut status = large_status(services, backends);
        for backend in status.services.iter_mut().flat_map(|one| &mut one.backends) {
            backend.last_minute = Some(minute.clone().into());
        }
        let page = render(&status);
        assert!(page.contains(&format!("{backends} of {backends}</b> backends up")));
        let mut problems = Vec::new();
        for service in &mut status.services {
            for backend in &mut service.backends {
                backend.health = Verdict::Down;
                problems.push(Problem::BackendRefuses {
                    backend: crate::status::BackendName {
                        service: service.name.clone(),
                        backend: backend.name.clone(),
                    },
                    only_at: None,
                    is_silent: false,
                });
            }
        }
        report(&mut status, problems);
        let sizes = [page.len(), render(&status).len()];
        eprintln!("{services} services: {sizes:?} bytes");
        assert!(
            sizes.iter().all(|size| *size < 200_000),
            "{services}: {sizes:?}"
        );
    }
}

/// `SERVICE/BACKEND` of each row.
fn rows(query: &str, status: &Status) -> Vec<String> {
    let page = render_query(query, status, &OverrideList::default(), &[]);
    let ids = page.split(r#" id="backend-"#).skip(1);
    ids.map(|rest| rest.split('"').next().unwrap().to_owned())
        .collect()
}

#[test]
fn sorting_brings_the_slowest_backend_out_of_the_folded_ones() {
    let mut status = large_status(1, 50);
    for (position, time) in [(7, 900), (40, 1_500_000)] {
        let minute = crate::status::LastMinute {
            first_byte_p99_microseconds: Some(time),
            ..Default::default()
        };
        status.services[0].backends[position].last_minute = Some(minute.into());
    }
    assert_eq!(
        rows("sort=p99", &status)[..3],
        ["s0/Web40", "s0/Web7", "s0/Web0"]
    );
    assert_eq!(rows("sort=unknown", &status)[..2], ["s0/Web0", "s0/Web1"]);
}

#[test]
fn the_busiest_client_comes_first_and_a_blocked_one_has_no_menu() {
    let client = |(host, open): (u8, u64)| crate::status::Client {
        service: "myweb".into(),
        address: [192, 0, 2, host].into(),
        server_names: [].into(),
        open,
        new: 0,
        refused: 0,
        last_refusal: None,
        nodes: [].into(),
    };
    let list = ClientList {
        clients: [(1, 3), (2, 0), (200, 120)].map(client).into(),
        ..ClientList::default()
    };
    let block = OverrideEntry {
        owner: None,
        close_after: None,
        target: OverrideTarget::Client {
            network: "192.0.2.2/31".parse().unwrap(),
            service: None,
        },
        setting: OverrideSetting::Blocked(true),
        since: Timestamp::UNIX_EPOCH,
        expires: None,
        by: "ha1".into(),
        author: Some("alice".into()),
        reason: Some("a flood".into()),
    };
    let overrides = OverrideList {
        entries: vec![block],
    };
    let page = clients::section(list, &overrides, "", &|_| true).into_string();
    let places = [200, 1, 2].map(|host| {
        page.find(&format!(r#"id="client-myweb-192.0.2.{host}""#))
            .unwrap()
    });
    assert!(places.is_sorted(), "{page}");
    assert!(page[places[2]..].contains(">blocked<") && !page[places[2]..].contains("<button"));
    assert!(
        page.contains(">alice<") && page.contains(">a flood<"),
        "{page}"
    );
}

#[test]
fn a_folded_backend_has_a_row_only_if_it_needs_attention_or_is_asked_for() {
    let mut status = large_status(13, 50);
    status.services[3].backends[15].admin = AdminState::Drain;
    assert_eq!(rows("find=", &status), ["s3/Web15"]);
    assert_eq!(rows("show=s1&show=s2", &status).len(), 101);
    assert_eq!(rows("show=s4%2FWeb1", &status), ["s3/Web15", "s4/Web1"]);
    assert_eq!(rows("find=S12/wEb19", &status), ["s3/Web15", "s12/Web19"]);
    assert_eq!(rows("find=.1:8019", &status).len(), 14);
    let many = large_status(200, 5);
    let has_last = |query| {
        render_query(query, &many, &OverrideList::default(), &[]).contains(r#"id="service-s199""#)
    };
    assert_eq!(
        ["", "show=s199/", "show=*"].map(has_last),
        [false, true, true]
    );
    assert!(rows("show=s199/", &many).is_empty());
    // 12 services have room for their first rows.
    status.services.pop();
    assert_eq!(rows("", &status).len(), 12 * 12 + 1);
    assert_eq!(rows("", &large_status(50, 10)).len(), 500);
}

#[test]
fn a_row_has_a_menu_only_if_the_reader_may_change_its_target() {
    let mut status = large_status(2, 1);
    status.services[1].backends[0].is_writer = Some(false);
    let may: May<'_> = &|request| request.target.service() == Some("s1");
    let page = render_for(may, "", &status, &OverrideList::default(), &[]);
    assert_eq!(page.matches("data-actions").count(), 1, "{page}");
    assert!(page.contains(r#"data-name="s1/Web0" data-actions="drain maint ready switch""#));
}

#[test]
fn a_problem_links_to_its_row_and_drained_backends_are_counted() {
    let mut status = status();
    status.services[0].backends[0].admin = AdminState::Drain;
    let backend = crate::status::BackendName {
        service: "myweb".into(),
        backend: "web1".into(),
    };
    report(
        &mut status,
        [Problem::BackendRefuses {
            backend,
            only_at: None,
            is_silent: false,
        }],
    );
    let page = render(&status);
    assert!(
        page.contains(r##"<a href="#backend-myweb/web1">"##),
        "{page}"
    );
    assert!(page.contains(r#"id="backend-myweb/web1""#), "{page}");
    assert!(page.contains("backends up, <b>1</b> drained"), "{page}");
}

#[test]
fn the_picture_shows_a_recent_failover_and_gives_way_to_a_table_with_many_vips() {
    let mut status = crate::status::tests::pair();
    let moved = |timestamp: &str| {
        let fields = [
            ("timestamp", timestamp),
            ("level", "INFO"),
            ("node", "ha1"),
            ("event", "vip.moved"),
            ("vip", "vi_1"),
            ("from", "ha2"),
            ("to", "ha1"),
        ];
        let fields = Map::from_iter(fields.map(|(key, value)| (key.to_owned(), value.into())));
        timeline::lines(Record::read(fields), &[])
    };
    let (recent, old) = (moved("2026-11-22T10:00:00Z"), moved("2026-11-22T09:00:00Z"));
    let page = render_with(&status, &OverrideList::default(), &recent);
    let (first, second) = page.split_once(r#"id="host-ha2""#).unwrap();
    assert!(first.contains("moved from <strong>ha2</strong>"), "{page}");
    assert!(
        second.starts_with(r#"><p class="former">vi_1 has moved to ha1"#),
        "{page}"
    );
    assert!(!render_with(&status, &OverrideList::default(), &old).contains("former"));

    status.vips = vec![status.vips[0].clone(); 7];
    let page = render(&status);
    assert_eq!(page.matches(r#"<tr class="vip""#).count(), 7);
    assert!(!page.contains("host-ha1"));
}

#[test]
fn a_drained_node_that_keeps_its_vip_is_pending() {
    let mut status = status();
    let drain = OverrideEntry {
        owner: None,
        close_after: None,
        target: OverrideTarget::Node { node: "ha1".into() },
        setting: OverrideSetting::State(crate::status::AdminState::Drain),
        since: status.vips[0].since,
        expires: None,
        by: "ha2".into(),
        author: None,
        reason: None,
    };
    let overrides = OverrideList {
        entries: vec![drain],
    };
    let line = r#"id="pending-node-ha1"><strong>ha1</strong> has not given up"#;
    assert!(render_with(&status, &overrides, &[]).contains(line));
    status.vips[0].holder = Some("ha2".into());
    status.vips[0].candidates[0].eligible = false;
    assert!(!render_with(&status, &overrides, &[]).contains("pending-node"));
}

#[test]
fn two_holders_of_one_vip_are_a_conflict() {
    let mut status = status();
    status.vips[0].holder = Some("ha2".into());
    report(
        &mut status,
        [Problem::VipConflict {
            vip: "vi_1".into(),
            holders: ["ha1", "ha2"].map(String::from).into(),
        }],
    );
    let page = render(&status);
    assert!(
        page.contains(
            "conflict\" title=\"base priority 101\" data-label=\"vi_1\"><b>103</b> holder"
        ),
        "{page}"
    );
    assert!(page.contains("several nodes hold"), "{page}");
}

#[test]
fn a_health_view_that_differs_from_the_cluster_is_marked() {
    let mut status = status();
    status.members.push(Member {
        name: "ha2".into(),
        own: false,
        ..status.members[0].clone()
    });
    status.services[0].backends[0]
        .views
        .insert("ha2".into(), Verdict::Down);
    let page = render(&status);
    assert!(
        page.contains("1 down: <span class=\"differs\">ha2</span>"),
        "{page}"
    );
    assert!(!page.contains("cluster: up"), "{page}");
    status.services[0].backends[0].health = Verdict::Down;
    assert!(render(&status).contains("cluster: up"));
    assert!(!page.contains("lost on"), "{page}");
    status.services[0].backends[0].lost_on.insert("ha2".into());
    assert!(render(&status).contains("lost on ha2"));
}

#[test]
fn each_override_has_its_author_and_its_reason_as_text() {
    let mut status = status();
    let entry = |number| crate::status::Override {
        owner: None,
        service: None,
        is_block: false,
        target: format!("myweb/web{number}"),
        setting: "maint".into(),
        until: None,
        by: "ha1".into(),
        author: Some("<i>alice".into()),
        reason: Some("<b>restore".into()),
    };
    status.overrides = (0..20).map(entry).collect();
    let page = render(&status);
    for text in ["&lt;i&gt;alice on ha1", "&lt;b&gt;restore"] {
        assert_eq!(page.matches(text).count(), 20, "{page}");
    }
}

#[test]
fn names_and_values_from_other_nodes_are_escaped() {
    const EVIL: &str = "<img src=x onerror=alert(1)>\"'&";
    let mut status = status();
    status.cluster = EVIL.into();
    status.members[0].name = EVIL.into();
    status.members[0].version = EVIL.into();
    status.vips[0].holder = Some(EVIL.into());
    status.vips[0].candidates[0].node = EVIL.into();
    status.services[0].backends[0].name = EVIL.into();
    status.services[0].backends[0].views = BTreeMap::from([(EVIL.to_owned(), Verdict::Up)]);
    let fields = Map::from_iter(
        [
            ("event", EVIL),
            ("member", EVIL),
            ("timestamp", "2026-11-22T10:00:00Z"),
            ("level", "INFO"),
            ("node", EVIL),
        ]
        .map(|(key, value)| (key.to_owned(), value.into())),
    );
    let page = render_with(
        &status,
        &OverrideList::default(),
        &timeline::lines(Record::read(fields), &[]),
    );
    assert!(
        !page.contains("<img src=x") && !page.contains("x onerror=alert(1)>\""),
        "{page}"
    );
    assert!(
        page.contains("&lt;img src=x onerror=alert(1)&gt;&quot;"),
        "{page}"
    );
}

#[test]
fn an_event_is_a_sentence_and_has_its_fields_on_request() {
    let mut fields = Map::from_iter(
        [
            ("timestamp", "2026-11-22T10:00:00Z"),
            ("level", "INFO"),
            ("node", "ha3"),
            ("event", "vip.moved"),
            ("vip", "vi_1"),
            ("to", "ha2"),
        ]
        .map(|(key, value)| (key.to_owned(), value.into())),
    );
    let html = |fields: &Map<_, _>| {
        event(&timeline::lines(Record::read(fields.clone()), &[])[0]).into_string()
    };
    let first = html(&fields);
    let sentence = ">ha3</span> <strong>vi_1</strong> has moved to <strong>ha2</strong>.</summary><code>vip.moved</code>";
    assert!(
        first.contains(sentence) && first.contains("<i>to=</i>ha2"),
        "{first}"
    );
    fields.insert("from".into(), "ha1".into());
    assert!(html(&fields).contains("has moved from <strong>ha1</strong> to"));
}

#[test]
fn a_vip_can_be_moved_to_other_candidates_and_back() {
    let mut status = status();
    assert!(!render(&status).contains(r#"data-kind="vip""#));
    let candidate = |node: &str, eligible| Candidate {
        node: node.into(),
        effective_priority: 100,
        eligible,
        ..Candidate::default()
    };
    status.vips[0].candidates.extend([
        candidate("ha2", true),
        candidate("ha3", false),
        candidate("ha4", true),
    ]);
    let page = render(&status);
    assert!(
        page.contains(r#"data-actions="move" data-nodes="ha2 ha4 ha3""#),
        "{page}"
    );
    assert!(!page.contains("by an operator"), "{page}");
    let moved = OverrideEntry {
        owner: None,
        close_after: None,
        target: OverrideTarget::Vip { vip: "vi_1".into() },
        setting: OverrideSetting::Holder(Some("ha2".into())),
        since: status.vips[0].since,
        expires: "2026-11-22T11:00:00Z".parse().ok(),
        by: "ha1".into(),
        author: None,
        reason: None,
    };
    let page = render_with(
        &status,
        &OverrideList {
            entries: vec![moved],
        },
        &[],
    );
    assert!(
        page.contains(
            "moved to <strong>ha2</strong> by an operator, until 2026-11-22 11:00:00 UTC"
        ),
        "{page}"
    );
    assert!(page.contains(r#"data-actions="move home""#), "{page}");
}

#[test]
fn the_page_of_a_large_cluster_counts_health_views_and_stays_small() {
    let mut status = status();
    let member = |n: usize| Member {
        name: format!("node{n:03}"),
        state: MemberState::Alive,
        own: n == 0,
        ..status.members[0].clone()
    };
    let members: Vec<Member> = (0..100).map(member).collect();
    let views: BTreeMap<String, Verdict> = members
        .iter()
        .enumerate()
        .map(|(n, member)| {
            (
                member.name.clone(),
                if n == 3 { Verdict::Down } else { Verdict::Up },
            )
        })
        .collect();
    let backend = |n: usize| Backend {
        name: format!("web{n}"),
        views: views.clone(),
        ..status.services[0].backends[0].clone()
    };
    status.services[0].backends = (0..200).map(backend).collect();
    status.vips[0].candidates = members
        .iter()
        .map(|member| Candidate {
            node: member.name.clone(),
            effective_priority: 100,
            eligible: true,
            ..Candidate::default()
        })
        .collect();
    status.members = members;
    let page = render(&status);
    assert!(
        page.contains("99 up, 1 down: <span class=\"differs\">node003</span>"),
        "{page}"
    );
    assert!(page.len() < 300_000, "{} bytes", page.len());
}

#[test]
fn the_page_complies_with_its_own_content_security_policy() {
    let page = render(&status());
    for forbidden in [
        "style=",
        " onclick=",
        "<style",
        "http://",
        "https://",
        "javascript:",
    ] {
        assert!(!page.contains(forbidden), "{forbidden} in {page}");
    }
    assert!(
        !include_str!("page.css").contains("url("),
        "a style sheet could load other files"
    );
}

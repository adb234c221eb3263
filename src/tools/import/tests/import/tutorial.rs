//! The tutorial's files.

use super::*;

/// Imports the files of the tutorial.
fn import_tutorial() -> Imported {
    let keepalived = files(&[("keepalived-ha1.conf", HA1), ("keepalived-ha2.conf", HA2)]);
    import(&keepalived, &files(&[("haproxy.cfg", HAPROXY)])).expect("the files make a cluster")
}

#[test]
fn the_files_of_the_tutorial_become_the_shipped_example() {
    let imported = import_tutorial();
    // People copy the example, and the tutorial's idle timeouts would cut their long queries.
    let timeouts = r#", client = "50s", server = "50s""#;
    assert!(imported.toml.contains(timeouts));
    let example = imported.toml.replace(timeouts, "");
    if example != include_str!("../../../../../config/two-nodes.toml") {
        let new = std::env::temp_dir().join("chinthe-two-nodes.toml");
        std::fs::write(&new, &example).expect("the temporary directory is writable");
        panic!(
            "config/two-nodes.toml is out of date; the new text is in {}",
            new.display()
        );
    }
    let (_, lints) =
        config::parse(&imported.toml, "two-nodes.toml").expect("the configuration is valid");
    assert_eq!(lints, []);
}

#[test]
fn the_files_of_the_tutorial_are_carried_over_completely() {
    let imported = import_tutorial();
    assert_eq!(remarks(&imported, Severity::LeftOut), Vec::<String>::new());
    assert!(imported.is_complete());
}

#[test]
fn mistakes_in_the_tutorial_are_repaired_and_reported() {
    let expected = |file: &str, state: &str| {
        [
            format!(
                "repaired: {file}:3: `killall -0 haproxy`: replaced the typographic quotes, which keepalived reads as part of the text"
            ),
            format!(
                "repaired: {file}:11: removed `state {state}`, which keepalived ignores: it only accepts `{}`; the priorities decide",
                state.to_uppercase()
            ),
            format!(
                "repaired: {file}:22: shortened the password from 14 to 8 characters: keepalived ignores the others"
            ),
        ]
    };
    let expected = [
        expected("keepalived-ha1.conf", "master"),
        expected("keepalived-ha2.conf", "backup"),
    ]
    .concat();
    assert_eq!(remarks(&import_tutorial(), Severity::Repaired), expected);
}

#[test]
fn lines_of_the_tutorial_that_are_not_needed_are_explained() {
    let imported = import_tutorial();
    for line in [
        "note: keepalived-ha1.conf:2: script chk_haproxy: replaced by tracking `myweb`, which also notices that all backends are down",
        "note: keepalived-ha1.conf:13: `advert_int 2`: chinthe nodes advertise every 100ms, and `dead_interval` says how long they wait; kept as a comment",
        "chosen: keepalived-ha1.conf: `vi_1`: a silent machine is replaced after 0.15 s; to wait through a pause such as a snapshot, as keepalived did, add `dead_interval = \"6s\"`",
        "note: keepalived-ha1.conf:14: `virtual_router_id 101`: only `chinthe adopt` needs it; kept as a comment",
        "note: haproxy.cfg:4: `chroot /var/lib/haproxy`: only concerns haproxy's own process",
        "note: haproxy.cfg:23: `option httplog`: haproxy's logs only; see `chinthe events` and the metrics",
    ] {
        assert_reported(&imported, line);
    }
}

#[test]
fn the_nodes_of_the_tutorial_keep_their_priorities() {
    let config = config(&import_tutorial());
    let vip = &config.vips[0];
    assert_eq!(
        (vip.priority.on("ha1"), vip.priority.on("ha2")),
        (Some(&101), Some(&100))
    );
    assert_eq!(
        (vip.track[0].what, vip.track[0].weight),
        (Tracked::Service(config.services[0].id), 2)
    );
}

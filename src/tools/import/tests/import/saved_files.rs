//! Files that were pasted, saved in another encoding, or copied without their content.

use super::*;

#[test]
fn an_empty_file_is_named_and_makes_the_import_incomplete() {
    let keepalived = files(&[("ha1.conf", HA1), ("ha2.conf", HA2)]);
    let haproxy = files(&[("a.cfg", HAPROXY), ("b.cfg", " \r\n"), ("c.cfg", "# x\n")]);
    let imported = import(&keepalived, &haproxy).expect("the other files have content");
    assert_reported(
        &imported,
        "decide: b.cfg: the file is empty; copy it again, or import without it",
    );
    assert_reported(
        &imported,
        "to do: c.cfg: the file has only comments; verify that it is the right one",
    );
}

#[test]
fn a_line_with_an_invisible_character_is_reported_unless_that_is_in_a_comment() {
    for (line, name) in [
        ("\u{a0}\u{a0}retries 2", Some("U+00A0 (no-break space)")),
        ("retries\u{3000}2", Some("U+3000 (typographic space)")),
        ("\u{feff}retries 2", Some("U+FEFF (byte order mark)")),
        ("description 'a # \u{200b}'", Some("U+200B (zero width)")),
        ("# a\r retries 2", Some("U+000D (carriage return)")),
        ("retries\x0c2 # a\u{a0}b\r\r", None),
    ] {
        let imported = listen(&format!("{line}\n server s 10.0.0.3:80"));
        match (&remarks(&imported, Severity::Decide)[..], name) {
            ([], None) => {}
            ([remark], Some(name)) => assert!(
                remark.starts_with(&format!(
                    "decide: haproxy.cfg:6: has the invisible character {name}, which haproxy"
                )),
                "{remark}"
            ),
            (found, _) => panic!("{line:?}: {found:?}"),
        }
    }
    let pasted = format!("{INSTANCE}\u{a0}nopreempt\n}}\n");
    let imported = import_texts(&pasted, "").expect("the file has a VIP");
    let decisions = remarks(&imported, Severity::Decide).concat();
    assert!(
        decisions.contains("n1.conf:9: has the invisible"),
        "{decisions}"
    );
}

#[test]
fn invalid_bytes_are_an_error_unless_they_are_in_a_comment() {
    let import = |line: &[u8]| {
        let bytes = [INSTANCE.as_bytes(), line, b"\n}\n"].concat();
        import_texts(&config::Text::decode(&bytes).text, "").map_err(|error| error.to_string())
    };
    assert_eq!(import(b"! Z\xfcrich"), import(b""));
    assert_eq!(
        import(b"notify '/bin/x # Z\xfcrich'"),
        Err("keepalived-n1.conf:9: the text is not UTF-8".into())
    );
}

#[test]
fn too_many_lines_words_or_addresses_are_refused_with_their_limit() {
    let error = |text: &str| {
        import_texts(text, "")
            .expect_err("it is too large")
            .to_string()
    };
    assert!(error(&"x\n".repeat(250_001)).ends_with("250000 lines"));
    assert!(error(&"x ".repeat(1_000_001)).contains("1000000 words"));
    let addresses = (0..1000).map(|number| format!("fd00::1:{number}\n"));
    let text = format!(
        "{INSTANCE}virtual_ipaddress {{\n{}}}\n}}",
        addresses.collect::<String>()
    );
    assert!(error(&text).ends_with("more virtual addresses than the limit of 1000"));
}

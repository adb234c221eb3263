//! Tests of the state directory with real files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use tempfile::TempDir;

use super::events::EventFile;
use super::*;
use chinthe_core::{AdminState, MemberId};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/versions");

fn directory_at(path: &Path) -> StateDirectory {
    StateDirectory::new(path.into(), "ha1", "myweb")
}

fn examples_of(format: u32) -> StateDirectory {
    directory_at(&Path::new(EXAMPLES).join(format!("state-{format}")))
}

fn example(name: &str) -> Vec<u8> {
    fs::read(examples_of(overrides::FORMAT).file(name)).unwrap()
}

/// A directory with a copy of the stored example.
fn with_example() -> (TempDir, StateDirectory) {
    let temporary = TempDir::new().unwrap();
    let directory = directory_at(temporary.path());
    for name in [overrides::FILE, events::FILE] {
        directory.replace(name, &example(name)).unwrap();
    }
    (temporary, directory)
}

fn event(sequence: u64) -> Record {
    let document = serde_json::json!({
        "timestamp": (Timestamp::now() - SignedDuration::from_secs(60)).to_string(), "level": "INFO",
        "event": "backend.up", "node": "ha1", "run": 1, "sequence": sequence, "service": "x".repeat(300),
    });
    Record::read(serde_json::from_value(document).unwrap()).unwrap()
}

fn log_of(records: Vec<Record>) -> EventLog {
    let log = EventLog::default();
    log.load(records);
    log
}

#[test]
fn the_stored_example_of_each_format_is_read_whole_and_written_again_without_a_loss() {
    (1..=overrides::FORMAT).for_each(read_and_write_example);
}

fn read_and_write_example(format: u32) {
    let (_temporary, directory) = with_example();
    let example = |name| fs::read(examples_of(format).file(name)).unwrap();
    for name in [overrides::FILE, events::FILE] {
        directory.replace(name, &example(name)).unwrap();
    }
    let state = StoredState::read(&directory);
    assert_eq!(state.damaged, []);
    let stored = state.overrides.unwrap();
    let mut table = Overrides::default();
    for copy in stored.overrides.clone() {
        let (target, entry) = copy.resume(Time::ZERO, stored.stored_unix_ms + 90_000, false);
        table.insert_if_newer(target, entry);
    }
    let now = Time::ZERO;
    assert_eq!(
        table.iter().any(|(_, entry)| entry.owner.is_some()),
        format > 1
    );
    assert_eq!(
        table.backend_state_and_weight("myweb", "web1", now).0,
        AdminState::Maint
    );
    assert_eq!(table.backend_state_and_weight("db", "web3", now).1, Some(5));
    assert_eq!(table.node_state("ha2", now), AdminState::Drain);
    assert_eq!(table.pinned_holder("vi_1", now), Some(MemberId(2748)));
    assert_eq!(table.deadline(now), Some(now + Duration::from_secs(500)));

    overrides::write(&directory, &stored).unwrap();
    EventFile::default()
        .update(&directory, &log_of(state.events))
        .unwrap();
    for name in [overrides::FILE, events::FILE] {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        assert_eq!(
            text(fs::read(directory.file(name)).unwrap()),
            text(example(name)).replace(r#"{"format":1,"#, r#"{"format":2,"#)
        );
        let mode = directory
            .file(name)
            .metadata()
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}

#[test]
fn a_damaged_file_of_overrides_is_set_aside_and_reported() {
    let whole = String::from_utf8(example(overrides::FILE)).unwrap();
    for (content, cause) in [
        (String::new(), "EOF"),
        (whole[..200].to_owned(), "EOF"),
        (
            whole.replace(r#""Weight":5"#, r#""Weight":555"#),
            "no command can set",
        ),
        (
            whole.replace("1799000000000", "999999999999999"),
            "no command can set",
        ),
    ] {
        let (temporary, directory) = with_example();
        directory
            .replace(overrides::FILE, content.as_bytes())
            .unwrap();
        let state = StoredState::read(&directory);
        let [Problem::StateDamaged { file, error }] = &state.damaged[..] else {
            panic!("{:?}", state.damaged);
        };
        assert!(error.contains(cause), "{error}");
        assert_eq!(
            Path::new(file),
            temporary.path().join("ha1@myweb.overrides.json.damaged")
        );
        assert_eq!(fs::read_to_string(file).unwrap(), content);
        assert_eq!((state.overrides, state.events.len()), (None, 2));
    }
}

#[test]
fn a_file_of_a_later_format_stays_untouched_and_is_a_problem_until_it_is_gone() {
    let later = b"{\"format\":3,\"unknown\":[]}\n";
    for name in [overrides::FILE, events::FILE] {
        let (_temporary, directory) = with_example();
        directory.replace(name, later).unwrap();
        assert_eq!(StoredState::read(&directory).damaged, []);
        let (wake, woken) = mpsc::channel();
        let wake = move || _ = wake.send(());
        let (mut storage, last_write) =
            Storage::start(directory.clone(), EventLog::default(), Vec::new(), wake).unwrap();
        storage.begin();
        storage.mark_overrides_outdated();
        let revision = storage.store(&Overrides::default(), Time::ZERO);
        woken.recv().unwrap();
        let problems: Vec<_> = storage.problems(Time::ZERO).collect();
        assert!(
            matches!(&problems[..], [Problem::StateNotStored { error: Some(error), .. }] if error.contains("format 3")),
            "{problems:?}"
        );
        assert_eq!(fs::read(directory.file(name)).unwrap(), later);

        fs::remove_file(directory.file(name)).unwrap();
        while storage.durability(revision) != Durability::Stored {
            woken.recv_timeout(Duration::from_secs(30)).unwrap();
        }
        last_write.finish();
    }
}

#[test]
fn a_link_in_the_place_of_a_file_is_neither_read_nor_written() {
    let temporary = TempDir::new().unwrap();
    let directory = directory_at(temporary.path());
    let other = temporary.path().join("other");
    fs::write(&other, example(overrides::FILE)).unwrap();
    for name in [overrides::FILE, "tmp"] {
        symlink(&other, directory.file(name)).unwrap();
    }
    assert_eq!(StoredState::read(&directory).overrides, None);
    assert!(directory.replace(overrides::FILE, b"").is_err());
    assert_eq!(fs::read(other).unwrap(), example(overrides::FILE));
}

#[test]
fn an_append_that_a_power_cut_interrupts_at_any_byte_loses_only_its_own_events() {
    let (_temporary, directory) = with_example();
    let whole = example(events::FILE);
    let last_line = whole[..whole.len() - 1]
        .iter()
        .rposition(|byte| *byte == b'\n')
        .unwrap()
        + 1;
    for end in last_line..whole.len() {
        fs::write(directory.file(events::FILE), &whole[..end]).unwrap();
        let state = StoredState::read(&directory);
        assert_eq!((state.events.len(), state.damaged.len()), (1, 0), "{end}");
    }
    let damaged = String::from_utf8(whole)
        .unwrap()
        .replacen("\"level\"", "\0\0", 1);
    fs::write(directory.file(events::FILE), damaged).unwrap();
    let state = StoredState::read(&directory);
    assert_eq!((state.events.len(), state.damaged.len()), (1, 1));
}

#[test]
fn the_file_of_events_stays_small_and_gives_the_same_log_also_after_a_step_of_the_clock() {
    let (_temporary, directory) = with_example();
    let (log, mut file) = (EventLog::default(), EventFile::default());
    for sequence in 1..=6000 {
        log.push(event(sequence));
        if sequence % 500 == 0 {
            file.update(&directory, &log).unwrap();
        }
    }
    assert!(directory.file(events::FILE).metadata().unwrap().len() < 2_200_000);
    for _ in 0..2 {
        assert!(log_of(StoredState::read(&directory).events).lines().0 == log.lines().0);
        log.shift(SignedDuration::from_secs(-3600));
        file.update(&directory, &log).unwrap();
    }
}

#[test]
fn only_a_directory_without_foreign_files_is_closed_to_other_users() {
    let (temporary, used) = with_example();
    let (_own_temporary, own) = with_example();
    let mode = |directory: &StateDirectory| {
        directory.provide(None).unwrap();
        directory.path().metadata().unwrap().permissions().mode() & 0o777
    };
    let empty = directory_at(&temporary.path().join("empty"));
    fs::create_dir(empty.path()).unwrap();
    for directory in [&used, &own, &empty] {
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let new = directory_at(&temporary.path().join("new"));
    assert_eq!(
        [&used, &own, &empty, &new].map(mode),
        [0o755, 0o700, 0o700, 0o700]
    );
}

#[test]
#[allow(clippy::print_stderr, reason = "a skipped test says why")]
fn a_new_user_gets_the_files_of_the_node_and_no_file_behind_a_link() {
    let (temporary, directory) = with_example();
    let [probe, linked, hard] = ["probe", "linked", "hard"].map(|name| temporary.path().join(name));
    for path in [&probe, &linked, &hard] {
        fs::write(path, "").unwrap();
    }
    if let Err(error) = chown(&probe, Some(1), Some(1)) {
        return eprintln!("skipped: this user can't give a file away: {error}");
    }
    symlink(&linked, directory.file("tmp")).unwrap();
    fs::hard_link(&hard, directory.file("lock")).unwrap();
    directory.provide(Some((1, 1))).unwrap();
    let paths = [
        directory.file(overrides::FILE),
        directory.file(events::FILE),
        linked,
        hard,
    ];
    let is_given = paths.map(|path| path.metadata().unwrap().uid() == 1);
    assert_eq!(is_given, [true, true, false, false]);
}

#[test]
fn a_new_daemon_writes_only_when_the_old_one_has_ended() {
    let temporary = TempDir::new().unwrap();
    let start = || {
        let (wake, woken) = mpsc::channel();
        let wake = move || _ = wake.send(());
        let directory = directory_at(temporary.path());
        let (mut storage, last_write) =
            Storage::start(directory, EventLog::default(), Vec::new(), wake).unwrap();
        storage.begin();
        storage.mark_overrides_outdated();
        let revision = storage.store(&Overrides::default(), Time::ZERO);
        (move || storage.durability(revision), woken, last_write)
    };
    let (durability, woken, old) = start();
    woken.recv().unwrap();
    assert_eq!(durability(), Durability::Stored);
    let (durability, woken, _new) = start();
    assert!(woken.recv_timeout(Duration::from_millis(200)).is_err());
    assert_eq!(durability(), Durability::Pending);
    old.finish();
    woken.recv().unwrap();
    assert_eq!(durability(), Durability::Stored);
}

#[test]
fn a_failed_write_of_the_overrides_is_repeated_without_a_further_change() {
    let temporary = TempDir::new().unwrap();
    let directory = directory_at(temporary.path());
    // Each write begins with this file.
    let obstacle = directory.file("tmp");
    fs::create_dir(&obstacle).unwrap();
    let (wake, woken) = mpsc::channel();
    let wake = move || _ = wake.send(());
    let (mut storage, last_write) =
        Storage::start(directory.clone(), EventLog::default(), Vec::new(), wake).unwrap();
    storage.begin();
    storage.mark_overrides_outdated();
    let revision = storage.store(&Overrides::default(), Time::ZERO);
    woken.recv().unwrap();
    assert!(matches!(
        storage.durability(revision),
        Durability::Failed(_)
    ));

    fs::remove_dir(obstacle).unwrap();
    while storage.durability(revision) != Durability::Stored {
        let repeated = woken.recv_timeout(Duration::from_secs(30));
        repeated.expect("the write is repeated");
    }
    assert!(overrides::read(&directory).unwrap().is_some());
    last_write.finish();
}

//! `chinthe import`: converts keepalived's and haproxy's files, and reports what was repaired or
//! left out.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use super::arguments::ImportArguments;
use crate::output::{fail, print_error, print_if_open, warning_text};
use crate::tools::doctor::find_private_content;
use chinthe_config::identity::{Host as _, ThisHost};
use chinthe_config::{Failure, LARGEST_FILE, Text};
use chinthe_import::{self as import, Severity};

/// The exit status if nothing was written.
const NOTHING_WRITTEN: u8 = 2;

pub(super) fn run(arguments: &ImportArguments) -> ExitCode {
    let imported = match convert(arguments) {
        Ok(imported) => imported,
        Err(failure) => return fail(NOTHING_WRITTEN, failure),
    };
    print_report(&imported.report, arguments.verbose);
    if arguments.output.is_none()
        && is_output_public()
        && let Some(content) = find_password(&imported.toml)
    {
        let message = format!("all users can read the new file, and {content}");
        let hint = "run `chmod 600` on it; `--output FILE` creates a file with that mode";
        print_error(&warning_text(&Failure::new(message, hint)));
    }
    ExitCode::from(u8::from(!imported.is_complete()))
}

/// Whether standard output is a file that all users can read, as a shell creates it for `>`.
fn is_output_public() -> bool {
    let output = io::stdout().as_fd().try_clone_to_owned();
    let file = output.and_then(|output| File::from(output).metadata());
    file.is_ok_and(|file| file.is_file() && file.mode() & 0o004 != 0)
}

/// The first part of an imported file that has a password, or may have one.
fn find_password(toml: &str) -> Option<String> {
    // The import writes `vrrp` as a comment.
    if toml.contains("auth_pass = ") {
        return Some("`vrrp` has a password".to_owned());
    }
    // A configuration has only the enabled services.
    let all_enabled = toml.replace("\nenabled = false\n", "\n");
    [all_enabled.as_str(), toml]
        .into_iter()
        .find_map(|text| find_private_content(&chinthe_config::parse(text, "").ok()?.0))
}

/// Converts the files, and writes the result to `--output` or to standard output.
fn convert(arguments: &ImportArguments) -> Result<import::Imported, Failure> {
    let keepalived = read_all(&arguments.keepalived)?;
    let haproxy: Vec<PathBuf> = arguments
        .haproxy
        .iter()
        .flat_map(|path| haproxy_files(path))
        .collect();
    let haproxy = read_all(&haproxy)?;
    let imported = import::import_for_nodes(
        &arguments.node,
        &keepalived,
        &haproxy,
        import::Host::this(&ThisHost.hostname()),
    )
    .map_err(|error| {
        print_report(&error.report, arguments.verbose);
        error.failure
    })?;
    if let Some(path) = &arguments.output {
        write(path, &imported.toml).map_err(|error| {
            let message = format!("cannot write `{}`: {}", path.display(), reason(&error));
            let hint = match error.kind() {
                io::ErrorKind::AlreadyExists => {
                    "choose another name, or move the existing file away first"
                }
                _ => "choose an `--output` file in a writable directory",
            };
            Failure::new(message, hint)
        })?;
        let vips = match &imported.vips[..] {
            [] => "no VIP".to_owned(),
            [name] => format!("the VIP `{name}`"),
            names => format!("the VIPs `{}`", names.join("`, `")),
        };
        print_error(&format!("Wrote `{}`, with {vips}.\n", path.display()));
    } else {
        print_if_open(&imported.toml)?;
    }
    Ok(imported)
}

/// The most important lines come last, because a terminal still shows them then.
fn print_report(lines: &[import::ReportLine], is_verbose: bool) {
    let mut lines: Vec<_> = lines
        .iter()
        .filter(|line| is_verbose || line.severity != Severity::Note)
        .collect();
    lines.sort_by_key(|line| line.severity);
    let (remarks, tasks) =
        lines.split_at(lines.partition_point(|line| line.severity < Severity::ToDo));
    for line in remarks {
        print_error(&format!("{line}\n"));
    }
    if !tasks.is_empty() {
        print_error("What you have to do or decide:\n");
    }
    for (line, number) in tasks.iter().zip(1..) {
        print_error(&format!("{number}. {line}\n"));
    }
}

/// The files that `haproxy -f` reads: of a directory, the visible `*.cfg` in the order of their
/// names. Without any, the result is that pattern, which can't be read.
fn haproxy_files(path: &Path) -> Vec<PathBuf> {
    // Reading it as a file reports the error.
    let Ok(entries) = fs::read_dir(path) else {
        return vec![path.to_owned()];
    };
    let visible = entries
        .flatten()
        .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut files: Vec<PathBuf> = visible.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "cfg") && !file.is_dir());
    files.sort();
    if files.is_empty() {
        vec![path.join("*.cfg")]
    } else {
        files
    }
}

/// The name and the text of each file.
fn read_all(files: &[PathBuf]) -> Result<Vec<(String, String)>, Failure> {
    files.iter().map(|file| read(file)).collect()
}

fn read(file: &Path) -> Result<(String, String), Failure> {
    let name = file.display().to_string();
    let content = File::open(file).and_then(|file| Text::read(file, LARGEST_FILE));
    let content = content.map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::FileTooLarge => "check that this is the right file",
            io::ErrorKind::InvalidData => "save the file as UTF-8",
            _ => "check the path; copies of the files from another host work, too",
        };
        Failure::new(format!("cannot read `{name}`: {}", reason(&error)), hint)
    })?;
    Ok((name, content.text))
}

/// Writes a new file. Never replaces an existing one, because an operator may have changed it.
fn write(path: &Path, text: &str) -> io::Result<()> {
    // A device such as `/dev/stdout` exists, but has no content to lose.
    if fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir()) {
        return File::options()
            .write(true)
            .open(path)?
            .write_all(text.as_bytes());
    }
    // The passwords of health checks and of VRRP are carried over.
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        io::ErrorKind::IsADirectory => "it is a directory".to_owned(),
        io::ErrorKind::AlreadyExists => "it exists".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A temporary directory, removed on drop.
    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("chinthe-import-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).expect("a temporary directory can be created");
            Self(path)
        }

        fn files(&self) -> usize {
            fs::read_dir(&self.0).expect("it can be read").count()
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn an_existing_file_or_link_is_never_replaced() {
        let directory = Directory::new("existing");
        let path = directory.0.join("chinthe.toml");
        let link = directory.0.join("link.toml");
        write(&path, "new").expect("it can be written");
        std::os::unix::fs::symlink(&path, &link).expect("a link can be created");
        for existing in [&path, &link] {
            let error = write(existing, "other").expect_err("it exists");
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        }
        assert_eq!(fs::read_to_string(&path).expect("the file exists"), "new");
        assert_eq!(directory.files(), 2);
    }

    #[test]
    fn a_directory_stands_for_the_files_that_haproxy_reads_in_it() {
        let directory = Directory::new("directory");
        for name in ["b.cfg", "10.cfg", "a.cfg", ".hidden.cfg", "a.cfg.bak"] {
            fs::write(directory.0.join(name), "").expect("it can be written");
        }
        assert_eq!(
            haproxy_files(&directory.0),
            ["10.cfg", "a.cfg", "b.cfg"].map(|name| directory.0.join(name))
        );
    }

    #[test]
    fn writing_to_a_missing_directory_fails() {
        let directory = Directory::new("missing");
        assert!(write(&directory.0.join("no/chinthe.toml"), "[cluster]\n").is_err());
        assert_eq!(directory.files(), 0);
    }

    #[test]
    fn only_its_owner_can_read_the_result() {
        let directory = Directory::new("mode");
        let path = directory.0.join("chinthe.toml");
        write(&path, "").expect("it can be written");
        assert_eq!(path.metadata().expect("it exists").mode() & 0o777, 0o600);
    }

    #[test]
    fn a_byte_order_mark_is_removed_and_an_endless_file_is_refused() {
        let directory = Directory::new("encoding");
        let path = directory.0.join("keepalived.conf");
        fs::write(&path, "\u{feff}vrrp_instance").expect("it can be written");
        assert_eq!(read(&path).expect("it can be read").1, "vrrp_instance");
        let error = read(Path::new("/dev/zero")).expect_err("it has no end");
        assert!(error.message.contains("too large"), "{error}");
    }
}

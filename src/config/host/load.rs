//! Reads and validates a configuration file.

use std::fs::File;
use std::io;
use std::path::Path;

use super::text::{InvalidBytes, Text};
use crate::errors::{ErrorReport, Failure, Lint, Problems};
use crate::model::{Admin, Config, LARGEST_FILE};
use crate::resolve::{parse, parse_admin, too_large};

const SAVE_AS_UTF_8: &str = "save the file as UTF-8";

/// Reads and validates the file `path`.
pub fn load(path: &Path) -> Result<(Config, Vec<Lint>), ErrorReport> {
    load_opened(path, File::open(path))
}

/// Reads and validates the file `path`, which `file` is.
pub fn load_opened(
    path: &Path,
    file: io::Result<File>,
) -> Result<(Config, Vec<Lint>), ErrorReport> {
    let name = path.display().to_string();
    let text = match file.and_then(|file| Text::read(file, LARGEST_FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            return Err(too_large(&name).into());
        }
        Err(error) => return Err(unreadable(path, &error).into()),
    };
    let text = text.into_toml().map_err(|InvalidBytes { line, column }| {
        Problems::one(&name, line, column, "the text is not UTF-8", SAVE_AS_UTF_8)
    })?;
    Ok(parse(&text, &name)?)
}

/// The table `[admin]` of the file `path`, which may have mistakes. `None` if the file can't be read.
pub fn load_admin(path: &Path) -> Option<Admin> {
    let text = Text::read(File::open(path).ok()?, LARGEST_FILE).ok()?;
    parse_admin(&text.into_toml().ok()?)
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let text = error.to_string();
    let other_hint = "use the path of a TOML file";
    let (reason, hint) = match error.kind() {
        io::ErrorKind::NotFound => (
            "the file doesn't exist",
            "check the path (`run` and `reload` take it as --config FILE), or create the file with `chinthe init` or `chinthe import`",
        ),
        io::ErrorKind::PermissionDenied => (
            "no permission",
            "run the command with `sudo`; for the systemd unit, the file needs the group `chinthe` and the mode 640",
        ),
        io::ErrorKind::IsADirectory => ("this is a directory", other_hint),
        io::ErrorKind::InvalidData => (text.as_str(), SAVE_AS_UTF_8),
        _ => (text.as_str(), other_hint),
    };
    Failure::new(format!("can't read `{}`: {reason}", path.display()), hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example;
    use std::fs;
    use std::path::PathBuf;

    /// A temporary file that is removed at the end of the test.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(name: &str, content: &[u8]) -> Self {
            let path = std::env::temp_dir()
                .join(format!("chinthe-load-{name}-{}.toml", std::process::id()));
            fs::write(&path, content).expect("the temp directory takes a file");
            Self(path)
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_file(&self.0);
        }
    }

    #[test]
    fn the_admin_socket_is_found_in_a_file_with_mistakes() {
        let admin = "[admin]\nsocket = '/run/other.sock'\n";
        let socket_in = |text: String| {
            let file = Scratch::new("admin", text.as_bytes());
            load_admin(&file.0).unwrap().socket
        };
        for text in [
            format!("[cluster]\nnmae = 'a'\n{admin}"),
            format!("[cluster]\nname = a b\n{admin}[[service]]\nlisten = ['80"),
            format!("{admin}listen = 'nowhere'\ncertificate_file = 5"),
            format!("[[vip]]\nsocket = 'a'\n  {admin}[log]\nsocket = 'b'"),
            format!("[log]\n# ä admin\nadmin.socket = 'a'\n[[vip]]\n{admin}[log]\nadmin = 1"),
            "admin.socket = '/run/other.sock'\n[cluster]".into(),
        ] {
            assert_eq!(socket_in(text), Some("/run/other.sock".into()));
        }
        let (valid, _) = parse("[cluster]\nname = 'a'\nseeds = []", "").unwrap();
        assert_eq!(socket_in("admin = 5".into()), valid.admin.socket);
    }

    fn error_of(path: &Path) -> String {
        load(path).expect_err("the file is refused").to_string()
    }

    #[test]
    fn a_valid_file_is_loaded() {
        let file = Scratch::new("good", example().as_bytes());
        assert_eq!(
            load(&file.0).expect("the example is valid").0.cluster.name,
            "myweb"
        );
    }

    #[test]
    fn a_file_from_windows_or_with_a_comment_in_latin_1_gives_the_same_configuration() {
        let windows = format!("\u{feff}{}", example().replace('\n', "\r\n"));
        let utf_16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin_1 = [b"# Z\xfcrich\n", example().as_bytes()].concat();
        let (expected, _) = parse(&example(), "").expect("the example is valid");
        for content in [windows.into_bytes(), utf_16, latin_1] {
            let file = Scratch::new("saved", &content);
            assert_eq!(load(&file.0).expect("the file is valid").0, expected);
        }
    }

    #[test]
    fn the_error_for_a_missing_file_or_a_directory_has_a_hint() {
        let missing = error_of(Path::new("/nonexistent/chinthe.toml"));
        assert!(
            missing.starts_with(
                "error: can't read `/nonexistent/chinthe.toml`: the file doesn't exist"
            ),
            "{missing}"
        );
        assert!(missing.contains("\nhint: check the path"), "{missing}");
        assert!(error_of(&std::env::temp_dir()).contains("hint: use the path of a TOML file"));
    }

    #[test]
    fn the_position_of_invalid_utf_8_is_reported() {
        let file = Scratch::new("bytes", b"[cluster]\nname = \"\xff\"\n");
        assert!(
            error_of(&file.0)
                .ends_with(":2:9: the text is not UTF-8\nhint: save the file as UTF-8")
        );
    }

    #[test]
    fn a_too_large_file_is_refused_without_reading_all_of_it() {
        let file = Scratch::new("large", "é".repeat(LARGEST_FILE).as_bytes());
        assert!(error_of(&file.0).contains("the file has more than 8388608 bytes"));
    }
}

//! Reads and validates a configuration file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::errors::{ErrorReport, Failure, Lint, Problems};
use crate::model::{Config, LARGEST_FILE};
use crate::resolve::{parse, too_large};

/// Reads and validates the file `path`.
pub fn load(path: &Path) -> Result<(Config, Vec<Lint>), ErrorReport> {
    load_opened(path, File::open(path))
}

/// Reads and validates the file `path`, which `file` is.
pub fn load_opened(
    path: &Path,
    file: io::Result<File>,
) -> Result<(Config, Vec<Lint>), ErrorReport> {
    let unreadable = |error| unreadable(path, &error);
    let mut bytes = Vec::new();
    let file = file.map_err(unreadable)?;
    file.take(LARGEST_FILE as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    let name = path.display().to_string();
    if bytes.len() > LARGEST_FILE {
        return Err(too_large(&name).into());
    }
    let text = String::from_utf8(bytes).map_err(|error| not_text(&name, error.as_bytes()))?;
    Ok(parse(&text, &name)?)
}

fn not_text(file: &str, bytes: &[u8]) -> Problems {
    let good = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let last = good.rsplit('\n').next().unwrap_or_default();
    let line = good.matches('\n').count() + 1;
    let column = last.chars().count() + 1;
    Problems::one(
        file,
        line,
        column,
        "the text is not UTF-8",
        "save the file as UTF-8",
    )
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
            "make it readable for the user that runs chinthe",
        ),
        io::ErrorKind::IsADirectory => ("this is a directory", other_hint),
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
        assert!(error_of(&file.0).contains("the file has more than 1048576 bytes"));
    }
}

//! The shared secret: the path, permissions and content of its file.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::text::read_at_most;
use crate::changes::hex;
use crate::errors::{Failure, Invisible};
use crate::model::Config;

/// The variable that overrides `cluster.secret_file`.
pub const SECRET_FILE_VARIABLE: &str = "CHINTHE_SECRET_FILE";

/// The least number of bytes.
pub const SHORTEST_SECRET: usize = 32;

/// A larger file is probably the wrong one.
const LONGEST_SECRET: usize = 64 * 1024;

/// The secret that authenticates the nodes of a cluster. `Debug` doesn't print its bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// A secret with these bytes; `None` if they are fewer than [`SHORTEST_SECRET`].
    pub fn new(bytes: impl Into<Vec<u8>>) -> Option<Self> {
        let bytes = bytes.into();
        (bytes.len() >= SHORTEST_SECRET).then_some(Self(bytes))
    }

    /// The bytes, to derive keys from.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// A character of the secret that `cat` doesn't show. It counts like any other, so a copy
    /// without it is another secret. `None` also for a secret of random bytes, which is no text.
    pub fn invisible_character(&self) -> Option<Invisible> {
        if encoding_rs::Encoding::for_bom(&self.0).is_some() {
            return Some(Invisible::BYTE_ORDER_MARK);
        }
        Invisible::find(str::from_utf8(&self.0).ok()?)
    }

    /// Refuses a secret that was pasted or saved with an invisible character, before it is stored.
    pub fn refuse_invisible_characters(&self) -> Result<(), Failure> {
        self.invisible_character().map_or(Ok(()), |character| {
            Err(Failure::new(
                format!("the secret has {character}"),
                "enter it again without that character; if the other nodes have it, too, copy their secret file to this node",
            ))
        })
    }

    /// A hash by which two hosts can compare their secrets without sending them.
    pub fn fingerprint(&self) -> String {
        let hash = Sha256::new_with_prefix("chinthe secret fingerprint").chain_update(&self.0);
        hex(&hash.finalize())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({} bytes)", self.0.len())
    }
}

/// A new secret as text: 32 random bytes in hexadecimal digits.
pub fn new_secret() -> io::Result<String> {
    let mut bytes = [0; SHORTEST_SECRET];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(hex(&bytes))
}

/// The path of the secret: `CHINTHE_SECRET_FILE` if set, else `cluster.secret_file`.
pub fn secret_path(config: &Config) -> PathBuf {
    chosen_path(std::env::var_os(SECRET_FILE_VARIABLE), config)
}

fn chosen_path(variable: Option<std::ffi::OsString>, config: &Config) -> PathBuf {
    match variable {
        Some(path) if !path.is_empty() => path.into(),
        _ => config.cluster.secret_file.clone(),
    }
}

/// The file with the secret that will replace the one in `path`. All nodes accept both before the
/// first node uses the new one.
pub fn next_secret_path(path: &Path) -> PathBuf {
    let mut next = path.as_os_str().to_owned();
    next.push(".new");
    next.into()
}

/// Reads the secret without surrounding white space. Refuses a file that group or others can
/// access.
pub fn read_secret(path: &Path) -> Result<Secret, Failure> {
    read_opened(path, super::files::open(path))
}

/// Reads the secret that is in use, and the next one if there is one. `open` opens a file.
pub fn read_secrets(
    path: &Path,
    open: impl Fn(&Path) -> io::Result<File>,
) -> Result<Vec<Secret>, Failure> {
    let mut secrets = vec![read_opened(path, open(path))?];
    let next = next_secret_path(path);
    match open(&next) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => secrets.push(read_opened(&next, opened)?),
    }
    Ok(secrets)
}

fn read_opened(path: &Path, file: io::Result<File>) -> Result<Secret, Failure> {
    let unreadable = |error| unreadable(path, &error);
    let file = file.map_err(unreadable)?;
    // The mode of the open file, because another file could replace the path meanwhile.
    let mode = file.metadata().map_err(unreadable)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        let message =
            format!("the secret {path} is accessible to group or others (mode {mode:03o})");
        return Err(Failure::new(message, format!("chmod 600 {path}")));
    }
    read_secret_from(path, file)
}

/// Reads a secret without a check of permissions. Errors name `path`.
pub fn read_secret_from(path: &Path, content: impl Read) -> Result<Secret, Failure> {
    // The bytes are a key, so they are not decoded.
    let bytes = read_at_most(content, LONGEST_SECRET).map_err(|error| unreadable(path, &error))?;
    let trimmed = bytes.trim_ascii();
    Secret::new(trimmed).ok_or_else(|| {
        let path = path.display();
        let length = trimmed.len();
        Failure::new(
            format!("the secret {path} has {length} bytes, but needs at least {SHORTEST_SECRET}"),
            "create a new one with `chinthe secret` and copy it to every node",
        )
    })
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => {
            "copy it from another node; on the first node, create it with `(umask 077; chinthe secret > FILE)`. Or set cluster.secret_file or CHINTHE_SECRET_FILE"
        }
        io::ErrorKind::PermissionDenied => "make it readable for the user that runs chinthe",
        io::ErrorKind::FileTooLarge => "check that this is the right file",
        _ => "set cluster.secret_file or CHINTHE_SECRET_FILE to the path of a file",
    };
    Failure::new(
        format!("can't read the secret {}: {error}", path.display()),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{example, parse};
    use std::fs::{self, Permissions};

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("chinthe-secret-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).expect("the temp directory takes a directory");
            Self(path)
        }

        fn file(&self, content: &[u8], mode: u32) -> PathBuf {
            let path = self.0.join("secret");
            fs::write(&path, content).expect("the directory takes a file");
            fs::set_permissions(&path, Permissions::from_mode(mode)).expect("the file is ours");
            path
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn surrounding_white_space_is_not_part_of_the_secret() {
        let directory = Directory::new("good");
        let path = directory.file(b"\n  0123456789abcdef0123456789abcdef \n", 0o600);
        let secret = read_secret(&path).expect("it is long enough");
        assert_eq!(secret.as_bytes(), b"0123456789abcdef0123456789abcdef");
        assert_eq!(format!("{secret:?}"), "Secret(32 bytes)");
    }

    #[test]
    fn an_invisible_character_stays_part_of_the_secret_and_is_named() {
        for (start, name) in [
            (&b"\xef\xbb\xbf"[..], Some("U+FEFF (byte order mark)")),
            (b"\xff\xfe", Some("U+FEFF (byte order mark)")),
            (b"\xc2\xa0", Some("U+00A0 (no-break space)")),
            (b"a\r\n", Some("U+000D (carriage return)")),
            (b"a b\n", None),
            (b"\x01\x90", None),
        ] {
            let bytes = [start, &[b'x'; 32]].concat();
            let secret = read_secret_from(Path::new("-"), &bytes[..]).expect("it is long enough");
            assert_eq!(secret.as_bytes(), bytes);
            let refusal = secret.refuse_invisible_characters().err();
            assert_eq!(
                refusal.map(|failure| failure.message),
                name.map(|name| format!("the secret has the invisible character {name}"))
            );
        }
    }

    #[test]
    fn a_file_that_others_can_read_is_refused() {
        let directory = Directory::new("open");
        for mode in [0o640, 0o604, 0o620, 0o601] {
            let path = directory.file(&[b'x'; 64], mode);
            let error = read_secret(&path).expect_err("others have access");
            assert!(
                error
                    .message
                    .ends_with(&format!("accessible to group or others (mode {mode:o})"))
            );
            assert_eq!(error.hint, Some(format!("chmod 600 {}", path.display())));
        }
    }

    #[test]
    fn a_short_a_long_and_a_missing_secret_have_different_errors() {
        let directory = Directory::new("sizes");
        let short =
            read_secret(&directory.file(b"   mylittlesecret   \n", 0o600)).expect_err("14 bytes");
        assert!(short.message.contains("has 14 bytes, but needs"));
        let long = read_secret(&directory.file(&vec![b'x'; 70_000], 0o400)).expect_err("too long");
        assert!(long.message.contains("has more than"));
        let missing = read_secret(&directory.0.join("none")).expect_err("no file");
        assert!(
            missing
                .hint
                .is_some_and(|hint| hint.contains("create it with"))
        );
        let directory = read_secret(&directory.0).expect_err("a directory");
        assert!(directory.message.starts_with("can't read the secret"));
    }

    #[test]
    fn the_variable_overrides_the_file() {
        let config = parse(&example(), "example.toml")
            .expect("the example is valid")
            .0;
        assert_eq!(chosen_path(None, &config), Path::new("/etc/chinthe/secret"));
        assert_eq!(
            chosen_path(Some("".into()), &config),
            Path::new("/etc/chinthe/secret")
        );
        assert_eq!(
            chosen_path(Some("/tmp/s".into()), &config),
            Path::new("/tmp/s")
        );
    }
}

//! The installed systemd unit: its user, its limits, and the paths that it hides. See
//! `systemd.exec(5)`.
//!
//! The settings come from the unit's files, because the first check is before systemd has loaded
//! them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

const NAME: &str = "chinthe.service";
/// The directories with units. An earlier one overrides a later one.
const DIRECTORIES: [&str; 6] = [
    "/etc/systemd/system.control",
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
const DEFAULT_CONFIG: &str = "/etc/chinthe/chinthe.toml";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The settings that hide directories when they are switched on.
const HIDING: [(&str, &[&str]); 2] = [
    ("ProtectHome", &["/home", "/root", "/run/user"]),
    ("PrivateTmp", &["/tmp", "/var/tmp"]),
];

/// The section `[Service]` of the unit and its drop-ins: the values of each setting, in their
/// order.
#[derive(Debug)]
pub(in crate::tools::doctor) struct Unit(BTreeMap<String, Vec<String>>);

impl Unit {
    /// `None` if no unit is installed, or if it is masked.
    pub(in crate::tools::doctor) fn read() -> Option<Self> {
        let mut text = DIRECTORIES
            .iter()
            .find_map(|directory| fs::read_to_string(Path::new(directory).join(NAME)).ok())?;
        let entries = DIRECTORIES
            .iter()
            .rev()
            .filter_map(|directory| fs::read_dir(format!("{directory}/{NAME}.d")).ok());
        let drop_ins: BTreeMap<_, _> = entries
            .flatten()
            .flatten()
            .map(|entry| (entry.file_name(), entry.path()))
            .collect();
        for file in drop_ins
            .values()
            .filter(|file| file.extension().is_some_and(|ending| ending == "conf"))
        {
            text.push('\n');
            text += &fs::read_to_string(file).unwrap_or_default();
        }
        Some(Self::parse(&text)).filter(|unit| unit.program().is_some())
    }

    fn parse(text: &str) -> Self {
        let lines: Vec<&str> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.starts_with(['#', ';']))
            .collect();
        let (mut settings, mut is_service) = (BTreeMap::<String, Vec<String>>::new(), false);
        for line in lines.join("\n").replace("\\\n", " ").lines() {
            if line.starts_with('[') {
                is_service = line == "[Service]";
            } else if let Some((name, value)) = line.split_once('=')
                && is_service
            {
                let values = settings.entry(name.trim().to_owned()).or_default();
                match value.trim() {
                    "" => values.clear(),
                    value => values.push(value.to_owned()),
                }
            }
        }
        Self(settings)
    }

    /// A setting with one value.
    pub(in crate::tools::doctor) fn value(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.last().map(String::as_str)
    }

    /// A setting that is a list.
    pub(in crate::tools::doctor) fn words(
        &self,
        name: &str,
    ) -> impl Iterator<Item = &str> + use<'_> {
        let words = self
            .0
            .get(name)
            .into_iter()
            .flatten()
            .flat_map(|value| value.split_whitespace());
        words.map(|word| word.trim_matches(['"', '\'']))
    }

    fn paths(&self, name: &str) -> impl Iterator<Item = &Path> + use<'_> {
        self.words(name)
            .map(|word| Path::new(word.trim_start_matches(['-', '+', '@', '!', ':'])))
    }

    /// The user of the unit's processes; `None` for root.
    pub(in crate::tools::doctor) fn user(&self) -> Option<&str> {
        self.value("User")
            .filter(|user| !["root", "0"].contains(user))
    }

    pub(in crate::tools::doctor) fn program(&self) -> Option<&Path> {
        self.paths("ExecStart").next()
    }

    /// The configuration file with which the unit starts the node.
    pub(in crate::tools::doctor) fn config_file(&self) -> &Path {
        let mut words = self.words("ExecStart").flat_map(|word| word.splitn(2, '='));
        Path::new(
            words
                .find(|word| *word == "--config")
                .and_then(|_| words.next())
                .unwrap_or(DEFAULT_CONFIG),
        )
    }

    /// The variables that the unit sets. A later setting replaces an earlier one.
    fn variables(&self) -> BTreeMap<String, String> {
        let files: Vec<String> = self
            .paths("EnvironmentFile")
            .filter_map(|file| fs::read_to_string(file).ok())
            .collect();
        let settings = self
            .words("Environment")
            .chain(files.iter().flat_map(|text| text.lines()));
        settings
            .filter_map(|setting| setting.trim().split_once('='))
            .filter(|(name, _)| !name.starts_with(['#', ';']))
            .map(|(name, value)| (name.to_owned(), value.trim_matches(['"', '\'']).to_owned()))
            .collect()
    }

    /// The value of an environment variable in the unit's processes.
    pub(in crate::tools::doctor) fn variable(&self, name: &str) -> Option<String> {
        self.variables()
            .remove(name)
            .filter(|value| !value.is_empty())
    }

    /// The environment of the unit's processes, as far as commands depend on it.
    pub(in crate::tools::doctor) fn environment(&self) -> BTreeMap<String, OsString> {
        let mut variables = BTreeMap::new();
        // systemd sets these for a unit with `User`.
        if let Some(Ok(Some(user))) = self.user().map(nix::unistd::User::from_name) {
            variables.insert("HOME".to_owned(), user.dir.into());
            variables.insert("USER".to_owned(), user.name.into());
        }
        variables.extend(
            self.variables()
                .into_iter()
                .map(|(name, value)| (name, value.into())),
        );
        variables.insert("PATH".to_owned(), self.search_path().into());
        variables
    }

    /// Gives the calling thread the mounts of the running unit, such as those of `ProtectHome`.
    #[allow(unsafe_code)]
    pub(in crate::tools::doctor) fn enter_mounts() -> io::Result<()> {
        let shown = Command::new("systemctl")
            .args(["show", "--value", "--property", "MainPID", NAME])
            .output()?;
        let process = String::from_utf8_lossy(&shown.stdout).trim().parse::<u32>();
        let mounts = File::open(format!(
            "/proc/{}/ns/mnt",
            process.map_err(io::Error::other)?
        ))?;
        // SAFETY: only `UnshareFlags::FILES` endangers descriptors that other threads hold.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        Ok(move_into_link_name_space(
            mounts.as_fd(),
            Some(LinkNameSpaceType::Mount),
        )?)
    }

    /// Whether a link makes systemd start the unit at boot, as after `systemctl enable`.
    pub(in crate::tools::doctor) fn is_enabled() -> bool {
        let lasting = DIRECTORIES
            .iter()
            .filter(|directory| !directory.starts_with("/run"));
        let entries = lasting.filter_map(|directory| fs::read_dir(directory).ok());
        entries.flatten().flatten().any(|entry| {
            let path = entry.path();
            let is_list = path
                .extension()
                .is_some_and(|ending| ending == "wants" || ending == "requires");
            is_list && path.join(NAME).is_symlink()
        })
    }

    /// The directories in which the unit's processes find programs.
    pub(in crate::tools::doctor) fn search_path(&self) -> String {
        self.variable("PATH")
            .unwrap_or_else(|| DEFAULT_PATH.to_owned())
    }

    /// The file that the unit's processes mean by `path`.
    pub(in crate::tools::doctor) fn absolute(&self, path: &Path) -> PathBuf {
        self.paths("WorkingDirectory")
            .last()
            .unwrap_or(Path::new("/"))
            .join(path)
    }

    /// The hard limit of a setting such as `LimitNOFILE=1024:4096`.
    pub(in crate::tools::doctor) fn limit(&self, name: &str) -> Option<u64> {
        match self.value(name)?.rsplit(':').next()? {
            "infinity" => Some(u64::MAX),
            number => number.parse().ok(),
        }
    }

    pub(in crate::tools::doctor) fn is_on(&self, name: &str) -> bool {
        self.value(name)
            .is_some_and(|value| !["no", "false", "off", "0", "read-only"].contains(&value))
    }

    /// The setting that hides `path`, or the target of its links, from the unit's processes.
    pub(in crate::tools::doctor) fn setting_that_hides(&self, path: &Path) -> Option<&'static str> {
        [path.to_owned(), path.canonicalize().unwrap_or_default()]
            .iter()
            .find_map(|path| {
                let is_inside = |setting| {
                    self.paths(setting)
                        .any(|directory| path.starts_with(directory))
                };
                if is_inside("BindPaths") || is_inside("BindReadOnlyPaths") {
                    return None;
                }
                let hiding = HIDING.iter().find(|(setting, directories)| {
                    self.is_on(setting)
                        && directories
                            .iter()
                            .any(|directory| path.starts_with(directory))
                });
                hiding
                    .map(|(setting, _)| *setting)
                    .or(is_inside("InaccessiblePaths").then_some("InaccessiblePaths"))
            })
    }

    /// Whether systemd creates `path`, or a directory above it, for the unit's user.
    pub(in crate::tools::doctor) fn provides(&self, path: &Path) -> bool {
        [
            ("RuntimeDirectory", "/run"),
            ("RuntimeDirectory", "/var/run"),
            ("StateDirectory", "/var/lib"),
        ]
        .iter()
        .any(|(setting, parent)| {
            self.paths(setting)
                .any(|name| path.starts_with(Path::new(parent).join(name)))
        })
    }

    /// Whether `ProtectSystem=strict` makes `path` read-only.
    pub(in crate::tools::doctor) fn protects(&self, path: &Path) -> bool {
        let mut writable = self.paths("ReadWritePaths").chain(self.paths("BindPaths"));
        self.value("ProtectSystem") == Some("strict")
            && !writable.any(|directory| path.starts_with(directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shipped_with(drop_in: &str) -> Unit {
        Unit::parse(&format!(
            "{}\n[Service]\n{drop_in}",
            include_str!("../../../../config/chinthe.service")
        ))
    }

    #[test]
    fn a_drop_in_replaces_values_and_extends_or_empties_lists() {
        let unit = shipped_with("");
        assert_eq!(
            (unit.user(), unit.limit("LimitNOFILE")),
            (Some("chinthe"), Some(1_048_576))
        );
        assert_eq!(unit.config_file(), Path::new(DEFAULT_CONFIG));
        let unit = shipped_with(
            "User = root\nLimitNOFILE=100:200\nExecStart=\nExecStart=/opt/c run \\\n# old\n --config=/opt/c.toml\n\
             Environment=\"A=1\" B=2\n[Unit]\nUser=other",
        );
        assert_eq!((unit.user(), unit.limit("LimitNOFILE")), (None, Some(200)));
        assert_eq!(
            (unit.program(), unit.config_file()),
            (Some(Path::new("/opt/c")), Path::new("/opt/c.toml"))
        );
        let variables =
            ["A", "B", "CHINTHE_LOG_FORMAT", "CHINTHE_LOG"].map(|name| unit.variable(name));
        assert_eq!(
            variables,
            [
                Some("1".into()),
                Some("2".into()),
                Some("journald".into()),
                None
            ]
        );
    }

    #[test]
    fn a_hidden_path_has_the_setting_that_hides_it() {
        for (drop_in, path, expected) in [
            ("", "/etc/chinthe/secret", None),
            ("", "/homework/check", None),
            ("", "/home/a/check", Some("ProtectHome")),
            ("", "/var/tmp/priority", Some("PrivateTmp")),
            ("ProtectHome=read-only", "/root/check", None),
            ("BindReadOnlyPaths=/tmp/a", "/tmp/a/b", None),
            (
                "InaccessiblePaths=-/srv",
                "/srv/check",
                Some("InaccessiblePaths"),
            ),
        ] {
            assert_eq!(
                shipped_with(drop_in).setting_that_hides(Path::new(path)),
                expected,
                "{drop_in} {path}"
            );
        }
    }
}

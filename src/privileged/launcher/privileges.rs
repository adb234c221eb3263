//! Dropping privileges: the users and the capabilities of daemon, guard and forwarder.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use nix::unistd::{Group, User as SystemUser, getgrouplist};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set,
    remove_capability_from_bounding_set, set_capabilities, set_keep_capabilities, set_no_new_privs,
    set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

use super::seccomp;
use chinthe_config::files::{Owner, is_mapped};

/// The users that a daemon started by root tries to become if the configuration names none. The
/// first one that exists is used.
const USERS: [&str; 2] = ["chinthe", "nobody"];
/// The id of the user `nobody` and of its group on most hosts. The kernel uses it, too.
const NOBODY: u32 = 65_534;

/// The daemon's capability bounding set, which is the same as that of the systemd unit. It is not
/// empty, because the kernel refuses to start a program whose file has a capability outside this
/// set, as Debian's ping has `CAP_NET_RAW`. With `no_new_privs` the program starts without that
/// capability.
const DAEMON_BOUNDS: CapabilitySet = CapabilitySet::NET_ADMIN
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::NET_BIND_SERVICE);

/// The user that the daemon becomes after its start. `None` if root has not started it: then it
/// keeps its user.
#[derive(Debug, Clone, Default)]
pub struct User(Option<UserAndGroupIds>);

#[derive(Debug, Clone)]
struct UserAndGroupIds {
    name: String,
    user: Uid,
    group: Gid,
    groups: Vec<Gid>,
}

impl UserAndGroupIds {
    /// The ids of a system user and of its supplementary groups. `group`, if set, replaces the
    /// user's primary group.
    fn from_system_user(user: SystemUser, group: Option<nix::unistd::Gid>) -> io::Result<Self> {
        let group = group.unwrap_or(user.gid);
        let groups = getgrouplist(&std::ffi::CString::new(user.name.as_str())?, group)?;
        Ok(Self {
            name: user.name,
            user: Uid::from_raw(user.uid.as_raw()),
            group: Gid::from_raw(group.as_raw()),
            groups: groups
                .into_iter()
                .map(|group| Gid::from_raw(group.as_raw()))
                .collect(),
        })
    }
}

impl User {
    /// Looks up the user that the daemon becomes after its start: the one with this name, or
    /// without a name the first of `chinthe` and `nobody` that exists. A missing user is an error.
    /// A process that is not root keeps its user.
    pub fn find(name: Option<&str>) -> io::Result<Self> {
        if !geteuid().is_root() {
            return Ok(Self(None));
        }
        let names = name.map_or(USERS.to_vec(), |name| vec![name]);
        for name in names {
            if let Some(user) = SystemUser::from_name(name)? {
                let ids = UserAndGroupIds::from_system_user(user, None)?;
                return Ok(Self(is_mapped(ids.user.as_raw()).then_some(ids)));
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// Looks up the user and the groups that a systemd unit sets with `User`, `Group` and
    /// `SupplementaryGroups`. Each is a name or a number.
    pub fn from_systemd_unit_settings<'a>(
        name: &str,
        group: Option<&str>,
        further: impl Iterator<Item = &'a str>,
    ) -> io::Result<Self> {
        let missing = |kind, name| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("there is no {kind} `{name}`"),
            )
        };
        let find_group = |name: &str| -> io::Result<nix::unistd::Gid> {
            match name.parse::<u32>() {
                Ok(id) => Ok(id.into()),
                Err(_) => Ok(Group::from_name(name)?
                    .ok_or_else(|| missing("group", name.to_owned()))?
                    .gid),
            }
        };
        let user = name.parse::<u32>().map_or_else(
            |_| SystemUser::from_name(name),
            |id| SystemUser::from_uid(id.into()),
        )?;
        let user = user.ok_or_else(|| missing("user", name.to_owned()))?;
        let mut ids = UserAndGroupIds::from_system_user(user, group.map(find_group).transpose()?)?;
        for name in further {
            ids.groups.push(Gid::from_raw(find_group(name)?.as_raw()));
        }
        Ok(Self(Some(ids)))
    }

    /// The user's name, if the daemon changes its user.
    pub fn name(&self) -> Option<&str> {
        self.0.as_ref().map(|ids| ids.name.as_str())
    }

    /// The ids of user and group, if the daemon changes its user.
    pub fn ids(&self) -> Option<(u32, u32)> {
        self.0
            .as_ref()
            .map(|ids| (ids.user.as_raw(), ids.group.as_raw()))
    }

    /// The user and group ids that should own the secret and the control socket. `None` leaves them
    /// to the calling user. That includes a daemon that runs as `nobody`, because other services
    /// share that user.
    pub fn owner_for_private_files(&self) -> Option<Owner> {
        if self.name() == Some("nobody") {
            None
        } else {
            self.ids().map(|(user, group)| Owner { user, group })
        }
    }

    /// Finds a path through which this user could replace `file`: the file itself or a directory
    /// above it that the user owns. `None` for root.
    pub fn find_owned_file_or_ancestor(&self, file: &Path) -> Option<PathBuf> {
        let (user, _) = self.ids().filter(|(user, _)| *user != 0)?;
        let is_owned = |path: &&Path| path.metadata().is_ok_and(|file| file.uid() == user);
        file.canonicalize()
            .ok()?
            .ancestors()
            .find(is_owned)
            .map(Path::to_owned)
    }

    /// Takes all privileges from the calling thread and from those that it starts later.
    pub fn drop_privileges(&self) -> io::Result<()> {
        drop_capabilities_except(CapabilitySet::empty(), DAEMON_BOUNDS, || {
            self.switch_thread_to_user()
        })?;
        seccomp::install_daemon_filter()
    }

    /// Runs `action` in a thread without privileges. The threads that `action` starts have none
    /// either.
    pub fn run_unprivileged<T: Send>(&self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        let run = || self.drop_privileges().map(|()| action());
        thread::scope(|scope| {
            let thread = thread::Builder::new().spawn_scoped(scope, run)?;
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn switch_thread_to_user(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |ids| {
            set_thread_user_and_groups(ids.user, ids.group, &ids.groups)
        })
    }
}

/// Whether this process has `CAP_NET_ADMIN` and `CAP_NET_RAW`, so that a guard process started from
/// the same binary would have them too. An upgrade can lose them, because a copy of a file lacks
/// the capabilities from `setcap`.
pub fn has_network_capabilities() -> bool {
    capabilities(None).is_ok_and(|sets| {
        sets.effective
            .contains(CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW)
    })
}

/// The user and group ids for guard and forwarder. `None` if they keep those of the launcher,
/// because that is not the host's root. The option `user` is ignored here, because it may name
/// root.
pub(super) fn helper_user_and_group_ids() -> Option<(u32, u32)> {
    User::find(None).map_or(is_mapped(NOBODY).then_some((NOBODY, NOBODY)), |user| {
        user.ids()
    })
}

/// Confines the only thread of a guard or a forwarder: it gets the user and the group of `ids`,
/// only the capabilities `kept`, and a seccomp filter. If one step fails, the others still apply.
pub(super) fn confine_helper_process(
    ids: Option<(u32, u32)>,
    kept: CapabilitySet,
) -> io::Result<()> {
    let change_user = || {
        let Some((user, group)) = ids else {
            return Ok(());
        };
        set_keep_capabilities(true)?;
        set_thread_user_and_groups(Uid::from_raw(user), Gid::from_raw(group), &[])
    };
    let limited = drop_capabilities_except(kept, kept, change_user)
        .or_else(|error| drop_capabilities_except(kept, kept, || Ok(())).and(Err(error)));
    limited.and(seccomp::install_helper_filter())
}

fn set_thread_user_and_groups(user: Uid, group: Gid, groups: &[Gid]) -> io::Result<()> {
    set_thread_groups(groups)?;
    set_thread_res_gid(group, group, group)?;
    Ok(set_thread_res_uid(user, user, user)?)
}

/// Takes all capabilities except `kept` from the calling thread and from those that it starts
/// later. They can't get others back, not even with a program that belongs to root.
fn drop_capabilities_except(
    kept: CapabilitySet,
    bounding_set: CapabilitySet,
    change_user: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let now = capabilities(None)?;
    if now.effective.contains(CapabilitySet::SETPCAP) {
        for dropped in CapabilitySet::all().difference(bounding_set).iter() {
            // This fails only for capabilities that this kernel does not know.
            let _ = remove_capability_from_bounding_set(dropped);
        }
    }
    change_user()?;
    // This fails only on kernels without ambient capabilities, which have none to clear.
    let _ = clear_ambient_capability_set();
    let kept = kept & capabilities(None)?.permitted;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, sets)?;
    Ok(set_no_new_privs(true)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use rustix::fs::{XattrFlags, setxattr};

    use super::*;

    #[test]
    fn a_program_with_a_file_capability_starts_and_gets_none() {
        let program = std::env::temp_dir().join(format!("chinthe-cat-{}", std::process::id()));
        // Another process writes the file, so that no child of a parallel test inherits it open.
        let copied = Command::new("cp").arg("/bin/cat").arg(&program).status();
        assert!(copied.unwrap().success());
        // `cap_net_raw=ep` as `struct vfs_cap_data` of linux/capability.h.
        let net_raw = [0x0200_0001_u32, 1 << 13, 0, 0, 0]
            .map(u32::to_le_bytes)
            .concat();
        let marked = setxattr(
            &program,
            "security.capability",
            &net_raw,
            XattrFlags::empty(),
        );
        let run = || {
            Command::new(&program)
                .arg0("cat")
                .arg("/proc/self/status")
                .output()
        };
        let output = User::default().run_unprivileged(run).unwrap();
        std::fs::remove_file(&program).unwrap();
        if let Err(error) = marked {
            return crate::skip::skip(&format!("can't give a file a capability: {error}"));
        }
        let status = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(status.contains("CapPrm:\t0000000000000000"), "{status}");
    }

    #[test]
    fn threads_without_privileges_have_no_capabilities_and_get_none() {
        let status = User::default()
            .run_unprivileged(|| std::fs::read_to_string("/proc/thread-self/status"))
            .unwrap()
            .unwrap();
        let value = |name: &str| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"] {
            assert_eq!(value(set), Some("0000000000000000"), "{set}");
        }
        assert_eq!(
            (value("NoNewPrivs:"), value("Seccomp:")),
            (Some("1"), Some("2"))
        );
    }
}

//! Explains why a host doesn't allow a lab, from the kernel's error and settings.

use std::fs;
use std::io;

use crate::error::LabError;

/// The step of [`enter`](crate::enter) that creates the namespaces.
pub(crate) const UNSHARE: &str = "unshare";

/// Finds the cause of an error in a step, with a hint.
pub(crate) fn explain(step: &str, source: &io::Error) -> LabError {
    let setting = |name: &str| {
        let text = fs::read_to_string(format!("/proc/sys/{name}")).ok()?;
        text.trim().parse::<u64>().ok()
    };
    let host = Host {
        most_namespaces: setting("user/max_user_namespaces"),
        clone_allowed: setting("kernel/unprivileged_userns_clone"),
        apparmor_restricts: setting("kernel/apparmor_restrict_unprivileged_userns"),
    };
    let (cause, hint) = host.cause(step, source.raw_os_error());
    LabError::Other(format!("{step}: {source}: {cause}\nhint: {hint}"))
}

/// The kernel settings that can forbid user namespaces; `None` if the kernel doesn't have a
/// setting.
#[derive(Default)]
struct Host {
    most_namespaces: Option<u64>,
    clone_allowed: Option<u64>,
    apparmor_restricts: Option<u64>,
}

impl Host {
    fn cause(&self, step: &str, error: Option<i32>) -> (&'static str, &'static str) {
        let none_left = step == UNSHARE && matches!(error, Some(libc::ENOSPC | libc::EUSERS));
        if none_left || self.most_namespaces == Some(0) {
            return (
                "this host doesn't allow any more user namespaces",
                "raise `sysctl user.max_user_namespaces`, or run the lab with sudo",
            );
        }
        if self.clone_allowed == Some(0) {
            return (
                "this host allows user namespaces only for root",
                "run the lab with sudo, or `sudo sysctl kernel.unprivileged_userns_clone=1`",
            );
        }
        if self.apparmor_restricts == Some(1) {
            return (
                "AppArmor restricts user namespaces on this host, as Ubuntu does since 23.10",
                "run the lab with sudo, or `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`",
            );
        }
        (
            "a container's seccomp profile, a chroot or a security module forbids user namespaces",
            "run the lab outside the container or chroot, or give the container `--privileged`",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_has_an_explanation_and_a_hint() {
        let plain = Host::default();
        let table = [
            (
                &plain,
                UNSHARE,
                libc::ENOSPC,
                "any more",
                "max_user_namespaces",
            ),
            (&plain, UNSHARE, libc::EPERM, "seccomp", "--privileged"),
            (
                &Host {
                    most_namespaces: Some(0),
                    ..Host::default()
                },
                UNSHARE,
                libc::EPERM,
                "any more",
                "max_user_namespaces",
            ),
            (
                &Host {
                    clone_allowed: Some(0),
                    ..Host::default()
                },
                UNSHARE,
                libc::EPERM,
                "root",
                "unprivileged_userns_clone=1",
            ),
            (
                &Host {
                    apparmor_restricts: Some(1),
                    ..Host::default()
                },
                "write /proc/self/setgroups",
                libc::EACCES,
                "AppArmor",
                "sudo",
            ),
            (
                &Host {
                    apparmor_restricts: Some(1),
                    ..Host::default()
                },
                "write /proc/self/uid_map",
                libc::EPERM,
                "AppArmor",
                "sudo",
            ),
        ];
        for (host, step, error, cause, hint) in table {
            let text = host.cause(step, Some(error));
            assert!(
                text.0.contains(cause) && text.1.contains(hint),
                "{step:?} {error}: {text:?}"
            );
        }
    }
}

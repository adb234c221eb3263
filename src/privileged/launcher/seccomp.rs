//! The seccomp filters: which system calls each process may make after its start.
//!
//! A refused call returns an error and kills nothing. A new libc may try calls that these lists
//! don't have, and that must not take a VIP down.

use std::collections::BTreeMap;
use std::io;

#[allow(clippy::wildcard_imports, reason = "the lists name most system calls")]
use libc::*;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// The system calls that no thread of the daemon needs after the start. An attacker could use them
/// to attack the kernel or other processes.
const REFUSED_CALLS: [i64; 31] = [
    SYS_acct,
    SYS_add_key,
    SYS_bpf,
    SYS_chroot,
    SYS_clock_settime,
    SYS_delete_module,
    SYS_finit_module,
    SYS_fsopen,
    SYS_init_module,
    SYS_io_uring_setup,
    SYS_kexec_load,
    SYS_keyctl,
    SYS_mount,
    SYS_move_mount,
    SYS_open_by_handle_at,
    SYS_open_tree,
    SYS_perf_event_open,
    SYS_pivot_root,
    SYS_process_vm_readv,
    SYS_process_vm_writev,
    SYS_ptrace,
    SYS_quotactl,
    SYS_reboot,
    SYS_request_key,
    SYS_setns,
    SYS_settimeofday,
    SYS_swapoff,
    SYS_swapon,
    SYS_umount2,
    SYS_unshare,
    SYS_userfaultfd,
];

/// The system calls that set an extended attribute. With them a daemon could seal a forged copy of the
/// configuration (`accepted.rs`). The last one is `setxattrat`, which has this number on all architectures.
const SEALING_CALLS: [i64; 4] = [SYS_setxattr, SYS_lsetxattr, SYS_fsetxattr, 463];

/// The system calls that guard and forwarder may make with any arguments.
const HELPER_CALLS: &[i64] = &[
    // Operations on descriptors that are already open.
    SYS_close,
    SYS_fcntl,
    SYS_fstat,
    SYS_lseek,
    SYS_newfstatat,
    SYS_read,
    SYS_statx,
    SYS_write,
    SYS_writev,
    // Sockets.
    SYS_bind,
    SYS_connect,
    SYS_getsockname,
    SYS_getsockopt,
    SYS_recvfrom,
    SYS_recvmsg,
    SYS_sendmsg,
    SYS_sendto,
    SYS_setsockopt,
    SYS_socketpair,
    // Waiting, and time.
    SYS_clock_gettime,
    SYS_clock_nanosleep,
    SYS_epoll_create1,
    SYS_epoll_ctl,
    SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    SYS_epoll_wait,
    SYS_eventfd2,
    SYS_timerfd_create,
    SYS_timerfd_settime,
    SYS_futex,
    #[cfg(target_arch = "x86_64")]
    SYS_poll,
    SYS_ppoll,
    SYS_restart_syscall,
    // Memory.
    SYS_brk,
    SYS_madvise,
    SYS_mmap,
    SYS_mprotect,
    SYS_mremap,
    SYS_munmap,
    // Threads, signals, and the end.
    SYS_exit,
    SYS_exit_group,
    SYS_getpid,
    SYS_getrandom,
    SYS_gettid,
    SYS_prctl,
    SYS_rseq,
    SYS_rt_sigaction,
    SYS_rt_sigprocmask,
    SYS_rt_sigreturn,
    SYS_sched_getaffinity,
    SYS_sched_setscheduler,
    SYS_sched_yield,
    SYS_set_robust_list,
    SYS_sigaltstack,
    SYS_tgkill,
    SYS_tkill,
];

/// Installs the daemon's seccomp filter, which refuses the [`REFUSED_CALLS`] to the calling thread
/// and to those that it starts later.
pub(super) fn install_daemon_filter() -> io::Result<()> {
    // Refuse `TIOCSTI`: the log may be root's terminal, and this ioctl would type commands into it.
    let typing = (SYS_ioctl, 1, SeccompCmpOp::Eq, TIOCSTI as u32);
    // Refuse new user namespaces. All other namespaces need a capability, which only a new user
    // namespace could give.
    let user = CLONE_NEWUSER as u32;
    let namespace = (SYS_clone, 0, SeccompCmpOp::MaskedEq(user.into()), user);
    let refusal = |error: i32| SeccompAction::Errno(error as u32);
    install_seccomp_filter(
        &REFUSED_CALLS,
        &[typing, namespace],
        refusal(EPERM),
        SeccompAction::Allow,
    )?;
    // With this error, `cp`, `install` and `sed -i` go on as on a file system without such attributes.
    install_seccomp_filter(
        &SEALING_CALLS,
        &[],
        refusal(EOPNOTSUPP),
        SeccompAction::Allow,
    )?;
    // Refuse `clone3`, because a filter can't read its flags. With `ENOSYS` a libc falls back to
    // `clone`.
    install_seccomp_filter(&[SYS_clone3], &[], refusal(ENOSYS), SeccompAction::Allow)
}

/// Installs a seccomp filter that allows the calling thread, and those that it starts later, only
/// the system calls that the guard and forwarder processes need. They can't start a program, trace
/// a process or write a file. Other calls fail with `ENOSYS`, so that a libc falls back to an older
/// call, as from `clone3` to `clone`.
pub(super) fn install_helper_filter() -> io::Result<()> {
    let writing = || SeccompCmpOp::MaskedEq((O_ACCMODE | O_CREAT | O_TRUNC) as u64);
    let thread = CLONE_THREAD as u32;
    let conditional = [
        (SYS_openat, 2, writing(), 0),
        #[cfg(target_arch = "x86_64")]
        (SYS_open, 1, writing(), 0),
        (SYS_clone, 0, SeccompCmpOp::MaskedEq(thread.into()), thread),
        // Refuse Unix sockets: a service behind one, such as Docker, could start programs for an
        // attacker.
        (SYS_socket, 0, SeccompCmpOp::Ne, AF_UNIX as u32),
        (SYS_ioctl, 1, SeccompCmpOp::Eq, FIONBIO as u32),
        (SYS_ioctl, 1, SeccompCmpOp::Eq, SIOCGIFNAME as u32),
    ];
    install_seccomp_filter(
        HELPER_CALLS,
        &conditional,
        SeccompAction::Allow,
        SeccompAction::Errno(ENOSYS as u32),
    )
}

/// Installs a seccomp filter. The system calls in `calls` get the action `listed`. So does each one
/// in `conditional` if its argument with the given index passes the comparison. All other calls get
/// the action `others`.
fn install_seccomp_filter(
    calls: &[i64],
    conditional: &[(i64, u8, SeccompCmpOp, u32)],
    listed: SeccompAction,
    others: SeccompAction,
) -> io::Result<()> {
    let build = || -> Result<BpfProgram, seccompiler::BackendError> {
        let mut rules: BTreeMap<i64, Vec<_>> =
            calls.iter().map(|call| (*call, Vec::new())).collect();
        for (call, argument, comparison, value) in conditional.iter().cloned() {
            let condition =
                SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value.into())?;
            rules
                .entry(call)
                .or_default()
                .push(SeccompRule::new(vec![condition])?);
        }
        SeccompFilter::new(rules, others, listed, std::env::consts::ARCH.try_into()?)?.try_into()
    };
    seccompiler::apply_filter(&build().map_err(io::Error::other)?).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;
    use std::thread;

    use rustix::process::{PidfdFlags, getpid, pidfd_open};

    use super::*;

    #[test]
    #[expect(
        unsafe_code,
        reason = "no library makes these calls with invalid arguments"
    )]
    fn the_daemon_can_start_programs_but_gets_no_user_namespace() {
        // The kernel itself refuses these arguments with EINVAL, so no process starts.
        let flags = c_long::from(CLONE_NEWUSER | CLONE_FS);
        let errors = || {
            [SYS_clone, SYS_clone3].map(|call| {
                // SAFETY: the call fails before it uses a pointer.
                unsafe { syscall(call, flags, 0, 0, 0, 0) };
                io::Error::last_os_error().raw_os_error()
            })
        };
        let attempt = move || {
            install_daemon_filter().unwrap();
            assert!(Command::new("true").status().unwrap().success());
            errors()
        };
        let errors = thread::scope(|scope| scope.spawn(attempt).join()).unwrap();
        assert_eq!(errors, [Some(EPERM), Some(ENOSYS)]);
    }

    #[test]
    fn a_helper_gets_an_error_if_it_starts_a_program_reaches_into_a_process_or_writes_a_file() {
        let path = std::env::temp_dir().join(format!("chinthe-seccomp-{}", std::process::id()));
        fs::write(&path, "a").unwrap();
        let attempt = || {
            install_helper_filter().unwrap();
            assert_eq!(
                thread::scope(|scope| scope.spawn(|| fs::read(&path)).join())
                    .unwrap()
                    .unwrap(),
                b"a"
            );
            [
                Command::new("true").spawn().map(drop),
                pidfd_open(getpid(), PidfdFlags::empty())
                    .map(drop)
                    .map_err(io::Error::from),
                File::options().append(true).open(&path).map(drop),
                File::create(path.with_extension("new")).map(drop),
                fs::rename(&path, path.with_extension("new")),
                fs::remove_file(&path),
                UnixDatagram::unbound().map(drop),
            ]
        };
        let results = thread::scope(|scope| scope.spawn(attempt).join()).unwrap();
        assert_eq!(
            results.map(|result| result.map_err(|error| error.raw_os_error())),
            [Err(Some(ENOSYS)); 7]
        );
        fs::remove_file(&path).unwrap();
    }
}

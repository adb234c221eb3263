//! The seccomp filters: which system calls each process may make after its start.
//!
//! A refused call returns an error and kills nothing. A new libc may try calls that these lists
//! don't have, and that must not take a VIP down.

use std::collections::BTreeMap;
use std::io;

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// The system calls that no thread of the daemon needs after the start. An attacker could use them
/// to attack the kernel or other processes.
const REFUSED_CALLS: [i64; 31] = [
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_bpf,
    libc::SYS_chroot,
    libc::SYS_clock_settime,
    libc::SYS_delete_module,
    libc::SYS_finit_module,
    libc::SYS_fsopen,
    libc::SYS_init_module,
    libc::SYS_io_uring_setup,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_mount,
    libc::SYS_move_mount,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pivot_root,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_ptrace,
    libc::SYS_quotactl,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setns,
    libc::SYS_settimeofday,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
];

/// The system calls that guard and forwarder may make with any arguments.
const HELPER_CALLS: &[i64] = &[
    // Descriptors that are open.
    libc::SYS_close,
    libc::SYS_fcntl,
    libc::SYS_fstat,
    libc::SYS_lseek,
    libc::SYS_newfstatat,
    libc::SYS_read,
    libc::SYS_statx,
    libc::SYS_write,
    libc::SYS_writev,
    // Sockets.
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_socketpair,
    // Waiting, and time.
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_futex,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_restart_syscall,
    // Memory.
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Threads, signals, and the end.
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_prctl,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_setscheduler,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    libc::SYS_tgkill,
    libc::SYS_tkill,
];

/// Refuses the [`REFUSED_CALLS`] to the calling thread and to those that it starts later.
pub(super) fn restrict_daemon() -> io::Result<()> {
    // The log may be root's terminal, and `TIOCSTI` would type commands into it.
    let typing = (libc::SYS_ioctl, 1, SeccompCmpOp::Eq, libc::TIOCSTI as u32);
    // All other namespaces need a capability, which only a new user namespace could give.
    let user = libc::CLONE_NEWUSER as u32;
    let namespace = (
        libc::SYS_clone,
        0,
        SeccompCmpOp::MaskedEq(user.into()),
        user,
    );
    let refusal = |error: i32| SeccompAction::Errno(error as u32);
    apply(
        &REFUSED_CALLS,
        &[typing, namespace],
        refusal(libc::EPERM),
        SeccompAction::Allow,
    )?;
    // A filter can't read the flags of `clone3`. With this error a libc falls back to `clone`.
    apply(
        &[libc::SYS_clone3],
        &[],
        refusal(libc::ENOSYS),
        SeccompAction::Allow,
    )
}

/// Allows the calling thread, and those that it starts later, only what guard and forwarder need.
/// They can't start a program, trace a process or write a file. With `ENOSYS` a libc falls back to
/// an older call, as from `clone3` to `clone`.
pub(super) fn restrict_helper() -> io::Result<()> {
    let writing =
        || SeccompCmpOp::MaskedEq((libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) as u64);
    let thread = libc::CLONE_THREAD as u32;
    let conditional = [
        (libc::SYS_openat, 2, writing(), 0),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, 1, writing(), 0),
        (
            libc::SYS_clone,
            0,
            SeccompCmpOp::MaskedEq(thread.into()),
            thread,
        ),
        // Programs behind Unix sockets, such as Docker, would start programs for them.
        (libc::SYS_socket, 0, SeccompCmpOp::Ne, libc::AF_UNIX as u32),
        (libc::SYS_ioctl, 1, SeccompCmpOp::Eq, libc::FIONBIO as u32),
        (
            libc::SYS_ioctl,
            1,
            SeccompCmpOp::Eq,
            libc::SIOCGIFNAME as u32,
        ),
    ];
    apply(
        HELPER_CALLS,
        &conditional,
        SeccompAction::Allow,
        SeccompAction::Errno(libc::ENOSYS as u32),
    )
}

/// Installs a filter. The `calls` get the action `listed`. So do the `conditional` ones if the
/// argument with that index passes the comparison.
fn apply(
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
        let flags = libc::c_long::from(libc::CLONE_NEWUSER | libc::CLONE_FS);
        let errors = || {
            [libc::SYS_clone, libc::SYS_clone3].map(|call| {
                // SAFETY: the call fails before it uses a pointer.
                unsafe { libc::syscall(call, flags, 0, 0, 0, 0) };
                io::Error::last_os_error().raw_os_error()
            })
        };
        let attempt = move || {
            restrict_daemon().unwrap();
            assert!(Command::new("true").status().unwrap().success());
            errors()
        };
        let errors = thread::scope(|scope| scope.spawn(attempt).join()).unwrap();
        assert_eq!(errors, [Some(libc::EPERM), Some(libc::ENOSYS)]);
    }

    #[test]
    fn a_helper_gets_an_error_if_it_starts_a_program_reaches_into_a_process_or_writes_a_file() {
        let path = std::env::temp_dir().join(format!("chinthe-seccomp-{}", std::process::id()));
        fs::write(&path, "a").unwrap();
        let attempt = || {
            restrict_helper().unwrap();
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
            [Err(Some(libc::ENOSYS)); 7]
        );
        fs::remove_file(&path).unwrap();
    }
}

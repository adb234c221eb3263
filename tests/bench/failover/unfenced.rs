//! Simulates a kernel without support for the fence: sockets of the firewall's netlink family can't
//! be opened.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Applies this to a command and its child processes.
#[allow(unsafe_code)]
pub(crate) fn arrange(command: &mut Command) {
    // SAFETY: there are only two prctl(2) calls between fork and exec, without allocations or
    // locks.
    unsafe { command.pre_exec(|| refuse_sockets(&FILTER)) };
}

/// A seccomp filter: `socket(AF_NETLINK, …, NETLINK_NETFILTER)` fails with EPROTONOSUPPORT,
/// everything else is allowed.
const FILTER: [libc::sock_filter; 8] = [
    load(NUMBER),
    unless_equal(libc::SYS_socket as u32, 5),
    load(FIRST_ARGUMENT),
    unless_equal(libc::AF_NETLINK as u32, 3),
    load(THIRD_ARGUMENT),
    unless_equal(libc::NETLINK_NETFILTER as u32, 1),
    end(libc::SECCOMP_RET_ERRNO | libc::EPROTONOSUPPORT as u32),
    end(libc::SECCOMP_RET_ALLOW),
];

// Offsets in `struct seccomp_data`: system call number, architecture, instruction pointer, then
// eight bytes per argument. Only the lower four bytes matter here.
const NUMBER: u32 = 0;
const FIRST_ARGUMENT: u32 = 16 + LOWER_HALF;
const THIRD_ARGUMENT: u32 = 32 + LOWER_HALF;
const LOWER_HALF: u32 = if cfg!(target_endian = "big") { 4 } else { 0 };

const fn load(offset: u32) -> libc::sock_filter {
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0)
}

/// Continues if the loaded value is `value`, else skips so many instructions.
const fn unless_equal(value: u32, over: u8) -> libc::sock_filter {
    instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, over)
}

const fn end(verdict: u32) -> libc::sock_filter {
    instruction(libc::BPF_RET | libc::BPF_K, verdict, 0)
}

const fn instruction(code: u32, k: u32, jf: u8) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    }
}

#[allow(unsafe_code)]
fn refuse_sockets(filter: &[libc::sock_filter; 8]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_ptr().cast_mut(),
    };
    let done = |status: libc::c_int| {
        if status == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    };
    // SAFETY: the filter lives until the call has copied it; `len` is its length.
    unsafe {
        done(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        done(libc::prctl(
            libc::PR_SET_SECCOMP,
            libc::SECCOMP_MODE_FILTER,
            &raw const program,
        ))
    }
}

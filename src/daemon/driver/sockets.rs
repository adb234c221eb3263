//! The descriptors that wake the control loop.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};

use chinthe_privileged::launcher::channel::poll_with_timeout;

/// Waits until a descriptor of any group is ready, for `timeout` at most. Returns for each group
/// whether a read of it may find something: data, an error or its end.
pub(super) fn wait<const GROUPS: usize>(
    groups: [&mut dyn Iterator<Item = BorrowedFd<'_>>; GROUPS],
    timeout: Duration,
) -> [bool; GROUPS] {
    let mut polled = Vec::with_capacity(2 * GROUPS);
    let ranges = groups.map(|group| {
        let start = polled.len();
        polled.extend(group.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        start..polled.len()
    });
    // The kernel reports a ready descriptor rather than a signal.
    let has_failed = poll_with_timeout(&mut polled, timeout).is_err();
    ranges.map(|range| has_failed || polled[range].iter().any(|one| !one.revents().is_empty()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_group_is_ready_if_any_of_its_sockets_has_data_or_has_ended() {
        let [silent, mut written, ended] = [(); 3].map(|()| UnixStream::pair().unwrap());
        written.1.write_all(b"x").unwrap();
        drop(ended.1);
        let ready = wait(
            [
                &mut [silent.0.as_fd()].into_iter(),
                &mut [silent.0.as_fd(), written.0.as_fd()].into_iter(),
                &mut [].into_iter(),
                &mut [ended.0.as_fd()].into_iter(),
            ],
            Duration::ZERO,
        );
        assert_eq!(ready, [false, true, false, true]);
    }
}

//! Commands of checks and of `notify`: how they are started, limited in time, and refused.

pub(super) mod output;

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeWriter, Read};
use std::iter;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group, setsid};
use tokio::process::{Child, Command};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use self::output::Output;
use chinthe_model::{CommandFailure, LastLines};

/// The time from `SIGTERM` to `SIGKILL` for a command that exceeds its timeout.
const GRACE: Duration = Duration::from_secs(2);
/// With these variables, a command could report to systemd in the name of the node.
const SYSTEMD_VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// See [`isolate_commands`].
static ISOLATED_ENVIRONMENT: OnceLock<BTreeMap<String, OsString>> = OnceLock::new();

/// From now on each command gets only this environment, and a session without a terminal. Later
/// calls have no effect.
///
/// This is for a process of the operator that runs commands as the daemon's user. The daemon can
/// read the environment of such a command, and can take the command over.
pub fn isolate_commands(environment: BTreeMap<String, OsString>) {
    let _ = ISOLATED_ENVIRONMENT.set(environment);
}

fn start_failure(error: io::ErrorKind) -> CommandFailure {
    CommandFailure::Start(match error {
        io::ErrorKind::NotFound => "there is no such file".into(),
        io::ErrorKind::PermissionDenied => "it is not executable for chinthe".into(),
        error => error.to_string(),
    })
}

/// Runs a command without a shell, with additions to its environment. If it exceeds the time limit,
/// it is killed with all its children.
pub(super) async fn run(
    command: &[String],
    environment: &[(&str, String)],
    limit: Duration,
) -> Result<(), CommandFailure> {
    match timeout(limit, find_writable_file(command)).await {
        Ok(Ok(None)) => {}
        Ok(Ok(Some(file))) => return Err(CommandFailure::Writable(file.display().to_string())),
        Ok(Err(_no_thread)) => return Err(CommandFailure::Resources),
        // The file system is a network mount that doesn't answer.
        Err(_elapsed) => return Err(CommandFailure::Timeout(LastLines::default())),
    }
    let started = Output::open().and_then(|(output, pipe)| {
        Ok((RunningCommand::start(command, environment, pipe)?, output))
    });
    let (mut running, mut output) =
        started.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN) => {
                CommandFailure::Resources
            }
            _ => start_failure(error.kind()),
        })?;
    match output
        .read_during(timeout(limit, running.child.wait()))
        .await
    {
        Ok(Ok(status)) => result_of(status, output.finish()),
        Ok(Err(error)) => Err(start_failure(error.kind())),
        Err(_elapsed) => {
            let group = running.group();
            kill(group, Signal::TERM);
            let _ = output
                .read_during(timeout(GRACE, running.child.wait()))
                .await;
            // The command may have ended before its children. The kernel does not reuse the id of a
            // group that has members.
            kill(group, Signal::KILL);
            Err(CommandFailure::Timeout(output.finish()))
        }
    }
}

/// How many threads may look at the files of one command at the same time.
const SEARCHES_PER_COMMAND: usize = 4;

/// [`writable_file`] on a thread of its own: the file system may not answer, and the other health
/// checks must go on. Then a few threads wait for it, and no further ones start.
async fn find_writable_file(command: &[String]) -> io::Result<Option<PathBuf>> {
    static SEARCHES: Mutex<BTreeMap<Vec<String>, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());
    let command = command.to_vec();
    let searches = {
        let mut searches = SEARCHES.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(Semaphore::new(SEARCHES_PER_COMMAND));
        Arc::clone(searches.entry(command.clone()).or_insert_with(new))
    };
    let permit = searches.acquire_owned().await.map_err(io::Error::other)?;
    let (sender, found) = oneshot::channel();
    let search = move || {
        // Fails if the time is up.
        let _ = sender.send(writable_file(&command));
        drop(permit);
    };
    thread::Builder::new().name("files".into()).spawn(search)?;
    found.await.map_err(io::Error::other)
}

/// A program or script of the command that others than its owner can replace. Its commands would
/// run with the rights of the daemon's user.
pub fn writable_file(command: &[String]) -> Option<PathBuf> {
    let (program, arguments) = command.split_first()?;
    let program = if program.contains('/') {
        PathBuf::from(program)
    } else {
        let path = match ISOLATED_ENVIRONMENT.get() {
            Some(environment) => environment.get("PATH")?.clone(),
            None => env::var_os("PATH")?,
        };
        env::split_paths(&path)
            .map(|directory| directory.join(program))
            .find(|file| file.is_file())?
    };
    let scripts = arguments
        .iter()
        .map(PathBuf::from)
        .filter(|file| file.is_absolute() && is_script(file));
    iter::once(program).chain(scripts).find_map(|file| {
        // The target of a link counts, and the directories above it.
        let file = file.canonicalize().ok()?;
        let is_writable = is_writable_by(&file, 0o022);
        let directory = file
            .ancestors()
            .skip(1)
            .find(|directory| is_writable_by(directory, 0o002));
        if is_writable {
            Some(file.clone())
        } else {
            directory.map(Path::to_owned)
        }
    })
}

/// Whether a file, or a directory in which users can replace each other's files, has one of these
/// permissions.
fn is_writable_by(path: &Path, permissions: u32) -> bool {
    const STICKY: u32 = 0o1000;
    path.metadata().is_ok_and(|file| {
        let mode = file.permissions().mode();
        mode & permissions != 0 && (file.is_file() || mode & STICKY == 0)
    })
}

/// Whether the file begins with `#!`.
pub fn is_script(file: &Path) -> bool {
    let mut start = [0; 2];
    File::open(file)
        .and_then(|mut file| file.read_exact(&mut start))
        .is_ok()
        && start == *b"#!"
}

fn result_of(status: ExitStatus, output: LastLines) -> Result<(), CommandFailure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(CommandFailure::Status(code, output)),
        (None, signal) => Err(CommandFailure::Signal(signal.unwrap_or(0), output)),
    }
}

fn kill(group: Option<Pid>, signal: Signal) {
    if let Some(group) = group {
        // Fails if all processes of the group have ended.
        let _ = kill_process_group(group, signal);
    }
}

/// A started command. Dropping it kills its process group.
struct RunningCommand {
    child: Child,
}

impl RunningCommand {
    #[allow(unsafe_code)]
    fn start(
        command: &[String],
        environment: &[(&str, String)],
        output: PipeWriter,
    ) -> io::Result<Self> {
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        if let Some(isolated) = ISOLATED_ENVIRONMENT.get() {
            command.env_clear().envs(isolated);
            // A new session is also a new process group.
            // SAFETY: between fork and exec this makes one system call, and allocates nothing.
            unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
        } else {
            command.process_group(0);
        }
        for name in SYSTEMD_VARIABLES {
            command.env_remove(name);
        }
        let child = command
            .args(arguments)
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            // `drop` below kills the group; this makes tokio reap the process too.
            .kill_on_drop(true)
            .spawn()?;
        Ok(Self { child })
    }

    /// The process group; `None` once the command has been reaped, because its id can then belong
    /// to another process.
    fn group(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.cast_signed())
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        kill(self.group(), Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::HealthChecks;
    use crate::tasks::{HealthReport, Reporter};
    use chinthe_config::{Check, CheckKind};
    use chinthe_wire::check_id;

    const LONG: Duration = Duration::from_secs(20);

    fn command(words: &[&str]) -> Vec<String> {
        words.iter().map(ToString::to_string).collect()
    }

    fn shell(script: &str) -> Vec<String> {
        command(&["/bin/sh", "-c", script])
    }

    #[tokio::test]
    async fn a_command_succeeds_if_its_exit_status_is_zero() {
        assert_eq!(run(&command(&["true"]), &[], LONG).await, Ok(()));
        assert_eq!(
            run(&shell("exit 3"), &[], LONG).await,
            Err(CommandFailure::Status(3, LastLines::default()))
        );
        assert_eq!(
            run(&shell("kill -9 $$"), &[], LONG).await,
            Err(CommandFailure::Signal(9, LastLines::default()))
        );
        let missing = run(&command(&["/nonexistent/program"]), &[], LONG).await;
        assert_eq!(missing, Err(start_failure(io::ErrorKind::NotFound)));
        assert_eq!(
            run(&[], &[], LONG).await,
            Err(start_failure(io::ErrorKind::InvalidInput))
        );
    }

    #[tokio::test]
    async fn arguments_reach_the_program_unchanged() {
        assert_eq!(
            run(
                &command(&["test", "$HOME; exit 1", "=", "$HOME; exit 1"]),
                &[],
                LONG
            )
            .await,
            Ok(())
        );
    }

    #[tokio::test]
    async fn a_program_or_script_that_others_can_write_does_not_run() {
        let script = std::env::temp_dir().join(format!("chinthe-script-{}", std::process::id()));
        std::fs::write(&script, "#!/bin/sh\n").unwrap();
        let path = script.to_str().unwrap();
        for (mode, expected) in [
            (0o755, Ok(())),
            (
                0o775,
                Err(CommandFailure::Writable(script.display().to_string())),
            ),
            (
                0o757,
                Err(CommandFailure::Writable(script.display().to_string())),
            ),
        ] {
            std::fs::set_permissions(&script, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(
                run(&command(&[path]), &[], LONG).await,
                expected,
                "{mode:o}"
            );
            assert_eq!(
                run(&command(&["/bin/sh", path]), &[], LONG).await,
                expected,
                "{mode:o}"
            );
        }
        std::fs::remove_file(&script).unwrap();
    }

    #[tokio::test]
    async fn a_file_that_cannot_be_read_now_fails_only_its_own_check() {
        let pipe = std::env::temp_dir().join(format!("chinthe-pipe-{}", std::process::id()));
        assert_eq!(
            run(&command(&["mkfifo", pipe.to_str().unwrap()]), &[], LONG).await,
            Ok(())
        );
        let blocked = command(&["true", pipe.to_str().unwrap()]);
        let limit = Duration::from_millis(100);
        let other = command(&["true"]);
        for _ in 0..2 * SEARCHES_PER_COMMAND {
            let outcomes = tokio::join!(run(&blocked, &[], limit), run(&other, &[], LONG));
            assert_eq!(
                outcomes,
                (Err(CommandFailure::Timeout(LastLines::default())), Ok(()))
            );
        }
        // Ends the threads that wait for the pipe.
        drop(
            std::fs::OpenOptions::new()
                .read(true)
                .write(true)
                .open(&pipe)
                .unwrap(),
        );
        std::fs::remove_file(&pipe).unwrap();
    }

    #[tokio::test]
    async fn a_command_with_much_output_is_not_blocked() {
        assert_eq!(
            run(
                &shell("head -c 4000000 /dev/zero; head -c 4000000 /dev/zero >&2"),
                &[],
                LONG
            )
            .await,
            Ok(())
        );
    }

    #[tokio::test]
    async fn a_failure_has_the_last_lines_of_both_outputs() {
        for (script, expected) in [
            (
                "seq 100000; echo no route >&2; exit 2",
                "exit status 2, output: 99999 | 100000 | no route",
            ),
            (
                "printf half; kill -9 $$",
                "killed by signal 9, output: half",
            ),
        ] {
            assert_eq!(
                run(&shell(script), &[], LONG)
                    .await
                    .unwrap_err()
                    .to_string(),
                expected
            );
        }
    }

    #[tokio::test]
    async fn a_command_that_prints_endlessly_ends_at_its_timeout() {
        let outcome = run(&command(&["yes", ""]), &[], Duration::from_millis(300)).await;
        assert_eq!(outcome, Err(CommandFailure::Timeout(LastLines::default())));
    }

    #[tokio::test]
    async fn a_process_that_a_command_leaves_running_does_not_delay_the_result_and_can_print() {
        let pid = PidFile::new("left");
        let file = pid.path().display();
        let child =
            format!("until [ -e {file} ]; do sleep 0.01; done; seq 100000 && echo $$ > {file}");
        let outcome = run(
            &shell(&format!("({child}) & echo started; exit 1")),
            &[],
            LONG,
        )
        .await;
        assert_eq!(
            outcome,
            Err(CommandFailure::Status(
                1,
                self::output::last_lines(b"started")
            ))
        );
        std::fs::write(pid.path(), "").unwrap();
        pid.wait_for_pid().await;
    }

    /// A file into which a command writes a process id. Removed at the end of the test.
    struct PidFile(PathBuf);

    impl PidFile {
        fn new(name: &str) -> Self {
            Self(std::env::temp_dir().join(format!("chinthe-check-{}-{name}", std::process::id())))
        }

        fn path(&self) -> &Path {
            &self.0
        }

        async fn wait_for_pid(&self) -> String {
            let deadline = Instant::now() + LONG;
            loop {
                match std::fs::read_to_string(self.path()) {
                    Ok(text) if text.ends_with('\n') => return text.trim().to_owned(),
                    Ok(_) | Err(_) => {
                        assert!(
                            Instant::now() < deadline,
                            "the command has written no process id"
                        );
                        sleep(Duration::from_millis(1)).await;
                    }
                }
            }
        }
    }

    impl Drop for PidFile {
        fn drop(&mut self) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    async fn wait_for_end_of(pid: &str) {
        let deadline = Instant::now() + LONG;
        let stat = PathBuf::from(format!("/proc/{pid}/stat"));
        // A zombie has ended too: its new parent can take its time to reap it.
        while std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
            assert!(Instant::now() < deadline, "process {pid} is still running");
            sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn a_command_that_exceeds_its_timeout_is_killed_with_its_children() {
        let child = PidFile::new("child");
        let script = format!("sleep 1000 & echo $! > {}; wait", child.path().display());
        assert_eq!(
            run(&shell(&script), &[], Duration::from_millis(300)).await,
            Err(CommandFailure::Timeout(LastLines::default()))
        );
        wait_for_end_of(&child.wait_for_pid().await).await;
    }

    #[tokio::test]
    async fn a_command_that_ignores_sigterm_is_killed() {
        let pid = PidFile::new("sigterm");
        let script = format!(
            "trap '' TERM; echo $$ > {}; while :; do sleep 1; done",
            pid.path().display()
        );
        let outcome = run(&shell(&script), &[], Duration::from_millis(300)).await;
        // The shell may report the end of `sleep`.
        assert!(
            matches!(outcome, Err(CommandFailure::Timeout(_))),
            "{outcome:?}"
        );
        wait_for_end_of(&pid.wait_for_pid().await).await;
    }

    #[tokio::test]
    async fn a_requested_run_begins_at_once_and_is_reported_as_an_extra_one() {
        let check = Check {
            id: check_id("disk"),
            name: "disk".into(),
            kind: CheckKind::Command(command(&["true"])),
            interval: Duration::from_secs(3600),
            timeout: LONG,
            rise: 1,
            fall: 1,
            passes_on_one: false,
        };
        let (sender, mut reports) = mpsc::channel(100);
        let report: Reporter = Arc::new(move |report| drop(sender.try_send(report)));
        let health = HealthChecks::start(report).unwrap();
        health.replace(&[], &[check]);
        for expected in [false, true, true] {
            let report = tokio::time::timeout(LONG, reports.recv()).await.unwrap();
            assert!(
                matches!(report, Some(HealthReport::Command { is_extra, .. }) if is_extra == expected)
            );
            health.run_now(check_id("disk"));
        }
    }

    #[tokio::test]
    async fn commands_run_repeatedly_and_are_killed_when_the_health_checks_are_dropped() {
        let pid = PidFile::new("dropped");
        let check = |name: &str, words: Vec<String>| Check {
            id: check_id(name),
            name: name.into(),
            kind: CheckKind::Command(words),
            interval: Duration::from_millis(1),
            timeout: LONG,
            rise: 1,
            fall: 1,
            passes_on_one: false,
        };
        let endless = shell(&format!(
            "echo $$ > {}; exec sleep 1000",
            pid.path().display()
        ));
        let (sender, mut reports) = mpsc::channel(100);
        let report: Reporter = Arc::new(move |report| drop(sender.try_send(report)));
        let health = HealthChecks::start(report).unwrap();
        health.replace(
            &[],
            &[check("endless", endless), check("disk", command(&["true"]))],
        );
        for _ in 0..3 {
            let Some(HealthReport::Command { check, outcome, .. }) = reports.recv().await else {
                panic!("a result is missing");
            };
            assert_eq!((check, outcome), (check_id("disk"), Ok(())));
        }
        let pid = pid.wait_for_pid().await;
        drop(health);
        wait_for_end_of(&pid).await;
    }
}

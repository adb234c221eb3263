//! Creates the listeners of the admin server: a TCP address and a Unix socket.
//!
//! Root may create the socket in a directory that belongs to the daemon's user, who could replace a
//! path by a link at any time. So all files are accessed through a [`Handle`].

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use socket2::{Domain, SockAddr, Socket, Type};

use chinthe_config::Failure;
use chinthe_config::files::{Handle, Owner};

/// The permissions of the admin socket. Only the daemon's user and group may connect, because
/// changes over the socket need no token.
const SOCKET_MODE: u32 = 0o660;
/// The length of the kernel's queue of new connections.
pub(super) const BACKLOG: i32 = 64;

/// Why the admin server has no Unix socket. The directory of the socket may have been created.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another daemon uses the socket. That causes only a warning.
    #[error("`admin.socket`: another daemon listens on `{}`", .0.display())]
    SocketInUse(PathBuf),
    /// Any other reason.
    #[error(transparent)]
    Other(Failure),
}

/// Explains an error of [`bind_tcp`] for `admin.listen`.
pub fn tcp_failure(address: SocketAddr, error: &io::Error) -> Failure {
    let ip = address.ip();
    let port = address.port();
    let (reason, hint) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            format!("port {port} of {ip} is in use"),
            "stop the process that uses this port, or set another `admin.listen`",
        ),
        io::ErrorKind::AddrNotAvailable => (
            format!("this host does not have the address {ip}"),
            "use `127.0.0.1:7781`, or an address that `ip addr` shows",
        ),
        io::ErrorKind::PermissionDenied => (
            format!("no permission for port {port}"),
            "use port 1024 or higher",
        ),
        _ => (
            format!("cannot listen on {address}: {error}"),
            "set another `admin.listen`, or `\"\"` for none",
        ),
    };
    Failure::new(format!("`admin.listen`: {reason}"), hint)
}

/// Listens on a TCP address. The listener does not block.
pub fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// A listening Unix socket. Its file is removed on drop.
#[derive(Debug)]
pub struct SocketListener {
    pub(super) listener: UnixListener,
    pub(super) removal: SocketRemoval,
}

impl AsFd for SocketListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl SocketListener {
    /// Takes over, in an upgrade, the listener that the old daemon has opened with [`bind_socket`].
    /// Fails if its file is gone.
    pub fn inherit(listener: UnixListener, path: &Path, owner: Option<Owner>) -> io::Result<Self> {
        let (directory, name) = Handle::directory_of(path)?;
        let file = directory.entry(name, FileType::Socket)?;
        file.set_owner(owner)?;
        Ok(Self {
            listener,
            removal: SocketRemoval {
                directory,
                name: name.to_owned(),
                file,
            },
        })
    }
}

/// Removes the file of a socket on drop, unless another daemon has inherited the listener.
#[derive(Debug)]
pub(super) struct SocketRemoval {
    directory: Handle,
    name: OsString,
    /// The socket's own file. It is compared before the removal, because the name may belong to
    /// another daemon's socket by then.
    file: Handle,
}

impl Drop for SocketRemoval {
    fn drop(&mut self) {
        let path = self.directory.path().join(&self.name);
        let inode = |file: io::Result<fs::Metadata>| file.ok().map(|file| file.ino());
        if inode(fs::symlink_metadata(&path)) == inode(fs::metadata(self.file.path()))
            && !is_in_use(&self.file)
        {
            // Ignore a failure: the next start replaces a stale socket file.
            let _ = fs::remove_file(path);
        }
    }
}

/// Listens on a Unix socket. Creates its directory, and replaces a socket on which no process
/// listens. `owner` is the user and group that the server will switch to, if it does.
pub fn bind_socket(path: &Path, owner: Option<Owner>) -> Result<SocketListener, BindError> {
    let shown = path.display();
    let refused =
        |reason, hint| BindError::Other(Failure::new(format!("`admin.socket`: {reason}"), hint));
    let failed = |error| {
        let hint = "set an `admin.socket` in a writable directory, or `\"\"` for none";
        refused(format!("cannot listen on `{shown}`: {error}"), hint)
    };
    if SockAddr::unix(path).is_err() {
        let reason = format!("the path `{shown}` is too long for a socket");
        return Err(refused(
            reason,
            "the path of a socket has at most 107 bytes",
        ));
    }
    // A new directory is given to the server's user, who otherwise couldn't remove the socket's
    // file at the end.
    let (directory, name) = Handle::create_directory_of(path, owner).map_err(failed)?;
    let destination = directory.path().join(name);
    match fs::symlink_metadata(&destination) {
        Ok(file) if !file.file_type().is_socket() => {
            let reason = format!("`{shown}` exists and is not a socket");
            return Err(refused(
                reason,
                "remove the file, or set another `admin.socket`",
            ));
        }
        Ok(_)
            if directory
                .entry(name, FileType::Socket)
                .is_ok_and(|file| is_in_use(&file)) =>
        {
            return Err(BindError::SocketInUse(path.to_owned()));
        }
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }

    // Create the socket under a temporary name and then rename it, so that clients never find it
    // with the wrong permissions.
    let temporary = format!("~{}", std::process::id());
    let source = directory.path().join(&temporary);
    // The temporary name may exist: a killed daemon in a container may have had the same process
    // id.
    let _ = fs::remove_file(&source);
    let bound = listen(&directory, temporary.as_ref(), owner);
    match bound.and_then(|bound| fs::rename(&source, destination).map(|()| bound)) {
        Ok((listener, file)) => Ok(SocketListener {
            listener,
            removal: SocketRemoval {
                directory,
                name: name.to_owned(),
                file,
            },
        }),
        Err(error) => {
            let _ = fs::remove_file(source);
            Err(failed(error))
        }
    }
}

/// Creates a listening Unix socket, and also returns its file. The permissions are set before
/// `listen`, so that no other user can connect in between.
fn listen(
    directory: &Handle,
    name: &OsStr,
    owner: Option<Owner>,
) -> io::Result<(UnixListener, Handle)> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SockAddr::unix(directory.path().join(name))?)?;
    let file = directory.entry(name, FileType::Socket)?;
    file.set_mode(SOCKET_MODE)?;
    file.set_owner(owner)?;
    socket.listen(BACKLOG)?;
    Ok((socket.into(), file))
}

/// Whether a process listens on the socket. Does not block, even if that process hangs. A socket to
/// which this process may not connect counts as in use.
fn is_in_use(file: &Handle) -> bool {
    let connected = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)
        .and_then(|socket| socket.connect(&SockAddr::unix(file.path())?));
    match connected {
        Ok(()) => true,
        Err(error) => !matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    /// A temporary directory, removed on drop.
    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("chinthe-bind-{name}-{}", std::process::id()));
            fs::create_dir_all(&path).expect("a temporary directory can be created");
            Self(path)
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_socket_gets_its_directory_and_its_mode_and_is_removed_with_its_listener() {
        let directory = Directory::new("mode");
        let path = directory.0.join("run/chinthe/admin.sock");
        let bound = bind_socket(&path, None).expect("the path is free");
        let file = fs::symlink_metadata(&path).expect("the socket exists");
        assert!(file.file_type().is_socket());
        assert_eq!(file.mode() & 0o777, SOCKET_MODE);
        assert!(UnixStream::connect(&path).is_ok());
        let files = fs::read_dir(path.parent().expect("it has a directory"))
            .expect("it can be read")
            .count();
        assert_eq!(files, 1, "the temporary name is gone");
        drop(bound);
        assert!(fs::symlink_metadata(&path).is_err());
    }

    #[test]
    fn a_socket_without_a_listener_is_replaced() {
        let directory = Directory::new("stale");
        let path = directory.0.join("admin.sock");
        // Leave a socket file without a listener, as `kill -9` does.
        drop(UnixListener::bind(&path).expect("the path is free"));
        let _bound = bind_socket(&path, None).expect("no process listens there");
        assert!(UnixStream::connect(&path).is_ok());
    }

    #[test]
    fn the_socket_of_a_running_daemon_is_refused_and_keeps_working() {
        let directory = Directory::new("live");
        let path = directory.0.join("admin.sock");
        let first = bind_socket(&path, None).expect("the path is free");
        let error = bind_socket(&path, None).expect_err("the first listens there");
        assert!(matches!(error, BindError::SocketInUse(_)), "{error}");
        assert!(UnixStream::connect(&path).is_ok());
        drop(first);
        assert!(fs::symlink_metadata(&path).is_err());
    }

    #[test]
    fn a_listener_does_not_remove_a_socket_that_replaced_its_own() {
        let directory = Directory::new("other");
        let path = directory.0.join("admin.sock");
        let bound = bind_socket(&path, None).expect("the path is free");
        fs::remove_file(&path).expect("the socket exists");
        let _other = UnixListener::bind(&path).expect("the path is free");
        drop(bound);
        assert!(fs::symlink_metadata(&path).is_ok());
    }

    #[test]
    fn a_file_that_is_not_a_socket_is_refused_and_kept() {
        let directory = Directory::new("file");
        let path = directory.0.join("admin.sock");
        fs::write(&path, "precious").expect("it can be written");
        let error = bind_socket(&path, None).expect_err("a file has this path");
        assert!(error.to_string().ends_with("is not a socket"), "{error}");
        assert_eq!(
            fs::read_to_string(&path).expect("the file exists"),
            "precious"
        );
    }

    #[test]
    fn a_path_that_is_too_long_has_its_own_error() {
        let directory = Directory::new("long");
        let error =
            bind_socket(&directory.0.join("x".repeat(120)), None).expect_err("it is too long");
        assert!(
            error.to_string().ends_with("too long for a socket"),
            "{error}"
        );
    }

    #[test]
    fn a_port_in_use_is_an_error_with_a_hint() {
        let first = bind_tcp("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let address = first.local_addr().expect("it is bound");
        let error = tcp_failure(
            address,
            &bind_tcp(address).expect_err("the first listens there"),
        );
        assert_eq!(
            error.to_string(),
            format!(
                "`admin.listen`: port {} of 127.0.0.1 is in use",
                address.port()
            )
        );
        assert!(error.hint.is_some_and(|hint| hint.contains("admin.listen")));
    }

    #[test]
    fn an_address_of_another_host_has_its_own_error() {
        let address = "192.0.2.1:7781".parse().expect("an address");
        let error = tcp_failure(
            address,
            &bind_tcp(address).expect_err("this host does not have it"),
        );
        assert!(
            error.message.contains("does not have the address"),
            "{error}"
        );
    }
}
